# SPDX-License-Identifier: Apache-2.0
"""With vLLM's --numa-bind, the engine and the doctor check each node before any worker exists."""

from fractions import Fraction

import attrs
import pytest
from doctor_findings import look
from fake_host import GIB, healthy_host
from numa_hosts import H200, NODES, add_gpu, add_nodes, use
from scheduler_rig import model_config
from vllm.config import KVTransferConfig
from vllm.engine.arg_utils import EngineArgs
from vllm.platforms import current_platform

from umbp.backends.base import HostSite, PoolSite
from umbp.connector.start.config import read_options
from umbp.connector.start.preflight import check_engine
from umbp.connector.vllm_compat.numa_bind import worker_nodes
from umbp.doctor.config_file import ConfigFile
from umbp.doctor.plan import read_plan
from umbp.machine.checks import check_memory
from umbp.machine.machine import Machine

pytestmark = pytest.mark.oldest

BIND, TP2, DP2 = {"numa_bind": True}, {"tensor_parallel_size": 2}, {"data_parallel_size": 2}
LARGE, HALF = ({"total_capacity_bytes": size * GIB} for size in (600, 300))
SHARED = {"backend": "shared", "capacity_bytes": 600 * GIB}


def on(*nodes):
    return {**BIND, "numa_bind_nodes": list(nodes)}


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Has two nodes, each with a GPU and 480 available GiB."""
    host = use(healthy_host(tmp_path), monkeypatch)
    add_nodes(host, {0: 500, 1: 500})
    for node in (0, 1):
        add_gpu(host, node, H200, near=node)
    find = staticmethod(lambda: [0, 1])
    monkeypatch.setattr(type(current_platform), "get_all_device_numa_nodes", find, raising=False)
    return host


@pytest.fixture
def configure(host, rig_folder):
    return lambda raw, flags: EngineArgs(
        model=model_config(rig_folder).model,
        skip_tokenizer_init=True,
        hf_overrides={"num_attention_heads": 2, "num_key_value_heads": 2},
        kv_transfer_config=KVTransferConfig(
            kv_connector="UMBPConnector", kv_role="kv_both", kv_connector_extra_config=raw
        ),
        **flags,
    ).create_engine_config()


def doctor_says(host, raw, flags):
    flags = {name.replace("_", "-"): value for name, value in flags.items()}
    finding = look("host memory", host, read_plan(ConfigFile(raw, flags)))
    return f"{finding.what}; {finding.advice}"


@pytest.mark.parametrize(
    ("raw", "flags", "node"),
    [
        (LARGE, {}, None),
        (LARGE, BIND, 0),
        (HALF, BIND, None),
        (LARGE, BIND | TP2, None),
        (LARGE, on(1, 1, 0, 0) | TP2, 1),
        (LARGE | {"numa_node": 0}, BIND | TP2, 0),
        (LARGE | {"numa_node": 1}, BIND, None),
        (HALF, on(0, 1) | DP2, None),
        (HALF, on(1, 1) | DP2, 1),
        (SHARED, BIND | TP2, None),
        (SHARED, BIND | DP2, 0),
    ],
)
def test_pools_must_fit_on_the_nodes_of_their_workers(host, configure, caplog, raw, flags, node):
    configure(raw, flags)
    words = f"600 GiB of the pools on NUMA node {node}, where 480 GiB", "at most 360 GiB in all"
    for said in (caplog.text, doctor_says(host, raw, flags)):
        assert ("--numa-bind puts" in said) == (node is not None)
        assert node is None or all(one in said for one in words)


@pytest.mark.parametrize(
    ("raw", "flags", "warns"),
    [
        (LARGE, BIND, True),
        (LARGE, BIND | TP2, False),
        (LARGE | {"numa_node": 0}, BIND, False),
        (SHARED, BIND | TP2, True),
        (SHARED, TP2, False),
    ],
)
def test_huge_pages_must_be_free_on_those_nodes(host, configure, caplog, raw, flags, warns):
    for place, gib in (("sys/kernel/mm", 600), (f"{NODES}/node0", 300), (f"{NODES}/node1", 300)):
        for kind in ("nr", "free"):
            host.write(f"{place}/hugepages/hugepages-2048kB/{kind}_hugepages", 512 * gib)
    configure(raw := raw | {"use_hugepages": True}, flags)
    for said in (caplog.text, doctor_says(host, raw, flags)):
        assert ("node 0, where 300 GiB of huge pages are free" in said) == warns


def test_vllm_binds_no_worker_where_numa_policies_are_refused(host, configure, caplog):
    host.numa_refusal = "they are refused", "allow them"
    configure(LARGE, BIND)
    assert "--numa-bind" not in caplog.text + doctor_says(host, LARGE, BIND)


def test_an_automatic_binding_and_ray_confine_nothing(configure):
    parallel = configure(HALF, on(1, 0)).parallel_config
    assert worker_nodes(parallel) == [1, 0]
    parallel.data_parallel_rank_local = 1
    assert worker_nodes(parallel) == [0]
    parallel.data_parallel_backend = "ray"
    assert worker_nodes(parallel) == []
    parallel.data_parallel_backend, parallel._numa_bind_auto = "mp", True
    assert worker_nodes(parallel) == []


def test_a_server_of_standalone_has_only_the_node_of_the_worker_that_starts_it(host):
    raw = {"backend": "standalone", "auto_start": True, "capacity_bytes": 600 * GIB}
    _, backend, options = read_options(raw | {"address": f"unix://{host.root}/a.grpc.sock"})
    (danger,) = check_memory(
        backend.footprint(options, HostSite(rank_count=2)), Machine.here([0, 1])
    )
    assert "up to 600 GiB" in danger.what


@pytest.mark.parametrize(("flags", "warns"), [(BIND, False), ({}, True)])
def test_a_worker_does_not_check_its_hosts_pools_against_its_own_node(
    host, configure, caplog, flags, warns
):
    vllm_config = configure({"capacity_bytes": 300 * GIB}, flags | TP2)
    config = check_engine(vllm_config)
    pools = tuple(PoolSite((rank,), Fraction(1, 4), host=rank // 2) for rank in range(4))
    topology = attrs.evolve(config.topology, pools=pools)
    config = attrs.evolve(config, rank_count=4, topology=topology)
    host.write("proc/self/numa_maps", "55d0 bind:0 file=/python")
    config.check_host_of_worker(vllm_config.parallel_config)
    assert ("--membind" in caplog.text) == warns
