# SPDX-License-Identifier: Apache-2.0
"""Checks of host memory: its size, its limits and its NUMA nodes."""

import re
from typing import Final

import attrs

from umbp.doctor import integrated_gpu
from umbp.doctor.host import Host
from umbp.doctor.plan import EnginePlan
from umbp.doctor.pools import chosen_size, machine_of, pools_of
from umbp.doctor.software import gpu_nodes
from umbp.machine import checks, gpu_checks
from umbp.machine.finding import Finding, fail, ok, skip, warn
from umbp.machine.footprint import Footprint
from umbp.machine.huge_pages import (
    free_huge_pages,
    how_to_add_huge_pages,
    huge_pages_of,
    memory_limit,
)
from umbp.machine.limits import MemoryLimits
from umbp.machine.machine import Machine
from umbp.machine.numa import listed, read_nodes
from umbp.options import format_size

_SHARED_MEMORY_BYTES_MIN: Final = 1 << 30
"""vLLM's message queues and NCCL take about 100 MiB each. Containers have 64 MiB by default."""

_CAP_IPC_LOCK: Final = 14
"""Number of the capability to lock memory without a limit. Source: capabilities(7)."""


def host_memory(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the pools fit into the available memory, and so does a disk on a tmpfs."""
    pools, machine = pools_of(host, plan), machine_of(host, plan)
    found = next(checks.check_memory(pools, machine), None) or _describe(pools, machine)
    if size := chosen_size(host, plan):
        what = (
            f"without a size, the pool takes twice the KV cache, up to "
            f"{format_size(size.size_bytes)}, which is {size.reason}; {found.what}"
        )
        found = attrs.evolve(found, what=what)
    return integrated_gpu.beside_gpu(host, plan, found)


def _describe(pools: Footprint, machine: Machine) -> Finding:
    """Says what the pools take, and warns if that leaves little."""
    memory, total = machine.memory, pools.total and f"; the pools are {pools.total}"
    if not pools.size_bytes:
        return skip("the engine creates no pool of a known size")
    tables = int(pools.size_bytes * pools.table_share)
    if not pools.is_new:
        return _beside_server(pools, memory, tables)
    if pools.gets_huge_pages(machine.root):
        what = (
            "the pool takes huge pages" if pools.in_server else f"the pools take huge pages{total}"
        )
        return _in_huge_pages(pools, machine, what)
    if memory is None:
        return skip(f"the system does not say how much there is{total}")
    sizes = {
        " and buffers {}": pools.buffers_bytes,
        " and page tables up to {}": tables,
        " and a disk in memory up to {} more": pools.disk_growth(machine.root),
    }
    beside = "".join(text.format(format_size(size)) for text, size in sizes.items() if size)
    what = (
        f"pools take {format_size(pools.size_bytes)}{beside}, "
        f"{format_size(memory.available_bytes)} are available{memory.outside_gpus}{total}"
    )
    needed = pools.size_bytes + pools.buffers_bytes + tables
    if not memory.is_tight_after(needed):
        return ok(what)
    most = checks.advised_option_bytes(pools, machine, memory)
    advice = f"set option {pools.option} to at most {format_size(most)}"
    if pools.may_run:
        what += "; a server runs already, and an engine of its model takes no more memory"
        return warn(what, f"for another model, {advice}")
    if needed > memory.available_bytes:
        return fail(what, advice)
    return warn(what, f"{advice}, to leave more for vLLM and the page cache")


def _in_huge_pages(pools: Footprint, machine: Machine, what: str) -> Finding:
    limit = None if pools.may_run else memory_limit(machine.root)
    if limit and MemoryLimits(*limit).is_tight_after(pools.size_bytes):
        return warn(
            f"{what}; this host counts their {format_size(pools.size_bytes)} against the "
            f"container's memory limit, which leaves {format_size(limit.available_bytes)}",
            "raise that limit, to leave more for vLLM and the page cache",
        )
    return ok(what)


def _beside_server(pools: Footprint, memory: MemoryLimits | None, table_bytes: int) -> Finding:
    what = f"the engine takes no pool: its server has {format_size(pools.size_bytes)}"
    if table_bytes:
        what += f"; page tables take up to {format_size(table_bytes)}"
    if memory is not None and memory.is_tight_after(table_bytes):
        available = format_size(memory.available_bytes)
        return warn(f"{what}, {available} are available", "give the engine more memory")
    return ok(what)


def huge_pages(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the pools get huge pages, if they ask for them or the hardware needs them."""
    pools, machine = pools_of(host, plan), machine_of(host, plan)
    if problem := next(checks.check_huge_pages(pools, machine), None):
        return problem
    node = pools.numa_node
    free = free_huge_pages(node, host.root)
    if pauses := next(gpu_checks.check_pauses(pools, machine), None):
        if (count := huge_pages_of([pools.size_bytes])) <= free:
            return warn(pauses.what, pools.to_huge_pages)
        reserve = how_to_add_huge_pages(count - free, node, host.root)
        return warn(pauses.what, f"{pools.to_huge_pages}; for its {count} pages, {reserve}")
    if pools.has_huge_pages:
        return ok(f"the server has {format_size(pools.size_bytes)} of huge pages")
    if pools.use_hugepages is False:
        return skip("option use_hugepages is not set")
    if not pools.is_new:
        return skip("the server decides")
    where = "" if node is None else f" on node {node}"
    return ok(f"{free} of 2 MiB are free{where}, the pools take {pools.huge_page_count}")


def locked_memory(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the memlock limit lets RDMA lock the whole pool. GPU drivers ignore the limit."""
    limit = _locked_bytes_max(host)
    shown = "unlimited" if limit is None else format_size(limit)
    if not (pools := pools_of(host, plan)).uses_rdma:
        return skip(f"{shown}; matters only for RDMA")
    needed = pools.engine_bytes // plan.rank_count + pools.buffer_bytes
    if limit is not None and limit < needed:
        return fail(
            f"{shown}, and RDMA pins {format_size(needed)} on each rank",
            "use ulimit -l unlimited, docker run --ulimit memlock=-1, or LimitMEMLOCK=infinity in "
            "the systemd unit",
        )
    return ok(shown)


def _locked_bytes_max(host: Host) -> int | None:
    status, limits = host.read("proc/self/status") or "", host.read("proc/self/limits") or ""
    capabilities = re.search(r"^CapEff:\s*(\w+)", status, re.MULTILINE)
    if capabilities and int(capabilities[1], 16) >> _CAP_IPC_LOCK & 1:
        return None
    soft = re.search(r"^Max locked memory +(\d+)", limits, re.MULTILINE)
    return int(soft[1]) if soft else None


def shared_memory(host: Host, plan: EnginePlan) -> Finding:
    """Checks that /dev/shm is large enough for the messages between workers."""
    free = host.free_bytes("dev/shm")
    if free is None:
        return warn("does not exist", "mount a tmpfs there")
    what = f"{format_size(free)} free"
    if plan.local_ranks > 1 and free < _SHARED_MEMORY_BYTES_MIN:
        return warn(
            f"{what}, which {plan.local_ranks} workers share",
            "start the container with --shm-size 8g or --ipc=host",
        )
    return ok(what)


def numa(host: Host, plan: EnginePlan) -> Finding:
    """Checks that the pools are in host memory, and on the NUMA node nearest to the GPUs."""
    pools = pools_of(host, plan)
    if problem := next(checks.check_numa(pools, machine_of(host, plan)), None):
        return problem
    nodes, wanted, refusal = read_nodes(host.root), pools.numa_node, host.why_no_numa_policy()
    first = f"; for that, {refusal[1]}" if refusal else ""
    others = f", and node {listed(nodes.of_gpus)} is the memory of GPUs" * bool(nodes.of_gpus)
    if len(nodes.of_host) <= 1:
        return ok(f"one node{others}")
    gpus = sorted({node for node in gpu_nodes(host) if node in nodes.of_host})
    if not gpus:
        return skip(f"{len(nodes.of_host)} nodes, and no GPU says which is nearest")
    near = f"GPUs are on node {', '.join(map(str, gpus))}{others}"
    if wanted is not None and wanted not in gpus:
        advice = f"set option numa_node to {gpus[0]}, so that copies do not cross sockets"
        return warn(f"{near}, the pools on node {wanted}", advice)
    if pools.is_mapped:
        # Linux does not tell how a running server was started.
        where = (
            f"--preferred={gpus[0]}" if len(gpus) == 1 else f"--interleave={nodes.for_interleaving}"
        )
        return ok(f"{near}; numactl {where} umbp serve shared puts the pool there" + first)
    if wanted is None and len(gpus) == 1 and pools.size_bytes and not pools.in_server:
        advice = f"set option numa_node to {gpus[0]}, or start vLLM under numactl{first}"
        return warn(f"{near}, the pools on the node that first writes to them", advice)
    return ok(near)
