# SPDX-License-Identifier: Apache-2.0
"""Free huge pages may be out of a process's reach. The engine and the doctor say so, early."""

import pytest
from doctor_findings import assert_found, found
from fake_host import healthy_host

from umbp.backends.base import HostSite
from umbp.connector.start.config import check_backend, read_options
from umbp.errors import ConfigError
from umbp.machine import limits

PAGES = "hugepages/hugepages-2048kB"
NODES = "sys/devices/system/node"
GIB = 1 << 30


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Has 32 GiB of normal memory available, and 40 GiB of huge pages, on two nodes."""
    host, read = healthy_host(tmp_path), limits.memory_limits
    for place, pages in (("sys/kernel/mm", 20480), *((f"{NODES}/node{n}", 10240) for n in (0, 1))):
        for kind in ("nr", "free"):
            host.write(f"{place}/{PAGES}/{kind}_hugepages", pages)
    monkeypatch.setattr("umbp.machine.huge_pages._ROOT", tmp_path)
    monkeypatch.setattr(limits, "memory_limits", lambda: read(tmp_path))
    monkeypatch.setattr("umbp.backends.sharing.checks.default_servers", list)
    return host


def group(stem, limit, used, folder="sys/fs/cgroup", names=("max", "current")):
    return {f"{folder}/{stem}.{names[0]}": limit, f"{folder}/{stem}.{names[1]}": used}


V1 = {"proc/self/cgroup": "4:hugetlb:/pod"} | group(
    "hugetlb.2MB", 0, 0, "sys/fs/cgroup/hugetlb/pod", ("limit_in_bytes", "usage_in_bytes")
)


@pytest.mark.parametrize("backend", ["memory", "shared"])
@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({}, ""),
        (group("hugetlb.2MB", "max", 0), ""),
        (group("hugetlb.2MB", 40 * GIB, GIB), "may take 19968; raise its limit by 1 GiB"),
        (group("hugetlb.2MB.rsvd", 0, 0), "hugepages-2Mi"),
        (V1, "hugepages-2Mi"),
        ({f"sys/kernel/mm/{PAGES}/resv_hugepages": 1}, "have freed their 1, or run sysctl"),
        ({"proc/self/status": "Mems_allowed_list:\t0-1"}, ""),
        ({"proc/self/status": "Mems_allowed_list:\t1"}, f"20480 > /{NODES}/node1/"),
        ({"proc/self/numa_maps": "55d0 bind:0 file=/python"}, "free on NUMA node 0, to which"),
    ],
)
def test_both_know_what_keeps_a_pool_from_its_pages(host, backend, files, words):
    for path, text in files.items():
        host.write(path, text)
    raw = {"backend": backend, "capacity_bytes": 40 * GIB, "use_hugepages": True}
    assert_found(found("huge pages", host, raw), "fail" if words else "ok", words)
    assert_found(found("host memory", host, raw), "ok", "huge pages")
    _, chosen, options = read_options(raw)
    if words:
        with pytest.raises(ConfigError, match=words):
            check_backend(chosen, options, HostSite(rank_count=1))
    else:
        check_backend(chosen, options, HostSite(rank_count=1))


def test_a_preferred_node_with_too_few_pages_is_only_a_warning(host, caplog):
    raw = {"capacity_bytes": 30 * GIB, "use_hugepages": True, "numa_node": 0}
    assert_found(found("huge pages", host, raw), "warn", "10240 of the 15360", "node0")
    _, chosen, options = read_options(raw)
    check_backend(chosen, options, HostSite(rank_count=1))
    assert "10240 of the 15360" in caplog.text
