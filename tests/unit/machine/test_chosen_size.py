# SPDX-License-Identifier: Apache-2.0
"""The size of a pool whose options name none, on made-up hosts, in workers and in the doctor."""

import logging
import re
from types import SimpleNamespace

import attrs
import pytest
import torch
from doctor_findings import assert_found, found
from fake_gpu import DEVICE
from fake_host import GIB, NO_GPU, healthy_host
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from numa_hosts import (
    BACKENDS,
    GB10,
    H200,
    add_gpu,
    add_nodes,
    check,
    gb200,
    gh200,
    set_container_limit,
    set_cpuset,
    set_memory,
    use,
)
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorRole
from vllm.platforms import current_platform

from lab.cache_groups import Layer, cache_config
from lab.sim.models import vllm_configs
from lab.sim.options import EngineOptions
from umbp.backends.base import HostSite
from umbp.backends.sharing.settings import PoolSettings
from umbp.connector.connector import UMBPConnector
from umbp.connector.start.config import read_options
from umbp.connector.vllm_compat.groups import planned_block_bytes
from umbp.doctor.config_file import ConfigFile
from umbp.doctor.host import Probed
from umbp.machine import gpu_checks
from umbp.machine.machine import Machine
from umbp.machine.pool_size import DeviceUse, choose_size, most_size
from umbp.utils.values import parse_size

SHARED = {"backend": "shared"}
PAGES = "sys/kernel/mm/hugepages/hugepages-2048kB"


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr("umbp.backends.mori.options.MoriBackend.check_available", lambda: None)
    return use(healthy_host(tmp_path), monkeypatch)


def h200s(host, total_gib=2048, available_gib=2000, count=8):
    set_memory(host, total_gib, available_gib)
    for index in range(count):
        add_gpu(host, index, H200)
    return host


def mi355xs(host, monkeypatch, partition="SPX"):
    set_memory(host, 3072, 3000)
    for index in range(8):
        folder = f"sys/bus/pci/devices/0000:0{index}:00.0"
        for name, text in (("class", "0x120000"), ("vendor", "0x1002")):
            host.write(f"{folder}/{name}", text)
        host.write(f"{folder}/current_compute_partition", partition)
        host.write(f"sys/bus/pci/drivers/amdgpu/0000:0{index}:00.0/vendor", "0x1002")
    host.torch = Probed(NO_GPU | {"hip": "7.2", "devices": 8})
    monkeypatch.setattr("umbp.machine.rocm.is_rocm", lambda: True)


def show_gpus(host, count):
    """Gives the container the device files of so many GPUs."""
    for name in ("ctl", "-uvm", *range(count)):
        host.write(f"dev/nvidia{name}", "")


def reserve_pages(host, size_gib):
    for kind in ("nr", "free"):
        host.write(f"{PAGES}/{kind}_hugepages", 512 * size_gib)


def chosen(raw=None, cache_gib=120, use=None, **site):
    """Returns the size, and what the engines then take. ``cache_gib`` is for each rank."""
    site = HostSite(**{"rank_count": 1, "kv_copies": 1} | site)
    _, backend, options = read_options(raw or {})
    pools = backend.footprint(options, site)
    most = most_size(pools, Machine.here(), use or DeviceUse())
    ranks = site.worker_count if pools.in_server else site.rank_count
    size = choose_size(most, int(cache_gib * GIB) * ranks, 2 << 20, site.rank_count)
    return size, backend.footprint(pools.resize(size.size_bytes), site)


def gib(*what, **how):
    return pytest.approx(chosen(*what, **how)[0].size_bytes / GIB, rel=0.005)


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize(("total", "available", "each"), [(2048, 2000, 187.5), (1024, 1000, 93.7)])
def test_one_of_eight_h200s_takes_an_eighth_of_three_quarters(
    host, caplog, backend, total, available, each
):
    h200s(host, total, available)
    raw = {"backend": backend, **BACKENDS[backend]}
    if backend == "standalone":
        raw["address"] = f"unix://{host.root}/run/a.grpc.sock"
    assert gib(raw) == each
    check(raw)
    check(raw | {"capacity_bytes": chosen(raw)[0].size_bytes})
    assert not caplog.text
    level, said = found("host memory", host, raw)
    assert_found((level, said), "ok", "twice the KV cache", "12.5% of the", "1 of its 8 GPUs")
    assert parse_size(re.search(r"up to ([\d.]+ \w+)", said)[1]) / GIB == gib(raw)


def test_a_small_cache_gets_twice_its_size(host):
    h200s(host)
    assert chosen(cache_gib=20)[0] == (40 * GIB, "twice the KV cache")
    assert gib(cache_gib=20, rank_count=4) == 160
    assert gib(cache_gib=20, engine_count=8) == 40
    assert gib(SHARED, cache_gib=10, engine_count=8) == 160


