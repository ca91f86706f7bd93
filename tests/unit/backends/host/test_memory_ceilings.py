# SPDX-License-Identifier: Apache-2.0
"""Engines, servers and the doctor know bindings, memory.high, and limits that count huge pages."""

import attrs
import pytest
from doctor_findings import assert_found, found
from fake_host import GIB, NO_GPU, healthy_host
from numa_hosts import (
    BACKENDS,
    H200,
    add_gpu,
    add_nodes,
    check,
    set_container_limit,
    set_cpuset,
    use,
)

from umbp.backends.base import HostSite
from umbp.backends.host import huge_file
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.settings import PoolSettings
from umbp.cli.main import main
from umbp.doctor.host import Probed
from umbp.errors import ConfigError
from umbp.machine import checks, huge_pages
from umbp.machine.limits import memory_limits
from umbp.machine.machine import Machine

WITH_OWN_PAGES = pytest.mark.parametrize("pool", list(BACKENDS)[:4], indirect=True)
HUGE = {"use_hugepages": True}
REFUSAL = "the system refuses NUMA policies", "give the container the capability SYS_NICE"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Has four nodes, on each of which 480 GiB are available."""
    monkeypatch.setattr("umbp.backends.mori.options.MoriBackend.check_available", lambda: None)
    host = use(healthy_host(tmp_path), monkeypatch)
    add_nodes(host, dict.fromkeys(range(4), 500))
    return host


def set_policy(host, policy):
    host.write("proc/self/numa_maps", f"55d0 {policy} file=/python mapped=1 N0=1")


def set_high(host, size_gib, group=""):
    for name, text in (
        ("high", size_gib * GIB),
        ("current", 6 * GIB),
        ("stat", f"active_file {2 * GIB}"),
    ):
        host.write(f"sys/fs/cgroup/{group}/memory.{name}", text)


def add_huge_pages(host, size_gib, *, is_counted=True):
    for kind in ("nr", "free"):
        host.write(f"sys/kernel/mm/hugepages/hugepages-2048kB/{kind}_hugepages", 512 * size_gib)
    options = "rw,nsdelegate" + ",memory_hugetlb_accounting" * is_counted
    host.write("proc/self/mountinfo", f"8 7 0:29 / /sys/fs/cgroup ro - cgroup2 cgroup {options}")


@pytest.mark.parametrize(
    ("policy", "size_gib", "words"),
    [
        ("bind:1", 481, "node 1, where 480 GiB"),
        ("bind=static:0,2", 961, "node 0,2, where 960 GiB"),
        ("bind:1", 400, ""),
        ("bind:0-1", 900, ""),
        ("bind:0-3", 1400, ""),
        ("prefer:1", 900, ""),
        ("prefer (many):0-1", 1400, ""),
        ("interleave:0-1", 1400, ""),
    ],
)
def test_only_a_binding_limits_a_pool(host, pool, caplog, policy, size_gib, words):
    set_policy(host, policy)
    check(pool(size_gib))
    assert bool(caplog.text) == ("--membind" in caplog.text) == bool(words)
    assert words in caplog.text
    assert_found(found("host memory", host, pool(size_gib)), "warn" if words else "ok", words)


def test_the_advised_size_fits_both_a_binding_and_a_cpuset(host):
    set_policy(host, "bind:0-1")
    assert memory_limits(host.root).advised_bytes == 720 * GIB
    set_cpuset(host, "1-3")
    assert memory_limits(host.root).advised_bytes == 360 * GIB


@pytest.mark.parametrize(("node", "warns"), [(0, True), (1, False)])
def test_a_pool_that_prefers_another_node_escapes_a_binding(host, caplog, node, warns):
    set_policy(host, "bind:0")
    check(raw := {"capacity_bytes": 600 * GIB, "numa_node": node})
    assert bool(caplog.text) == warns
    assert_found(found("host memory", host, raw), "warn" if warns else "ok")


@pytest.mark.parametrize("group", ["pod/engine", "pod", ""])
def test_a_pool_beyond_memory_high_gets_a_warning(host, pool, caplog, group):
    host.write("proc/self/cgroup", "0::/pod/engine")
    set_high(host, 68, group)
    check(pool(48))
    assert not caplog.text
    check(pool(65))
    words = "after 64 GiB more, because of memory.high", "at most 48 GiB"
    assert all(one in caplog.text for one in words)
    assert_found(found("host memory", host, pool(65)), "warn", *words)


@WITH_OWN_PAGES
@pytest.mark.parametrize("is_counted", [True, False])
def test_memory_high_may_count_huge_pages(host, pool, caplog, is_counted):
    add_huge_pages(host, 320, is_counted=is_counted)
    set_high(host, 68)
    check(pool(320) | HUGE)
    assert bool(caplog.text) == ("memory.high" in caplog.text) == is_counted
    assert_found(found("host memory", host, pool(320) | HUGE), "warn" if is_counted else "ok")


@pytest.mark.parametrize("command", ["shared", "standalone"])
@pytest.mark.parametrize("is_counted", [True, False])
def test_a_server_knows_that_too(host, capsys, monkeypatch, command, is_counted):
    add_huge_pages(host, 320, is_counted=is_counted)
    set_high(host, 68)
    monkeypatch.setattr("umbp.serve.servers._status_of", lambda *_, **__: 0)
    flags = [f"--address=unix://{host.root}/run/a.grpc.sock", "--capacity-bytes=320GiB"]
    assert main(["serve", command, *flags, "--use-hugepages"]) == 0
    assert ("memory.high" in capsys.readouterr().err) == is_counted


@WITH_OWN_PAGES
def test_a_limit_that_counts_huge_pages_is_named(host, pool):
    add_huge_pages(host, 320)
    host.write("proc/self/cgroup", "0::/below/the/limit")
    set_container_limit(host, 9)
    words = "which leaves 9 GiB; raise that limit by at least 311 GiB: memory in Kubernetes"
    with pytest.raises(ConfigError, match=words):
        check(pool(320) | HUGE)
    assert_found(found("host memory", host, pool(320) | HUGE), "fail", words)


@WITH_OWN_PAGES
@pytest.mark.parametrize(
    ("is_counted", "limit_gib", "level"), [(False, 9, "ok"), (True, 321, "warn"), (True, 500, "ok")]
)
def test_huge_pages_that_the_limit_allows_are_taken(
    host, pool, caplog, is_counted, limit_gib, level
):
    add_huge_pages(host, 320, is_counted=is_counted)
    set_container_limit(host, limit_gib)
    check(pool(320) | HUGE)
    assert not caplog.text
    assert_found(found("host memory", host, pool(320) | HUGE), level)


def test_a_limit_of_version_1_never_counts_huge_pages(host):
    add_huge_pages(host, 320)
    host.write("proc/self/cgroup", "4:memory:/\n0::/")
    for name, text in (("limit_in_bytes", 9 * GIB), ("usage_in_bytes", 0), ("stat", "")):
        host.write(f"sys/fs/cgroup/memory/memory.{name}", text)
    assert memory_limits(host.root).total_bytes == 9 * GIB
    assert huge_pages.shortage(512 * 320) == ""


def test_the_limit_stops_a_server_at_once_but_no_engine_that_may_join_one(host):
    add_huge_pages(host, 320)
    set_container_limit(host, 9)
    settings, address = PoolSettings(capacity_bytes=320 * GIB, **HUGE), Address(host.root / "a")
    pools = attrs.evolve(settings.footprint(HostSite(rank_count=1)), may_run=True)
    checks.require(pools, Machine.here())
    settings.write(address)  # A server would wait for the last one's memory.
    with pytest.raises(ConfigError, match="memory_hugetlb_accounting"):
        settings.wait_for_memory(address)
    with pytest.raises(ConfigError, match="memory_hugetlb_accounting"):
        huge_file.reserve(settings.huge_page_count)


@pytest.mark.parametrize("pool", ["memory", "embedded", "distributed"], indirect=True)
def test_numa_node_without_effect_gets_a_warning_before_the_model_loads(host, pool, caplog):
    set_cpuset(host, "0-1")
    check(pool(8) | {"numa_node": 2})
    assert "the cpuset of this process does not allow" in caplog.text
    host.numa_refusal = REFUSAL
    check(pool(8))
    assert "SYS_NICE" not in caplog.text
    check(raw := pool(8) | {"numa_node": 1})
    assert "SYS_NICE" in caplog.text
    assert_found(found("NUMA", host, raw), "warn", "has no effect", "SYS_NICE")


@pytest.mark.parametrize("raw", [{}, {"backend": "shared"}])
def test_the_doctor_says_what_its_advice_on_numa_needs(host, raw):
    add_gpu(host, 0, H200, near=1)
    assert "SYS_NICE" not in found("NUMA", host, raw)[1]
    host.numa_refusal = REFUSAL
    assert "SYS_NICE" in found("NUMA", host, raw)[1]


@pytest.mark.parametrize(
    ("hip", "value", "level"), [("7.2", 1, "warn"), ("7.2", 0, "ok"), (None, 1, "skip")]
)
def test_the_doctor_mentions_numa_balancing_on_rocm(host, hip, value, level):
    host.torch = Probed(NO_GPU | {"hip": hip})
    host.write("proc/sys/kernel/numa_balancing", value)
    assert_found(found("NUMA balancing", host), level, "numa_balancing=0" * (level == "warn"))
