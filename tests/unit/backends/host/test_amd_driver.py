# SPDX-License-Identifier: Apache-2.0
"""A host with 3 TB and ROCm. The driver's limit was read in its source, and never measured."""

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import yaml
from doctor_findings import assert_found, found
from fake_host import NO_GPU, healthy_host
from numa_hosts import config_of
from shared_rig import Host

from umbp.backends.base import HostSite
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import main
from umbp.connector.start.config import check_backend, read_options
from umbp.connector.start.host_pools import start_line_advice, warn_of_gpu_tables
from umbp.connector.vllm_compat.heads import planned_copies
from umbp.doctor.host import Probed
from umbp.errors import ConfigError
from umbp.machine import limits
from umbp.utils.values import parse_size

GIB = 1 << 30
EIGHTH = 343 * GIB
"""An eighth of the limit, rounded down."""
LIFT = "amdgpu.no_system_mem_limit=1"
SHARED = {"backend": "shared"}
ONE_COPY = {"dedup_tp_replicated_kv": True}
MLA = {"rank_count": 8, "kv_copies": 8}


@pytest.fixture
def host(tmp_path, monkeypatch):
    host, read = healthy_host(tmp_path), limits.memory_limits
    host.write("proc/meminfo", f"MemTotal: {3 * 10**12 >> 10} kB\nMemAvailable: {2600 << 20} kB")
    host.torch = Probed(NO_GPU | {"hip": "7.2", "devices": 8})
    monkeypatch.setattr(torch.version, "hip", "7.2")
    monkeypatch.setattr("umbp.machine.amd_driver._ROOT", tmp_path)
    monkeypatch.setattr(limits, "memory_limits", lambda: read(tmp_path))
    monkeypatch.setattr("umbp.backends.sharing.checks.default_servers", list)
    return host


def add_gpus(host):
    for number in range(8):
        host.write(f"sys/bus/pci/drivers/amdgpu/0000:0{number}:00.0/vendor", "0x1002")


def lift(host):
    host.write("sys/module/amdgpu/parameters/no_system_mem_limit", "Y")


def check(raw, **site):
    _, backend, options = read_options(raw)
    check_backend(backend, options, HostSite(**{"rank_count": 1} | site))


def advised(text):
    return parse_size(re.search(r"at most ([\d.]+ \w+)", str(text))[1])


