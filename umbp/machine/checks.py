# SPDX-License-Identifier: Apache-2.0
"""Finds what keeps pools from getting their memory, their huge pages or their NUMA node.

Each check yields only problems, the worst first. The doctor shows them, and ``require`` raises or
logs them for an engine.
"""

import logging
from collections import Counter
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Final

from umbp.errors import ConfigError
from umbp.machine import gpu_checks, huge_pages, numa, numa_policy
from umbp.machine.finding import Finding, Level, fail, warn
from umbp.machine.footprint import Footprint
from umbp.machine.limits import MemoryLimits, advised
from umbp.machine.machine import Machine
from umbp.machine.pci import rdma_card_of
from umbp.options import format_size

logger = logging.getLogger(__name__)

_PENSANDO: Final = 0x1DD8
"""The PCI vendor of AMD's Pollara cards. Their names differ between distributions."""
REGISTERED_BYTES_MAX: Final = 2 << 30
"""What these cards register of normal pages."""


def require(pools: Footprint, machine: Machine) -> None:
    """Raises ``ConfigError`` for the first failure of any check, or else logs all warnings."""
    checks = check_numa, check_huge_pages, check_memory, gpu_checks.check_driver_limit
    findings = [one for check in checks for one in check(pools, machine)]
    for one in findings:
        if one.level is Level.FAIL:
            raise ConfigError(str(one))
    for one in findings:
        logger.warning("%s", one)


def check_memory(pools: Footprint, machine: Machine) -> Iterator[Finding]:
    """Checks the limits of the host and the container, a disk on a tmpfs, and bound workers."""
    memory, root = machine.memory, machine.root
    if memory is None:
        return
    yield from check_room(pools, machine, pools.new_bytes(root))
    yield from check_disk(pools, machine)
    if not pools.is_new or pools.may_run:
        return
    is_huge = pools.gets_huge_pages(root)
    if ceiling := memory.danger_of_ceilings(pools.size_bytes, pools.numa_node, is_huge=is_huge):
        yield warn(*ceiling)
    # vLLM binds no worker on a host that refuses NUMA policies.
    if (danger := _danger_of_binding(pools, machine, memory)) and not machine.why_no_policy():
        yield danger


def check_room(pools: Footprint, machine: Machine, new_bytes: int) -> Iterator[Finding]:
    """Fails if new pools exceed the host's memory, or their ``new_bytes`` what is available.

    Pools in huge pages are checked only against the container's limit.
    """
    memory, root = machine.memory, machine.root
    if not pools.is_new:
        return
    if pools.use_hugepages is not False and not pools.may_run:
        count = huge_pages.whole_pages(new_bytes or pools.size_bytes)
        if problem := huge_pages.shortage_of_memory(count, root):
            yield fail(*problem.split("; ", 1))
    if memory is None or pools.gets_huge_pages(root):
        return
    if pools.size_bytes > memory.total_bytes:
        there = f"this machine has {format_size(memory.total_bytes)} in all"
    elif new_bytes > memory.available_bytes:
        there = f"{format_size(memory.available_bytes)} are available"
    else:
        return
    total = pools.total and f", which makes {pools.total}"
    yield fail(
        f"option {pools.option} is {format_size(pools.option_bytes)}{total}, but "
        f"{there}{memory.outside_gpus}",
        f"set it to at most {format_size(advised_option_bytes(pools, machine, memory))}",
    )


def advised_option_bytes(pools: Footprint, machine: Machine, memory: MemoryLimits) -> int:
    """Returns the largest value that umbp advises for the option that sizes the pools."""
    room, driver = max(0, memory.advised_bytes - pools.buffers_bytes), machine.driver
    return int(driver.capped(room, pools.counted(driver)) / pools.scale)


def check_disk(pools: Footprint, machine: Machine) -> Iterator[Finding]:
    """Warns of a disk on a tmpfs that may not fit. It may never fill, and can go to swap."""
    memory, disk_bytes = machine.memory, pools.disk_growth(machine.root)
    pool_bytes = pools.new_bytes(machine.root)
    if not (disk_bytes and memory and memory.is_tight_after(pool_bytes + disk_bytes)):
        return
    is_over = pool_bytes + disk_bytes > memory.available_bytes
    yield warn(
        f"option disk_path is in host memory (tmpfs or ramfs): pools take "
        f"{format_size(pool_bytes)} and the disk up to {format_size(disk_bytes)} more, "
        f"{format_size(memory.available_bytes)} are available"
        + (", so Linux may kill the engine as the disk fills" if is_over else ""),
        "put it on a drive, or lower the capacities of pool and disk until they take at most "
        f"{format_size(memory.advised_bytes)} together",
    )


