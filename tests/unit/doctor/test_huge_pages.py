# SPDX-License-Identifier: Apache-2.0
"""The engine and the doctor agree on when pools lack huge pages."""

import contextlib

import attrs
import pytest
from doctor_findings import assert_found, found
from fake_host import FakeHost
from worker_sites import SITE

from umbp.backends.base import HostSite
from umbp.backends.distributed import DistributedBackend
from umbp.backends.mori.master.options import DistributedOptions
from umbp.connector.start.config import check_backend
from umbp.errors import ConfigError
from umbp.machine.limits import memory_limits

AMD, NVIDIA = "0x1dd8", "0x15b3"
PAGES = "sys/kernel/mm/hugepages/hugepages-2048kB"
HUGE = {"use_hugepages": True}
OPTIONS = {
    "master_address": "127.0.0.1:1",
    "trust_network": True,
    "io_engine_host": "127.0.0.1",
    "capacity_bytes": (1 << 30) + 1,  # 513 huge pages on each of two ranks.
}


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr("umbp.machine.machine._ROOT", tmp_path)
    monkeypatch.setattr("umbp.machine.limits.memory_limits", lambda: memory_limits(tmp_path))
    monkeypatch.setattr("umbp.backends.host.options.memory_limits", lambda: memory_limits(tmp_path))
    monkeypatch.setattr(DistributedBackend, "check_available", lambda: None)
    return FakeHost(root=tmp_path)


def start_engine(options):
    site = HostSite(rank_count=2, has_workers=True, load_async=True)
    check_backend(DistributedBackend, DistributedOptions(**OPTIONS | options), site)


def ask_doctor(subject, host, options):
    return found(subject, host, {"backend": "distributed"} | OPTIONS | options, ranks=2)


@pytest.mark.parametrize(
    ("vendor", "options", "reserved", "words"),
    [
        (AMD, {}, 0, ["rdma0", "abort", "set option use_hugepages", "1026"]),
        (AMD, HUGE, 0, []),
        (AMD, HUGE, 1, ["abort", "1025", "1026"]),
        (AMD, {"capacity_bytes": 512 << 20}, 0, []),
        (AMD, {"io_engine_host": ""}, 0, []),
        (NVIDIA, {}, 0, []),
        (NVIDIA, HUGE, 1, ["normal pages", "1025", "1026"]),
    ],
)
def test_both_warn_of_normal_pages(host, caplog, vendor, options, reserved, words):
    host.write("sys/class/infiniband/rdma0/device/vendor", vendor)
    host.write(f"{PAGES}/free_hugepages", 1026)
    host.write(f"{PAGES}/nr_hugepages", 1026)
    host.write(f"{PAGES}/resv_hugepages", reserved)
    start_engine(options)
    level, said = ask_doctor("huge pages", host, options)
    assert bool(caplog.text) == (level == "warn") == bool(words)
    for text in (caplog.text, said):
        assert all(word in text for word in words), text
        assert ("abort" in text) == ("abort" in words)


@pytest.mark.parametrize(
    ("options", "free", "fits"), [(HUGE, 1026, True), (HUGE, 500, False), ({}, 1026, False)]
)
def test_pools_in_huge_pages_need_no_other_memory(host, options, free, fits):
    host.write("proc/meminfo", f"MemTotal: {4 << 20} kB\nMemAvailable: {1 << 20} kB")
    host.write(f"{PAGES}/free_hugepages", free)
    with contextlib.nullcontext() if fits else pytest.raises(ConfigError, match="are available"):
        start_engine(options)
    assert_found(ask_doctor("host memory", host, options), "ok" if fits else "fail")


@pytest.mark.parametrize(
    ("total", "free", "warns"), [(1026, 513, False), (1026, 512, True), (1025, 1025, True)]
)
def test_a_worker_allows_for_the_pages_of_other_ranks(
    host, caplog, monkeypatch, total, free, warns
):
    monkeypatch.setattr("umbp.backends.distributed.load_mori", lambda *_, **__: None)
    monkeypatch.setattr("umbp.backends.distributed.DistributedPool", lambda *_: None)
    host.write(f"{PAGES}/nr_hugepages", total)
    host.write(f"{PAGES}/free_hugepages", free)
    site = attrs.evolve(SITE, rank=1, rank_count=2)
    DistributedBackend.open_worker(DistributedOptions(**OPTIONS | HUGE), site)
    assert ("until 1026 pages are free" in caplog.text) == warns


NODE = "sys/devices/system/node/node1/hugepages/hugepages-2048kB"


@pytest.mark.parametrize(
    ("options", "default_kib", "available_gib", "advice"),
    [
        (HUGE, 2048, 32, "run sysctl vm.nr_hugepages=6000 "),
        ({}, 2048, 32, "run sysctl vm.nr_hugepages=6000 "),
        (HUGE, 1 << 20, 32, f"run echo 6000 > /{PAGES}/nr_hugepages "),
        (HUGE | {"numa_node": 1}, 2048, 32, f"run echo 3026 > /{NODE}/nr_hugepages "),
        (HUGE, 2048, 2, "lower the capacity"),
    ],
)
def test_the_advised_command_takes_nothing_from_other_programs(
    host, options, default_kib, available_gib, advice
):
    memory = {
        "MemTotal": 64 << 20,
        "MemAvailable": available_gib << 20,
        "Hugepagesize": default_kib,
    }
    host.write("proc/meminfo", "\n".join(f"{name}:  {kib} kB" for name, kib in memory.items()))
    host.write("sys/class/infiniband/rdma0/device/vendor", AMD)
    host.write(f"{PAGES}/nr_hugepages", 5000)
    host.write(f"{PAGES}/free_hugepages", 26)
    host.write(f"{NODE}/nr_hugepages", 2000)
    level, said = ask_doctor("huge pages", host, options)
    assert_found((level, said), "warn", advice)
    assert said.count("run ") == advice.count("run ")
