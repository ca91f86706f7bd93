# SPDX-License-Identifier: Apache-2.0
"""The dashboard and the alerts with Ray Serve: two replicas on one node, with one pool and a disk.

The tests share the cluster, and the last one breaks it.
"""

import itertools
import re
import secrets
import shutil
import subprocess
import tempfile
import time

import pytest
import yaml
from chat_model import words
from fleet import MODEL_NAME, ROUTER_PORT, Fleet
from network import require_hosts
from prometheus_rig import (
    DASHBOARD,
    FIRST_SCREEN,
    FOLDED,
    HEALTHY,
    RULES,
    Prometheus,
    eventually,
    expanded,
    needs_prometheus,
)

pytestmark = [
    pytest.mark.network,
    pytest.mark.privileged,
    pytest.mark.xslow,
    pytest.mark.e2e,
    pytest.mark.shared,
    pytest.mark.timeout(1800),
    needs_prometheus,
]

METRICS_PORT = 8080
FORGETS_S = 35
"""Ray forgets a gauge 20 s after its last report, which may come 10 s after it was set."""
# The GPU's KV cache holds three prompts.
ENGINE = {
    "block_size": 32,
    "distributed_executor_backend": "uni",
    "dtype": "float32",
    "enforce_eager": True,
    "gpu_memory_utilization": 0.02,
    "kv_cache_memory_bytes": 2 << 20,
    "max_model_len": 1024,
    "max_num_batched_tokens": 1024,
    "max_num_seqs": 4,
}


def application(fleet, **options):
    connector = {"kv_connector": "UMBPConnector", "kv_role": "kv_both"}
    connector["kv_connector_extra_config"] = options
    model = {
        "model_loading_config": {"model_id": MODEL_NAME, "model_source": str(fleet.model)},
        "accelerator_config": {"kind": "cpu"},
        "deployment_config": {"num_replicas": 2},
        "engine_kwargs": ENGINE | {"kv_transfer_config": connector},
    }
    built = {"import_path": "ray.serve.llm:build_openai_app", "args": {"llm_configs": [model]}}
    return yaml.safe_dump({"applications": [built]})


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    require_hosts(with_rdma=False)
    status, problem = subprocess.getstatusoutput("unshare --net true")
    if status:
        pytest.skip(f"Ray may run only in a network namespace: {problem}")
    # The paths of Ray's sockets would be too long in pytest's folder.
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as short,
        Fleet(tmp_path_factory.mktemp("ray"), "ray") as fleet,
    ):
        assert re.findall(r"^\d+: (\w+)", fleet.host.run("ip", "link"), re.M) == ["lo"]
        fleet.token = secrets.token_hex()
        variables = {"RAY_AUTH_TOKEN": fleet.token, "RAY_USAGE_STATS_ENABLED": "0"}
        variables["RAY_worker_niceness"] = "0"  # Or the engines starve on a busy machine.
        head = f"""
            start --head --block --disable-usage-stats --include-dashboard false --num-cpus 16
            --metrics-export-port {METRICS_PORT} --object-store-memory 100000000 --temp-dir {short}
        """
        fleet.start("ray", "-m", "ray.scripts.scripts", *head.split(), **variables)
        address = f"unix://{short}/pool/s"
        pool = f"""
            serve shared --address {address} --capacity-bytes 64MiB
            --disk-path {fleet.folder}/disk --disk-capacity-bytes 1GiB
        """
        fleet.start("pool", "-m", "umbp", *pool.split())
        fleet.until(lambda: "Ray runtime started" in fleet.log("ray"))
        config = fleet.folder / "serve.yaml"
        options = {"backend": "shared", "address": address, "lookup_timeout_ms": 10_000}
        config.write_text(application(fleet, **options))
        serve = ("-c", "from ray.serve.scripts import cli; cli()", "run", config)
        fleet.start("serve", *serve, "--address", "127.0.0.1:6379", **variables)
        yield fleet


@pytest.fixture(scope="module")
def prometheus(fleet):
    job = {
        "static_configs": [{"targets": [f"127.0.0.1:{METRICS_PORT}"]}],
        "authorization": {"credentials": fleet.token},
        "scrape_interval": "5s",
    }
    with Prometheus(fleet.folder, job, fleet.host.entered) as started:
        fleet.until(lambda: len(started.panel("Running loads and stores")) == 2 * 3)
        fleet.until_it_answers(ROUTER_PORT, "/v1/models", MODEL_NAME)
        eventually(lambda: started.panel("State"), HEALTHY)
        yield started


def ask(fleet, seeds):
    for seed in seeds:
        body = {"model": MODEL_NAME, "prompt": words(600, seed), "max_tokens": 2}
        fleet.call(ROUTER_PORT, "/v1/completions", body)


def test_every_panel_shows_both_replicas_or_their_sum(fleet, prometheus):
    def has_all_sources():
        ask(fleet, [0, 0, 0, *range(8)])
        time.sleep(5)
        shares = prometheus.panel("Prompt tokens by source")
        return bool(shares and shares["GPU"] and shares["pool"])

    eventually(has_all_sources, True)

    new_seeds = itertools.count(8)

    def missing():
        ask(fleet, [*range(8), next(new_seeds)])
        return prometheus.empty_panels(FIRST_SCREEN + FOLDED), len(prometheus.panel("Hit rate"))

    # The pool holds all prompts, so nothing reads the disk. KV events are off.
    eventually(missing, (["Read rate", "Announced blocks"], 2))
    assert prometheus.panel("State") == HEALTHY
    assert not prometheus.alerts()
    for variable in DASHBOARD["templating"]["list"][1:]:
        selector, label = re.fullmatch(
            r"label_values\((.*), (\w+)\)", variable["definition"]
        ).groups()
        assert [labels[label] for labels, _ in prometheus.query(expanded(selector))]


def test_an_idle_engine_keeps_the_series_of_every_alert(prometheus):
    time.sleep(FORGETS_S)
    assert prometheus.panel("State") == HEALTHY
    assert prometheus.panel("Pool in use")
    for rule in RULES:
        for selector in re.findall(r"{[^}]*}", rule["expr"]):
            # A reason to wait gets its series when a request first has it.
            assert prometheus.query(re.sub(r', wait=~"[^"]*"', "", selector)), selector


def test_the_first_fault_raises_its_alert(fleet, prometheus):
    shutil.rmtree(fleet.folder / "disk", ignore_errors=True)
    firing = 'ALERTS{alertname="UmbpDiskFault", alertstate="firing"}'
    eventually(lambda: len(prometheus.query(firing)), 1)
    assert prometheus.panel("State") == HEALTHY | {"disk": "Fault"}

    fleet.stop("pool")
    ask(fleet, ["new"])
    # The server may have noticed the loss of a file before that of the folder.
    eventually(lambda: prometheus.alerts() - {"UmbpDiskDamaged"}, {"UmbpServerSilent"})
    assert prometheus.panel("State")["lookups"] == "Pool does not respond"
