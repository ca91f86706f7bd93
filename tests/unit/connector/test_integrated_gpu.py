# SPDX-License-Identifier: Apache-2.0
"""On DGX Spark and Jetson, the pool and vLLM's KV cache take the same memory."""

import json
import logging
import re
import shutil
from types import SimpleNamespace

import pytest
import torch
from doctor_findings import assert_found, found, look
from fake_gpu import DEVICE
from fake_host import GIB, healthy_host
from numa_hosts import GB10, H200, THOR, add_gpu, check, set_container_limit, set_memory, use
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.platforms import current_platform

from lab.cache_groups import Layer, cache_config
from lab.releases import vllm_is_before
from lab.sim.models import vllm_configs
from lab.sim.options import EngineOptions
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import main
from umbp.connector.connector import UMBPConnector
from umbp.connector.vllm_compat import gpu_memory
from umbp.connector.vllm_compat.groups import planned_block_bytes
from umbp.doctor.config_file import ConfigFile
from umbp.doctor.host import Probed
from umbp.doctor.plan import read_plan
from umbp.errors import ConfigError
from umbp.machine.limits import NO_ROOM, memory_limits

SHARED = {"backend": "shared"}


@pytest.fixture
def host(tmp_path, monkeypatch):
    """A DGX Spark on which vLLM has loaded the model."""
    host = use(healthy_host(tmp_path), monkeypatch)
    set_memory(host, 120, 96)
    add_gpu(host, 0, GB10)
    return host


@pytest.fixture
def start(host, monkeypatch, caplog):
    """Returns a function that creates a worker's connector, up to the opening of its pool."""
    monkeypatch.setattr(caplog.handler, "filters", [logging.Filter("umbp")])
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    monkeypatch.setattr(UMBPConnector, "_open_worker_parts", lambda *_: None)
    monkeypatch.setattr("umbp.backends.mori.options.MoriBackend.check_available", lambda: None)

    def run(raw, cache_gib=78, *, ranks=1, rank=0, is_integrated=True):
        monkeypatch.setattr(type(current_platform), "is_integrated_gpu", lambda *_: is_integrated)
        config = vllm_configs(EngineOptions(ranks=ranks))[1][rank]
        config.kv_transfer_config = KVTransferConfig(
            kv_connector="UMBPConnector",
            kv_role="kv_both",
            kv_connector_extra_config=raw,
        )
        config.device_config = SimpleNamespace(device=DEVICE, device_type="cuda")
        groups = [Layer(16).group("a", "b")]
        blocks = cache_gib * GIB // planned_block_bytes(cache_config(1, groups))
        UMBPConnector(config, KVConnectorRole.WORKER, cache_config(blocks, groups))

    return run


def pool(size_gib, **more):
    return {"capacity_bytes": size_gib * GIB, **more}


def disk(host):
    return {"disk_path": str(host.root / "kv"), "disk_capacity_bytes": GIB}


@pytest.mark.parametrize(
    "raw",
    [
        {},
        SHARED,
        {"backend": "embedded"},
        {"backend": "distributed", "master_address": "127.0.0.1:1", "trust_network": True},
        {"backend": "standalone", "auto_start": True, "address": "unix:///nowhere/a.grpc.sock"},
    ],
)
def test_a_pool_leaves_vllm_its_planned_cache(start, caplog, raw):
    start(pool(32, **raw), is_integrated=False)
    assert not caplog.text
    with pytest.raises(
        ConfigError, match=r"78 GiB for its KV cache.* at most 7.5 GiB.* a disk does"
    ):
        start(pool(19, **raw))
    start(pool(8, **raw))
    assert caplog.text.count(NO_ROOM) == len(caplog.records) == 1


def test_with_a_disk_only_a_tight_pool_gets_a_warning(host, start, caplog):
    start(pool(8, **disk(host)))
    assert not caplog.text
    start(pool(17, **disk(host)))
    assert "leaves little for its steps" in caplog.text


def test_the_first_rank_counts_the_pools_and_caches_of_all(start, caplog):
    start(pool(10), 39, ranks=2, rank=1)
    assert not caplog.text
    start(pool(8), 39, ranks=2)
    with pytest.raises(ConfigError, match=r"takes 20 GiB .* take 78 GiB"):
        start(pool(10), 39, ranks=2)


def test_the_cache_does_not_count_against_a_container_s_limit(host, start):
    set_container_limit(host, 24)
    start(pool(8))
    with pytest.raises(ConfigError):
        start(pool(19))


