# SPDX-License-Identifier: Apache-2.0
"""Hosts whose memory is not simply that of their CPUs, as Linux and NVIDIA's driver show them."""

from pathlib import Path

from fake_host import GIB, NO_GPU

from umbp.backends.base import HostSite
from umbp.connector.start.config import ConnectorConfig, check_backend, read_options
from umbp.doctor.host import Probed
from umbp.machine import limits

NODES = "sys/devices/system/node"
DRIVER = "proc/driver/nvidia/gpus"
H200, GH200, GB200, GB10, THOR = 0x2335, 0x2342, 0x2941, 0x2E12, 0x2B00
USED_GIB, CACHED_GIB = 20, 100
"""On each node with CPUs."""

BACKENDS = {
    "memory": {},
    "shared": {},
    "embedded": {},
    "distributed": {"master_address": "127.0.0.1:1", "trust_network": True},
    "standalone": {"auto_start": True},
}


def use(host, monkeypatch):
    """Makes engines and servers of this process read the host."""
    monkeypatch.setattr(limits.memory_limits, "__defaults__", (host.root,))
    for module in ("huge_pages", "amd_driver"):
        monkeypatch.setattr(f"umbp.machine.{module}._ROOT", host.root)
    monkeypatch.setattr("umbp.machine.rocm.is_rocm", bool)
    monkeypatch.setattr("umbp.machine.numa_policy.refusal", host.why_no_numa_policy)
    for module in ("backends.sharing.checks", "backends.sharing.address"):
        monkeypatch.setattr(f"umbp.{module}.default_servers", list)
    return host


def add_nodes(host, cpus, movable=None, normal=None, count=0):
    """Takes GiB by node: of those with CPUs, and of two kinds without. Others have nothing."""
    sizes = cpus | (movable or {}) | (normal or {})
    for node in {*sizes, *range(count)}:
        size, has_cpus = sizes.get(node, 0), node in cpus
        rows = {
            "MemTotal": size,
            "MemFree": size - (USED_GIB + CACHED_GIB) * has_cpus,
            "Inactive(file)": CACHED_GIB * has_cpus,
        }
        lines = (f"Node {node} {name}:  {gib << 20} kB" for name, gib in rows.items())
        host.write(f"{NODES}/node{node}/meminfo", "\n".join(lines))
    for name, some in (("cpu", cpus), ("memory", sizes), ("normal_memory", cpus | (normal or {}))):
        host.write(f"{NODES}/has_{name}", ",".join(map(str, sorted(some))))
    total = sum(sizes.values())
    set_memory(host, total, total - USED_GIB * len(cpus))


def set_memory(host, total_gib, available_gib):
    host.write(
        "proc/meminfo", f"MemTotal: {total_gib << 20} kB\nMemAvailable: {available_gib << 20} kB"
    )


def set_cpuset(host, nodes):
    host.write("proc/self/status", f"Name:\tpython\nMems_allowed_list:\t{nodes}")


def set_container_limit(host, size_gib):
    for name, text in (("max", size_gib * GIB), ("current", 0), ("stat", "")):
        host.write(f"sys/fs/cgroup/memory.{name}", text)


def add_gpu(host, index, device, near=0, node=None, size_gib=0):
    address = f"{index:04x}:01:00.0"
    host.add_gpu(address, near)
    host.write(f"sys/bus/pci/devices/{address}/device", hex(device))
    host.torch = Probed(NO_GPU | {"cuda": "13.0", "devices": index + 1})
    if node is not None:
        status = f"Status:    online\nAddress:   400000000000\nSize:      {size_gib * GIB:x}"
        host.write(f"{DRIVER}/{address}/numa_status", f"Node:      {node}\n{status}")


def gb200(host, more=None):
    """Has 960 GiB of host memory, of which 920 are available."""
    gpus = dict.fromkeys((2, 10, 18, 26), 184)
    add_nodes(host, {0: 480, 1: 480}, gpus | (more or {}), count=34)
    for index, node in enumerate(gpus):
        add_gpu(host, index, GB200, index // 2, node, 184)
    return host


def gh200(host):
    add_nodes(host, {0: 480}, {1: 95}, count=9)
    add_gpu(host, 0, GH200, 0, 1, 95)
    return host


def check(raw, **site):
    """Runs the backend's checks, as an engine does before it loads the model."""
    _, backend, options = read_options(raw)
    check_backend(backend, options, HostSite(**{"rank_count": 1} | site))


def config_of(raw):
    """Returns the configuration of an engine with one rank."""
    return ConnectorConfig(*read_options(raw), 1, 0, "engine", Path("/"))
