# SPDX-License-Identifier: Apache-2.0
"""The page tables of a pool take memory on NVIDIA's GPUs. The doctor and the engine say when."""

import mmap
import re
from types import SimpleNamespace

import pytest
import torch
from doctor_findings import found, look
from fake_host import GIB, healthy_host
from numa_hosts import H200, add_gpu, config_of, use

from umbp.connector.start.host_pools import warn_of_gpu_tables
from umbp.connector.vllm_compat import gpu_memory
from umbp.doctor.config_file import ConfigFile
from umbp.doctor.host import Probed
from umbp.doctor.plan import read_plan
from umbp.doctor.probe import probe

SHARED = {"backend": "shared"}
LARGE = SHARED | {"capacity_bytes": 1400 * GIB}
GPU_BYTES = 140 * GIB


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = use(healthy_host(tmp_path), monkeypatch)
    add_gpu(host, 7, H200)
    host.versions = {"vllm": "0.36.0"}
    host.torch = Probed({**host.torch.values, "gpu_bytes": GPU_BYTES})
    monkeypatch.setattr(mmap, "PAGESIZE", 4096)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(gpu_memory, "total_bytes", lambda: GPU_BYTES)
    return host


def engine(ranks=1, engines=1, hosts=1, *, is_mla=False, utilization=1.0):
    return SimpleNamespace(
        cache_config=SimpleNamespace(gpu_memory_utilization=utilization),
        model_config=SimpleNamespace(use_mla=is_mla, get_total_num_kv_heads=lambda: 64),
        parallel_config=SimpleNamespace(
            world_size=ranks,
            tensor_parallel_size=ranks,
            decode_context_parallel_size=1,
            prefill_context_parallel_size=1,
            data_parallel_size_local=engines,
            nnodes=hosts,
            nnodes_within_dp=hosts,
        ),
    )


def tables(text):
    said = re.search(r"page tables take up to ([\d.]+ \w+) on each GPU", text)
    return said and said[1]


def doctor(host, raw, **flags):
    flags = {name.replace("_", "-"): value for name, value in flags.items()}
    finding = look("page locking", host, read_plan(ConfigFile(raw, flags)))
    return f"{finding.what}; {finding.advice}"


@pytest.mark.parametrize(
    ("raw", "size_gib", "ranks", "engines", "hosts", "is_mla", "taken"),
    [
        (SHARED, 1024, 1, 8, 1, False, "2 GiB"),
        (SHARED | {"use_hugepages": True}, 1024, 1, 8, 1, False, "2 GiB"),
        (SHARED, 256, 1, 8, 1, False, None),
        (SHARED, 1024, 8, 1, 1, False, None),
        (SHARED, 1024, 2, 4, 1, False, "1 GiB"),
        (SHARED, 1024, 8, 1, 1, True, "2 GiB"),
        ({}, 512, 1, 1, 1, False, "1 GiB"),
        ({}, 200, 1, 8, 1, False, None),
        ({}, 1024, 8, 1, 1, False, None),
        ({}, 1024, 8, 1, 1, True, "2 GiB"),
        ({}, 1024, 16, 1, 2, True, "1 GiB"),
        ({"dedup_tp_replicated_kv": False}, 1024, 8, 1, 1, True, None),
        ({"backend": "embedded"}, 1024, 2, 1, 1, False, "1 GiB"),
        ({"backend": "standalone", "auto_start": True}, 1024, 8, 1, 1, False, "2 GiB"),
    ],
)
def test_both_count_what_one_rank_page_locks(
    host, caplog, raw, size_gib, ranks, engines, hosts, is_mla, taken
):
    has_server = raw.get("backend") in ("shared", "standalone")
    raw = raw | {"capacity_bytes" if has_server else "total_capacity_bytes": size_gib * GIB}
    if "auto_start" in raw:
        raw["address"] = "unix:///nowhere/a.grpc.sock"
    warn_of_gpu_tables(config_of(raw), engine(ranks, engines, hosts, is_mla=is_mla))
    assert tables(caplog.text) == taken
    kind = '"kv_lora_rank": 512' if is_mla else '"num_key_value_heads": 64'
    host.write("config.json", f'{{"num_attention_heads": 64, {kind}}}')
    how = {"ranks": ranks, "dp_size": engines, "nodes": hosts, "model": str(host.root)}
    level, said = found("page locking", host, raw, **how)
    assert tables(said) == taken
    assert not taken or (level == "warn" and "huge" not in said)


def test_the_advised_share_ends_the_warning_and_a_larger_one_does_not(host, caplog):
    share = float(re.search(r"utilization to at most ([\d.]+)", doctor(host, LARGE))[1])
    assert share == 0.97
    assert not tables(doctor(host, LARGE, gpu_memory_utilization=share))
    assert tables(doctor(host, LARGE, gpu_memory_utilization=share + 0.01))
    options = config_of(LARGE)
    warn_of_gpu_tables(options, engine(utilization=share))
    assert not caplog.text
    warn_of_gpu_tables(options, engine(utilization=share + 0.01))
    assert tables(caplog.text)


def test_a_vllm_that_does_not_fill_the_gpu_has_room_for_them(host):
    assert tables(doctor(host, LARGE, gpu_memory_utilization="most"))
    assert not tables(doctor(host, LARGE, enable_extensible_kv_cache=False))
    assert not tables(doctor(host, LARGE, kv_cache_memory_bytes=50 * GIB))
    host.versions = {"vllm": "0.33.0"}
    assert not tables(doctor(host, LARGE))
    host.torch = Probed({**host.torch.values, "gpu_bytes": 24 * GIB})
    assert tables(doctor(host, LARGE))


def test_pages_of_64_kib_need_a_sixteenth(host, monkeypatch):
    monkeypatch.setattr(mmap, "PAGESIZE", 64 << 10)
    assert not tables(doctor(host, LARGE))


def test_a_usual_pool_asks_no_gpu_for_its_size(host, caplog, monkeypatch):
    monkeypatch.setattr(gpu_memory, "total_bytes", lambda: pytest.fail("the start waits for NVML"))
    warn_of_gpu_tables(config_of(SHARED | {"capacity_bytes": 256 * GIB}), engine())
    assert not caplog.text


def test_the_share_is_that_of_the_installed_vllm():
    import vllm
    from vllm.config import CacheConfig

    def share(**fields):
        return gpu_memory.utilization(SimpleNamespace(cache_config=CacheConfig(**fields)))

    assert share(gpu_memory_utilization=0.5) == 0.5
    assert share() == gpu_memory.default_utilization("0.33.0", {})
    name = "enable_extensible_kv_cache"
    on_gpu = {name: True} if hasattr(CacheConfig, name) else {}
    assert share(**on_gpu) == gpu_memory.default_utilization(vllm.__version__, {})


def test_the_doctor_s_probe_asks_the_gpu_and_survives_its_driver(host, monkeypatch):
    def fail(_):
        raise RuntimeError("CUDA unknown error")

    gpu = SimpleNamespace(total_memory=GPU_BYTES, is_integrated=1)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    assert probe("torch").items() >= {"gpu_bytes": GPU_BYTES, "is_integrated": True}.items()
    monkeypatch.setattr(torch.cuda, "get_device_properties", fail)
    assert probe("torch").keys() == {"version", "hip", "cuda", "devices"}