def test_memory_that_is_taken_already_does_not_count_again(start, monkeypatch, caplog):
    start(pool(32, use_hugepages=True))
    running = [PoolSettings(capacity_bytes=32 * GIB)]
    monkeypatch.setattr("umbp.backends.sharing.checks.running_servers", lambda _: running)
    monkeypatch.setattr("umbp.backends.sharing.checks.default_servers", lambda: ["its address"])
    start(pool(32, **SHARED))
    assert caplog.text.count(NO_ROOM) == len(caplog.records) == 2


@pytest.mark.skipif(vllm_is_before(0, 34), reason="the KV cache is not extensible")
@pytest.mark.parametrize(("taken_gib", "fits"), [(1, False), (40, True), (90, True)])
def test_neither_does_the_part_of_the_cache_that_vllm_has(start, monkeypatch, taken_gib, fits):
    from vllm.v1.worker.extensible_kv_cache import ExtensibleKVCache

    cache = object.__new__(ExtensibleKVCache)
    cache.buffer = SimpleNamespace(physical_bytes=taken_gib * GIB)
    worker = SimpleNamespace(model_runner=SimpleNamespace(extensible_kv_cache=cache))
    monkeypatch.setattr(gpu_memory, "calling_worker", lambda: worker)
    if fits:
        start(pool(32))
    with pytest.raises(ConfigError, match=f"take {max(78 - taken_gib, 0)} "):
        start(pool(97 if fits else 32))


@pytest.mark.parametrize(
    ("devices", "family", "is_integrated"),
    [
        ([GB10], "", True),
        ([THOR], "Tegra", True),
        ([], "Tegra", True),
        ([H200], "Tegra", False),
        ([], "jep106:036b", False),
    ],
)
def test_commands_without_pytorch_know_such_a_host(host, devices, family, is_integrated):
    shutil.rmtree(host.root / "sys/bus")
    host.write("sys/devices/soc0/family", family)
    for index, device in enumerate(devices):
        add_gpu(host, index, device)
    assert memory_limits(host.root).has_integrated_gpu == is_integrated


def test_no_error_advises_most_of_the_memory(host):
    with pytest.raises(ConfigError, match=r"at most 7\.5 GiB"):
        check(pool(100))
    assert_found(found("host memory", host, pool(100)), "fail", "at most 7.5 GiB", NO_ROOM)


def doctor(host, raw, share):
    plan = read_plan(ConfigFile(raw, {"gpu-memory-utilization": share}))
    finding = look("host memory", host, plan)
    return finding.level.value, f"{finding.what}; {finding.advice}"


def test_the_doctor_leaves_vllm_its_share(host):
    set_memory(host, 120, 116)
    raw = pool(32, **disk(host))
    level, said = found("host memory", host, raw)
    share = float(re.search(r"utilization to at most ([\d.]+)", said)[1])
    assert (level, share) == ("warn", 0.6)
    assert_found(doctor(host, raw, 0.8), "fail", "vLLM takes 96 GiB", NO_ROOM)
    assert_found(doctor(host, raw, 0.65), "warn")
    assert_found(doctor(host, raw, share), "ok")
    assert_found(doctor(host, pool(38, **disk(host)), 0.55), "ok")  # 0.55 * 100 > 55.
    assert_found(doctor(host, pool(32), share), "warn", NO_ROOM, "disk_path")


def test_the_doctor_believes_pytorch(host):
    shutil.rmtree(host.root / "sys/bus")
    assert_found(found("host memory", host), "ok")
    host.torch = Probed({**host.torch.values, "is_integrated": True})
    assert_found(found("host memory", host), "warn", NO_ROOM)


def test_a_server_without_a_disk_says_that_it_adds_no_room(host, capsys, monkeypatch):
    monkeypatch.setattr("umbp.serve.servers._status_of", lambda *_, **__: 0)

    def said(command, *flags):
        address = f"--address=unix://{host.root}/run/a.grpc.sock"
        assert main(["serve", command, address, "--capacity-bytes=8GiB", *flags]) == 0
        return NO_ROOM in capsys.readouterr().err

    assert said("shared")
    assert said("standalone")
    assert not said("shared", f"--disk-path={host.root}/kv", "--disk-capacity-bytes=1GiB")
    assert not said("shared", f"--store-url={host.root}/kv", "--store-capacity-bytes=1GiB")


def test_so_does_umbp_size(host, capsys):
    turn = {"timestamp": 0, "session_id": 1, "input_length": 4000, "output_length": 1}
    host.write("log.jsonl", json.dumps(turn))

    def said():
        flags = ["--bytes-per-token=1MiB", "--gpu-tokens=20000"]
        assert main(["size", str(host.root / "log.jsonl"), *flags]) == 0
        return NO_ROOM in capsys.readouterr().err

    assert said()
    add_gpu(host, 0, H200)
    assert not said()
