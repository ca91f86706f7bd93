# SPDX-License-Identifier: Apache-2.0
"""The memory of GPUs is no host memory, but other nodes without CPUs are."""

import re
import shutil

import pytest
from doctor_findings import assert_found, found
from fake_host import GIB, healthy_host
from numa_hosts import (
    DRIVER,
    GH200,
    H200,
    NODES,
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

from umbp.cli.main import main
from umbp.errors import ConfigError
from umbp.machine import huge_pages, pci
from umbp.machine.limits import MemoryLimits, memory_limits
from umbp.utils.values import parse_size

SHARED = {"backend": "shared"}
PAGES = "hugepages/hugepages-2048kB"


@pytest.fixture
def host(tmp_path, monkeypatch):
    monkeypatch.setattr("umbp.backends.mori.options.MoriBackend.check_available", lambda: None)
    return use(healthy_host(tmp_path), monkeypatch)


def gib(host):
    limits = memory_limits(host.root)
    return limits.total_bytes / GIB, limits.available_bytes / GIB


def advised(text):
    return parse_size(re.search(r"at most ([\d.]+ \w+)", str(text))[1])


def hide_driver(host):
    shutil.rmtree(host.root / DRIVER)


def hide_bus(host):
    shutil.rmtree(host.root / "sys/bus")


def show_one_gpu(host):
    hide_bus(host)
    for folder in sorted((host.root / DRIVER).iterdir())[1:]:
        shutil.rmtree(folder)


def use_mig(host):
    hide_bus(host)
    for path in host.root.glob(f"{DRIVER}/*/numa_status"):
        path.unlink()
        path.mkdir()  # The driver fails each read.


@pytest.mark.parametrize("change", [id, hide_driver, hide_bus, show_one_gpu, use_mig])
def test_only_the_cpus_memory_counts_whatever_a_container_hides(host, change):
    change(gb200(host))
    assert gib(host) == (960, 920)
    assert memory_limits(host.root).nodes.of_gpus == {2, 10, 18, 26}


def test_without_sysfs_the_driver_says_what_the_gpus_have(host):
    shutil.rmtree(gb200(host).root / "sys")
    assert gib(host) == (960, 960)
    set_memory(host, 1696, 800)
    assert gib(host) == (960, 800)


def test_the_limit_of_a_container_still_counts(host):
    set_container_limit(gb200(host), 1200)
    assert gib(host) == (960, 920)
    set_container_limit(host, 300)
    assert gib(host) == (300, 300)


def test_the_gpus_are_not_subtracted_from_a_container_s_own_meminfo(host):
    set_memory(gb200(host), 800, 700)
    assert gib(host) == (800, 700)


@pytest.mark.parametrize("kind", ["movable", "normal"])
def test_cxl_and_the_hbm_of_a_cpu_are_host_memory(host, pool, caplog, kind):
    add_nodes(host, {0: 256, 1: 256}, **{kind: {2: 512, 3: 512}})
    for index in range(2):
        add_gpu(host, index, H200, near=index)
    assert gib(host) == (1536, 1496)
    check(pool(1100))
    check({"capacity_bytes": GIB, "numa_node": 2})
    assert not caplog.text
    assert_found(found("host memory", host, pool(1100)), "ok")
    assert_found(found("NUMA", host, SHARED), "ok", "--interleave=all")


def test_a_node_that_no_gpu_has_is_host_memory_on_grace_too(host):
    assert gib(gb200(host, more={34: 500})) == (1460, 1420)


@pytest.mark.parametrize(("build", "too_much", "room"), [(gb200, 1100, 920), (gh200, 470, 460)])
def test_each_backend_refuses_a_pool_that_needs_the_gpus(host, pool, caplog, build, too_much, room):
    build(host)
    with pytest.raises(ConfigError) as error:
        check(pool(too_much))
    assert advised(error.value) == room * GIB * 3 // 4
    assert_found(found("host memory", host, pool(too_much)), "fail", "outside the GPUs")
    check(pool(room // 2))
    assert not caplog.text
    assert_found(found("host memory", host, pool(room // 2)), "ok")


def test_the_pools_of_all_ranks_and_engines_add_up(host):
    gb200(host)
    check({"capacity_bytes": 220 * GIB}, rank_count=2, engine_count=2)
    with pytest.raises(ConfigError, match="has 960 GiB in all outside the GPUs"):
        check({"capacity_bytes": 250 * GIB}, rank_count=2, engine_count=2)


def serve(host, command, size, *flags):
    address = f"--address=unix://{host.root}/run/a.grpc.sock"
    return main(["serve", command, address, f"--capacity-bytes={size}", *flags])


@pytest.mark.parametrize("flags", [(), ("--use-hugepages",)])
@pytest.mark.parametrize("command", ["shared", "standalone"])
def test_a_server_refuses_it_too(host, capsys, command, flags):
    assert serve(gb200(host), command, "1100GiB", *flags) == 2
    assert "960 GiB in all outside the GPUs" in capsys.readouterr().err


@pytest.mark.parametrize(("node", "words"), [(10, "the memory of a GPU"), (3, "has no memory")])
def test_numa_node_without_host_memory_gets_a_warning(host, caplog, node, words):
    gb200(host)
    check({"numa_node": 1})
    assert not caplog.text
    check({"numa_node": node})
    assert words in caplog.text
    assert_found(found("NUMA", host, {"numa_node": node}), "warn", words, "host memory: 0,1")
    assert_found(found("NUMA", host, {"numa_node": 34}), "fail", "nodes here: 0, 1;")


def test_the_doctor_interleaves_only_over_host_memory(host):
    assert_found(found("NUMA", gb200(host), SHARED), "ok", "--interleave=0,1 ", "2,10,18,26")


def test_one_cpu_needs_no_advice_with_or_without_the_node_of_its_gpu(host):
    add_nodes(host, {0: 480}, count=9)
    add_gpu(host, 0, GH200)
    assert_found(found("NUMA", host), "ok", "one node")
    assert_found(found("NUMA", gh200(host)), "ok", "one node")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "warns"),
    [
        ("interleave:0-2,10,18,26", True),
        ("prefer:2", True),
        ("bind:10", True),
        ("interleave:0-1", False),
        ("bind:0-2,10,18,26", False),
        ("default", False),
    ],
)
def test_numactl_that_names_gpus_gets_a_warning(host, pool, caplog, policy, warns):
    gb200(host).write("proc/self/numa_maps", f"aaaa0000 {policy} file=/python mapped=2 N0=2")
    check(pool(8))
    assert ("--interleave=0,1" in caplog.text) == warns
    assert (found("NUMA", host, pool(8))[0] == "warn") == warns


@pytest.mark.parametrize("command", ["shared", "standalone"])
def test_so_does_a_server_under_it(host, capsys, monkeypatch, command):
    gb200(host).write("proc/self/numa_maps", "aaaa0000 interleave:0-2,10,18,26 file=/python")
    monkeypatch.setattr("umbp.serve.servers._status_of", lambda *_, **__: 0)
    assert serve(host, command, "256GiB") == 0
    assert "warning: numactl puts the pool on NUMA node 2,10,18,26" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("build", "allowed"), [(gb200, "0,2,10"), (lambda host: add_nodes(host, {0: 480, 1: 480}), "0")]
)
def test_a_pool_beyond_a_cpuset_gets_a_warning(host, pool, caplog, build, allowed):
    build(host)
    set_cpuset(host, "0-2,10")
    check(pool(600))
    set_cpuset(host, allowed)
    check(pool(400))
    assert not caplog.text
    check(pool(600))
    assert "allows only NUMA node 0, where 460 GiB are available" in caplog.text
    assert advised(caplog.text) == 345 * GIB
    assert_found(found("host memory", host, pool(600)), "warn", "cpuset")


def test_huge_pages_on_gpus_neither_count_nor_are_advised(host):
    gb200(host)
    places = {f"{NODES}/node{node}": 100 for node in (0, 1, 2, 10, 18, 26)} | {"sys/kernel/mm": 600}
    for place, count in places.items():
        for kind in ("nr", "free"):
            host.write(f"{place}/{PAGES}/{kind}_hugepages", count)
    assert huge_pages.shortage(200) == ""
    assert huge_pages.shortage(500).endswith(
        "but 200 are free; run echo 900 | numactl --membind=0,1 tee "
        f"/sys/kernel/mm/{PAGES}/nr_hugepages_mempolicy soon after boot"
    )


def test_the_start_on_an_ordinary_host_reads_no_bus(host, pool, caplog, monkeypatch):
    add_nodes(host, {0: 480, 1: 480})
    add_gpu(host, 0, H200)
    monkeypatch.delattr(pci, "_number")
    assert memory_limits(host.root) == MemoryLimits(960 * GIB, 920 * GIB)
    check(pool(600))
    assert not caplog.text