@pytest.mark.parametrize("site", [{"rank_count": 8}, {"engine_count": 8}])
def test_one_command_on_all_gpus_takes_three_quarters(host, site):
    h200s(host)
    assert chosen(**site)[1].size_bytes / GIB == pytest.approx(1500, rel=0.005)


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)
@given(
    available=st.integers(8, 2000),
    engines=st.lists(
        st.tuples(st.sampled_from([{}, SHARED]), st.sampled_from([1, 2, 4]), st.booleans()),
        min_size=8,
        max_size=8,
    ),
    share=st.sampled_from([1.0, 0.92, 0.45, 0.3, 1 / 7]),
)
def test_engines_that_see_one_gpu_each_never_exceed_the_host(host, available, engines, share):
    """Each starts at the same moment as the one before it, or after that has taken its pool."""
    show_gpus(h200s(host, 2048, available), 1)
    taken, gpus = 0, 0
    for raw, ranks, is_later in engines:
        if (gpus := gpus + ranks) > 8:
            break
        if is_later:
            set_memory(host, 2048, available - taken // GIB)
        pools = chosen(raw, use=DeviceUse(share=share), rank_count=ranks)[1]
        taken += pools.size_bytes * int(1 / share)
    assert 0 < taken <= 0.85 * available * GIB


@pytest.mark.parametrize(("shown", "size_gib"), [(1, 75), (2, 37.5), (8, 9.37), (0, 9.37)])
def test_a_container_s_limit_is_divided_among_its_own_gpus(host, shown, size_gib):
    show_gpus(h200s(host), shown)
    set_container_limit(host, 100)
    assert gib() == size_gib
    assert "container" in chosen()[0].reason


def test_a_limit_above_the_share_of_the_host_gives_no_more(host):
    show_gpus(h200s(host), 1)
    set_container_limit(host, 1000)
    assert gib() == 187.5


@pytest.mark.parametrize(("limit_gib", "size_gib"), [(6, 3), (20, 12), (0, 1 / 64)])
def test_a_tight_limit_leaves_vllm_room_to_grow(host, limit_gib, size_gib):
    show_gpus(h200s(host), 1)
    set_container_limit(host, limit_gib)
    assert gib() == size_gib


def test_memory_high_and_a_cpuset_count(host):
    add_nodes(host, {0: 1020, 1: 1020})
    show_gpus(h200s(host), 1)
    set_cpuset(host, "0")
    assert gib() == 93.75
    for name, text in (("high", 40 * GIB), ("current", 0), ("stat", "")):
        host.write(f"sys/fs/cgroup/memory.{name}", text)
    assert gib() == 30


@pytest.mark.parametrize(("build", "size_gib"), [(gb200, 920 * 0.75 / 4), (gh200, 256)])
def test_grace_does_not_count_the_memory_of_its_gpus(host, build, size_gib):
    build(host)
    assert gib(cache_gib=170) == size_gib


def test_sleep_mode_leaves_room_for_the_weights_and_a_trainer(host):
    h200s(host, 1024, 1000)
    assert gib(use=DeviceUse(may_sleep=True), rank_count=8) == 187.5
    file = ConfigFile({}, {"enable-sleep-mode": True})
    assert_found(found("host memory", host, file, ranks=8), "ok", "up to 187.5 GiB", "sleep mode")


def test_a_laptop_keeps_half_of_what_is_available(host):
    h200s(host, 16, 9, count=1)
    host.write("sys/bus/pci/devices/0000:09:00.0/vendor", "0x1002")  # The CPU's own graphics.
    host.write("sys/bus/pci/devices/0000:09:00.0/class", "0x030000")
    assert gib(cache_gib=4) == 4.5
    assert gib(cache_gib=1) == 2


def test_where_it_cannot_tell_it_takes_less(host):
    set_memory(host, 2048, 2000)
    assert gib() == gib(use=DeviceUse(is_gpu=False)) == 187.5
    assert "may have 8 engines" in chosen()[0].reason
    (host.root / "proc/meminfo").unlink()
    assert gib() == 1


def test_an_integrated_gpu_keeps_its_cache_and_most_of_the_rest(host):
    set_memory(host, 128, 96)
    add_gpu(host, 0, GB10)
    assert gib(use=DeviceUse(is_integrated=True, untaken_bytes=40 * GIB)) == 8
    assert gib(use=DeviceUse(is_integrated=True, untaken_bytes=90 * GIB)) == 3


@pytest.mark.parametrize("raw", [{}, SHARED, {"dedup_tp_replicated_kv": True}])
@pytest.mark.parametrize("pages_gib", [0, 2400])
@pytest.mark.parametrize("site", [{}, {"engine_count": 8}, {"rank_count": 8, "kv_copies": 8}])
def test_eight_mi355xs_get_a_size_that_no_check_warns_of(host, monkeypatch, raw, pages_gib, site):
    mi355xs(host, monkeypatch)
    reserve_pages(host, pages_gib)
    raw = raw | {"use_hugepages": True} if pages_gib else raw
    pools = chosen(raw, 250, **site)[1]
    checks = gpu_checks.check_pauses, gpu_checks.check_driver_limit, gpu_checks.check_amd_tables
    assert not [one for check in checks for one in check(pools, Machine.here())]
    assert pools.size_bytes >= (290 if pages_gib else 62) * GIB
    assert not pages_gib or pools.size_bytes <= pages_gib * GIB * pools.site.worker_count // 8


def test_each_partition_of_an_amd_gpu_may_have_an_engine(host, monkeypatch):
    mi355xs(host, monkeypatch, "CPX")
    assert gib(cache_gib=30) == 3000 * 0.75 / 64


def test_the_page_tables_of_a_pool_that_all_ranks_pin_fit_on_nvidia(host):
    h200s(host)
    pools = chosen(rank_count=8, kv_copies=8)[1]
    assert pools.size_bytes == 256 * GIB
    assert not list(gpu_checks.check_nvidia_tables(pools, 1.0, lambda: 141 * GIB))
    assert gib(SHARED, use=DeviceUse(share=0.95, gpu_bytes=141 * GIB), engine_count=8) == 1477


def test_huge_pages_are_shared_out_and_normal_pages_stand_in_for_none(host):
    show_gpus(h200s(host), 1)
    assert gib({"use_hugepages": None}) == 187.5
    reserve_pages(host, 400)
    assert gib({"use_hugepages": True}) == gib({"use_hugepages": None}) == 50
    for name, size_gib in (("max", 20), ("current", 0)):
        host.write(f"sys/fs/cgroup/hugetlb.2MB.{name}", size_gib * GIB)
    assert gib({"use_hugepages": True}) == 20


def test_the_pool_of_another_model_s_server_counts_before_it_is_full(host, monkeypatch):
    h200s(host)
    running = [PoolSettings(capacity_bytes=1648 * GIB)]
    monkeypatch.setattr("umbp.backends.sharing.checks.running_servers", lambda _: running)
    assert gib(SHARED) == 400 * 0.75 / 8


def test_a_disk_in_memory_and_buffers_come_out_of_the_share(host):
    h200s(host)
    pools = read_options({})[2].footprint(HostSite(rank_count=1))
    pools = attrs.evolve(pools, disk_growth=lambda _: 100 * GIB, buffer_bytes=GIB // 2)
    assert most_size(pools, Machine.here(), DeviceUse()).size_bytes == 87 * GIB


@pytest.fixture
def start(host, monkeypatch, caplog):
    """Returns a function that creates a worker's connector on a GPU, and returns its GiB."""
    monkeypatch.setattr(caplog.handler, "filters", [logging.Filter("umbp")])
    monkeypatch.setattr(torch.accelerator, "current_device_index", lambda: 0)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 16 * GIB)
    monkeypatch.setattr(UMBPConnector, "_open_worker_parts", lambda *_: None)
    monkeypatch.setattr(type(current_platform), "is_integrated_gpu", lambda *_: False)

    def run(raw, cache_gib, *, ranks=1, name="NVIDIA H200", **cache):
        device = SimpleNamespace(name=name, total_memory=140 * GIB)
        monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: device)
        config = vllm_configs(EngineOptions(ranks=ranks))[1][0]
        config.kv_transfer_config = KVTransferConfig(
            kv_connector="UMBPConnector", kv_role="kv_both", kv_connector_extra_config=raw
        )
        config.device_config = SimpleNamespace(device=DEVICE, device_type="cuda")
        usual = {"gpu_memory_utilization": 0.92, "num_gpu_blocks_override": None}
        for field, value in (usual | {"kv_cache_memory_bytes": None} | cache).items():
            monkeypatch.setattr(config.cache_config, field, value)
        groups = [Layer(16).group("a", "b")]
        blocks = cache_gib * GIB // planned_block_bytes(cache_config(1, groups))
        own = UMBPConnector(config, KVConnectorRole.WORKER, cache_config(blocks, groups))._config
        size_bytes = own.backend.restorable_bytes(own.backend_options, ranks)
        return pytest.approx(size_bytes / GIB, rel=0.005)

    return run


def test_a_worker_opens_its_pool_with_that_size_unless_the_user_has_given_one(host, start):
    h200s(host)
    assert start({}, 120) == 187.5
    assert start({}, 30, ranks=2) == start(SHARED, 30, ranks=2) == 120
    assert start({"total_capacity_bytes": "4GiB"}, 120) == 4


def test_an_engine_on_a_part_of_a_gpu_takes_that_part_of_the_share(host, start):
    h200s(host, 128, 120, count=1)
    assert start({}, 50, gpu_memory_utilization=0.45) == 45
    assert start({}, 47, kv_cache_memory_bytes=47 * GIB) == 45
    assert start({}, 15, name="NVIDIA H200 MIG 1g.18gb") == 90 * 0.92 / 0.9 / 7