def _danger_of_binding(pools: Footprint, machine: Machine, memory: MemoryLimits) -> Finding | None:
    """Names the NUMA node of bound workers that allows the smallest pools, if they exceed it.

    The process that checks is not bound itself, so its own limits do not show the workers'.
    """
    is_huge = pools.gets_huge_pages(machine.root)

    def room_on(node: int) -> int | None:
        if is_huge:
            return huge_pages.free_huge_pages(node, machine.root) * huge_pages.PAGE_BYTES
        return memory.available_on(node)

    nodes_over = [
        (int(room / share), node, share, room)
        for node, share in _node_shares(pools, machine, is_huge=is_huge).items()
        if (room := room_on(node)) is not None and pools.size_bytes * share > room
    ]
    if not nodes_over:
        return None
    most, node, share, room = min(nodes_over)
    there = "of huge pages are free, so the start may fail"
    if not is_huge:
        there, most = "are available, so Linux may kill a worker", advised(most)
    return warn(
        f"--numa-bind puts up to {format_size(int(pools.size_bytes * share))} of the pools on NUMA "
        f"node {node}, where {format_size(room)} {there}",
        f"remove that flag, or give the pools at most {format_size(most)} in all",
    )


def _node_shares(pools: Footprint, machine: Machine, *, is_huge: bool) -> dict[int, Fraction]:
    """Returns the largest fraction of the pools that each NUMA node of bound workers may get.

    Four workers with private pools on the nodes 0, 0, 0 and 1 give 3/4 and 1/4.
    """
    site = pools.site
    nodes = machine.worker_nodes[: site.worker_count]
    # A pool's own preference replaces the binding, and then only the preferred node fills up.
    if pools.numa_node is not None:
        return {node: Fraction(1) for node in nodes if node == pools.numa_node and not is_huge}
    if not pools.in_server:
        takers = site.worker_count
    elif pools.is_mapped and not is_huge:
        takers = site.local_ranks  # The first engine's workers take all pages.
    else:
        takers = 1  # A server takes all pages, and has the binding of the worker that starts it.
    counts: Counter[int] = Counter()
    for begin in range(0, len(nodes), takers):
        counts |= Counter(nodes[begin : begin + takers])
    return {node: Fraction(count, takers) for node, count in counts.items()}


def check_huge_pages(pools: Footprint, machine: Machine) -> Iterator[Finding]:
    """Checks that the pools get huge pages, if they ask for them or an RDMA card needs them."""
    root, node, needed = machine.root, pools.numa_node, pools.huge_page_count
    if not pools.is_new:
        if pools.size_bytes and pools.use_hugepages is not False and not pools.has_huge_pages:
            what = "option use_hugepages has no effect, because the server has normal pages"
            yield warn(what, pools.to_huge_pages)
        return
    card, free = danger_of_small_pages(pools, root), huge_pages.free_huge_pages(node, root)
    if pools.use_hugepages is False:
        if card:
            advice = f"{pools.to_huge_pages}, which takes {needed} huge pages"
            if free < needed:
                advice += f", and {huge_pages.how_to_add_huge_pages(needed - free, node, root)}"
            yield warn(card, advice)
        return
    problem = huge_pages.shortage(needed, root, may_have_them=pools.may_run)
    if pools.needs_node and node is not None and free < needed:
        cure = huge_pages.how_to_add_huge_pages(needed - free, node, root)
        problem = f"{free} of 2 MiB are free on node {node}, the pools take {needed}; {cure}"
    if problem:
        what, advice = problem.split("; ", 1)
        if pools.use_hugepages:
            yield fail(what, advice)
        else:
            what += f", and {card}" * bool(card)
            yield warn(what, f"{advice}; until then, umbp takes normal pages")
    elif node is not None and (far := huge_pages.shortage_on_node(needed, node, root)):
        yield warn(*far.split("; ", 1))


def danger_of_small_pages(pools: Footprint, root: Path) -> str:
    """Returns a warning if the pools need huge pages for an AMD RDMA card, or else "".

    All pools count together, because MORI may register each on every card.
    """
    size_bytes = pools.size_bytes + pools.buffers_bytes
    if size_bytes < REGISTERED_BYTES_MAX or not (card := card_for_huge_pages(pools, root)):
        return ""
    return (
        f"the RDMA card {card} registers only about {format_size(REGISTERED_BYTES_MAX)} of normal "
        f"pages, and this host needs {format_size(size_bytes)}, so MORI may abort the worker"
    )


def card_for_huge_pages(pools: Footprint, root: Path) -> str:
    """Returns the name of an RDMA card of the pools that registers few normal pages, or ""."""
    return rdma_card_of(_PENSANDO, root) if pools.uses_rdma else ""


def check_numa(pools: Footprint, machine: Machine) -> Iterator[Finding]:
    """Checks that new pools go into host memory, and onto the NUMA node that they prefer."""
    node = pools.numa_node
    nodes = machine.memory.nodes if machine.memory else numa.read_nodes(machine.root)
    if node is not None and node not in nodes.ids:
        there = ", ".join(map(str, sorted(nodes.of_host))) or "none"
        advice = "set option numa_node to one of them, or remove it"
        yield fail(f"option numa_node is {node}; nodes here: {there}", advice)
        return
    if pools.is_new and (danger := nodes.danger_of_placement(node, machine.root)):
        yield warn(*danger)
    if node is not None and (refusal := machine.why_no_policy()):
        yield warn(*numa_policy.ignored_option(node, *refusal))