@pytest.mark.parametrize(
    ("raw", "name", "site", "most"),
    [
        (SHARED, "capacity_bytes", {"engine_count": 8}, EIGHTH),
        (SHARED, "capacity_bytes", MLA, EIGHTH),
        (SHARED, "capacity_bytes", {"rank_count": 8}, EIGHTH),
        (SHARED, "capacity_bytes", {"rank_count": 4, "kv_copies": 2, "engine_count": 2}, 687 * GIB),
        (ONE_COPY, "total_capacity_bytes", MLA, EIGHTH),
        (ONE_COPY, "capacity_bytes", MLA, EIGHTH // 8),
        (ONE_COPY, "total_capacity_bytes", MLA | {"rank_count": 4, "engine_count": 2}, EIGHTH),
    ],
)
def test_the_engine_warns_above_the_limit_and_advises_a_size_below(
    host, caplog, raw, name, site, most
):
    check(raw | {name: most}, **site)
    assert not caplog.text
    check(raw | {name: most + GIB}, **site)
    assert LIFT in caplog.text
    assert 0.8 * most < advised(caplog.text) <= most
    with pytest.raises(ConfigError) as error:
        check(raw | {name: 4000 * GIB}, **site)
    assert 0.8 * most < advised(error.value) <= most
    caplog.clear()
    lift(host)
    check(raw | {name: most + GIB}, **site)
    assert not caplog.text


def test_what_is_registered_once_has_no_limit_and_neither_has_nvidia(host, caplog, monkeypatch):
    add_gpus(host)
    check({"total_capacity_bytes": 1800 * GIB}, **MLA)
    check(SHARED | {"capacity_bytes": 1800 * GIB}, rank_count=8, kv_copies=1)
    monkeypatch.setattr(torch.version, "hip", None)
    check(SHARED | {"capacity_bytes": 1800 * GIB}, **MLA)
    assert not caplog.text


def test_an_engine_that_joins_counts_the_server_s_size_and_the_other_gpus(host, caplog):
    add_gpus(host)
    with Host() as place:
        place.serve()
        PoolSettings(capacity_bytes=512 * GIB, history_bytes=1).write(place.address)
        raw = SHARED | {"address": str(place.address)}
        check(raw)
        assert_found(found("page locking", host, raw), "warn", LIFT, "--capacity-bytes", "8 GiB on")
    assert "the server's --capacity-bytes" in caplog.text
    assert advised(caplog.text) <= EIGHTH


def test_the_server_advises_no_size_above_the_limit(host, capsys):
    add_gpus(host)
    for size, status in (("4TiB", 2), ("2700GiB", 1)):
        flags = [f"--address=unix://{host.root}/run/pool", f"--capacity-bytes={size}"]
        assert main(["serve", "shared", *flags]) == status
        assert advised(capsys.readouterr().err) <= EIGHTH


def model(folder, **fields):
    (folder / "config.json").write_text(json.dumps({"num_attention_heads": 64} | fields))
    return str(folder)


@pytest.mark.parametrize(
    ("fields", "copies"), [({"kv_lora_rank": 512}, 8), ({"num_key_value_heads": 2}, 4), ({}, 1)]
)
def test_the_doctor_counts_the_ranks_that_hold_the_same_kv(host, fields, copies):
    how = {"ranks": 8, "model": model(host.root, **fields)}
    raw = SHARED | {"capacity_bytes": 1024 * GIB}
    _, said = found("page locking", host, raw, **how)
    assert (LIFT in said) == (copies > 1)
    assert f"page tables take up to {2 * copies} GiB on each GPU" in said
    _, said = found("page locking", host, raw | {"use_hugepages": True}, **how)
    assert "GiB on each GPU" not in said
    _, said = found("host memory", host, SHARED | {"capacity_bytes": 4000 * GIB}, **how)
    assert 0.6 < advised(said) * copies / (8 * EIGHTH) <= 1


def test_data_parallel_engines_are_not_advised_to_share_a_pool_that_the_driver_refuses(host):
    def size():
        _, said = found("data parallelism", host, {"capacity_bytes": "200GiB"}, dp_size=8)
        return parse_size(re.search(r'"capacity_bytes": "(\w+)"', said)[1]), LIFT in said

    assert size() <= (EIGHTH, True)
    assert size()[1]
    lift(host)
    assert size() == (1600 * GIB, False)


def engine(ranks=8, context_ranks=1, *, use_mla=True, heads=64):
    return SimpleNamespace(
        kv_transfer_config=SimpleNamespace(engine_id="engine"),
        model_config=SimpleNamespace(use_mla=use_mla, get_total_num_kv_heads=lambda: heads),
        parallel_config=SimpleNamespace(
            world_size=ranks,
            tensor_parallel_size=ranks,
            decode_context_parallel_size=context_ranks,
            prefill_context_parallel_size=1,
            nnodes=1,
            data_parallel_size_local=1,
            data_parallel_backend="mp",
            distributed_executor_backend="mp",
        ),
    )


def test_the_engine_warns_of_page_tables_on_the_gpus(host, caplog):
    raw = SHARED | {"capacity_bytes": 256 * GIB}
    assert planned_copies(engine(use_mla=False, heads=2)) == 4
    warn_of_gpu_tables(config_of(raw), engine(context_ranks=8))
    warn_of_gpu_tables(config_of(raw | {"use_hugepages": True}), engine())
    assert not caplog.text
    warn_of_gpu_tables(config_of(raw), engine())
    assert "up to 4 GiB on each GPU" in caplog.text


@pytest.mark.parametrize(
    "raw",
    [
        {},
        SHARED,
        {"backend": "embedded"},
        {"backend": "distributed", "master_address": "127.0.0.1:1", "trust_network": True},
        {"backend": "standalone", "auto_start": True},
    ],
)
def test_a_large_pool_of_any_backend_is_advised_huge_pages(host, monkeypatch, raw):
    if "auto_start" in raw:
        raw = raw | {"address": f"unix://{host.root}/a.grpc.sock"}

    def advice(size, **more):
        given = raw | {"capacity_bytes": size} | more
        config = config_of(given)
        said = start_line_advice(config, engine(1)), found("huge pages", host, given)[1]
        return ["pause the GPUs" in one and "hugepages" in one for one in said]

    assert advice("225GiB") == [True, True]
    assert advice("8GiB") == [False, False]
    if "auto_start" in raw:
        monkeypatch.setenv("UMBP_DRAM_USE_HUGEPAGES", "1")
        assert advice("225GiB") == [False, False]
    else:
        assert advice("225GiB", use_hugepages=True) == [False, False]


def test_umbp_size_recommends_no_pool_above_the_limit(host, capsys):
    log = host.root / "log.jsonl"
    turns = [(turn, talk) for turn in (1, 2, 3) for talk in range(100)]
    lines = (
        {"timestamp": at, "session_id": talk, "input_length": 4000 * turn, "output_length": 1}
        for at, (turn, talk) in enumerate(turns)
    )
    log.write_text("\n".join(map(json.dumps, lines)))
    flags = ["--bytes-per-token=1MiB", "--gpu-tokens=20000", "--tensor-parallel-size=8", "--json"]

    def result():
        assert main(["size", str(log), f"--config={json.dumps(SHARED)}", *flags]) == 0
        said = json.loads(capsys.readouterr().out)
        return said["recommended_pool_bytes"] <= EIGHTH, LIFT in said["advice"]

    assert result() == (True, True)
    lift(host)
    assert result() == (False, False)


@pytest.mark.parametrize("is_huge", [False, True])
def test_the_daemonset_is_below_the_limit_and_has_its_pages(is_huge):
    text = (Path(__file__).parents[4] / "deploy/kubernetes-shared.yaml").read_text()
    *_, daemons = yaml.safe_load_all(re.sub(r"#(?=\S)", "", text) if is_huge else text)
    (pool,) = daemons["spec"]["template"]["spec"]["containers"]
    size = parse_size(re.search(r"--capacity-bytes=(\w+)", str(pool["args"]))[1])
    assert size <= EIGHTH
    assert ("--use-hugepages" in pool["args"]) == is_huge
    for amounts in pool["resources"].values():
        assert amounts.get("hugepages-2Mi") == (f"{size >> 30}Gi" if is_huge else None)
