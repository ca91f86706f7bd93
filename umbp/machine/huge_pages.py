# SPDX-License-Identifier: Apache-2.0
"""Counts the huge pages that the kernel has set aside. They are no part of its available memory."""

import contextlib
import logging
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from umbp.errors import ConfigError
from umbp.machine import cgroups, numa
from umbp.machine.limits import memory_limits
from umbp.options import format_size, option
from umbp.utils.shell import shell_word

logger = logging.getLogger(__name__)

PAGE_BYTES: Final = 2 << 20
"""The size of the huge pages that umbp and MORI ask for, whatever the kernel's default is."""

_ROOT: Final = Path("/")


def huge_pages_option(further: str = "") -> Any:
    """Declares ``use_hugepages`` for umbp's own pools. ``further`` is appended to the help text."""
    return option(
        False,
        help="Put the pool into reserved huge pages of 2 MiB. If too few are free, true stops the "
        f"start, and null takes normal pages, with a warning.{further}",
    )


def whole_pages(size_bytes: int) -> int:
    """Returns how many huge pages of 2 MiB a pool of this size gets: rounded down, at least one."""
    return max(size_bytes // PAGE_BYTES, 1)


def shortage(needed: int, root: Path | None = None, *, may_have_them: bool = False) -> str:
    """Returns why this process cannot get ``needed`` huge pages, and the cure, or "" if it can.

    With ``may_have_them``, pages in use count as free, because the pool itself may have them.
    """
    root = root or _ROOT
    begin = _request(needed)
    reserved = all_huge_pages(None, root)
    free = reserved if may_have_them else max(free_huge_pages(None, root), 0)
    if free < needed:
        cure = how_to_add_huge_pages(needed - free, None, root)
        if needed <= reserved:
            cure = f"wait until other processes have freed their {reserved - free}, or {cure}"
        return f"{begin} {free} are {'reserved' if may_have_them else 'free'}; {cure}"
    if not may_have_them and (nodes := _usable_nodes(root)):
        free = sum(free_huge_pages(node, root) for node in nodes)
        if free < needed:
            where = f"NUMA node {', '.join(map(str, nodes))}, to which this process is bound"
            cure = how_to_add_huge_pages(needed - free, nodes[0], root)
            return f"{begin} {free} are free on {where}; {cure}"
    left = (limit - (0 if may_have_them else used) for limit, used in _group_limits(root))
    if (room := max(min(left, default=needed), 0)) < needed:
        more = format_size((needed - room) * PAGE_BYTES, round_up=True)
        return (
            f"{begin} the container may take {room}; raise its limit by {more}: hugepages-2Mi in "
            "Kubernetes, or hugetlb.2MB.max of its control group"
        )
    # A server that runs already may be in another container.
    return "" if may_have_them else shortage_of_memory(needed, root)


def rooms(node: int | None, root: Path) -> tuple[int, list[int]]:
    """Returns how many pages this process can get of the host, and what its cgroups allow."""
    free = [free_huge_pages(None, root), free_huge_pages(node, root)]
    if nodes := _usable_nodes(root):
        free.append(sum(free_huge_pages(one, root) for one in nodes))
    return max(min(free), 0), [max(limit - used, 0) for limit, used in _group_limits(root)]


def memory_limits_that_count(root: Path) -> list[cgroups.GroupLimit]:
    """Returns the hard and the soft limit of the container, if huge pages count against them."""
    found = (cgroups.hard_limit(root), cgroups.high_limit(root))
    return list(filter(None, found)) if cgroups.counts_huge_pages(root) else []


def memory_limit(root: Path | None = None) -> cgroups.GroupLimit | None:
    """Returns the container's memory limit if huge pages count against it, else None."""
    root = root or _ROOT
    return cgroups.hard_limit(root) if cgroups.counts_huge_pages(root) else None


def shortage_of_memory(
    needed: int, root: Path | None = None, *, may_have_them: bool = False
) -> str:
    """Returns why ``needed`` huge pages exceed the container's memory limit, and the cure, or "".

    Normal pages would not fit there either. With ``may_have_them``, memory in use counts as free.
    """
    if (limit := memory_limit(root)) is None:
        return ""
    room = limit.total_bytes if may_have_them else limit.available_bytes
    if needed * PAGE_BYTES <= room:
        return ""
    return (
        f"{_request(needed)} this host counts them against the container's memory limit "
        f"(memory_hugetlb_accounting), which leaves {format_size(room)}; raise that limit by at "
        f"least {format_size(needed * PAGE_BYTES - room, round_up=True)}: memory in Kubernetes, "
        "MemoryMax in systemd, or memory.max of its control group"
    )


def shortage_on_node(needed: int, node: int, root: Path | None = None) -> str:
    """Returns a warning if a pool's preferred NUMA node lacks ``needed`` free huge pages, or ""."""
    if (free := free_huge_pages(node, root or _ROOT)) >= needed:
        return ""
    return (
        f"option numa_node is {node}, which has {free} of the {needed} huge pages, so the rest "
        f"comes from other nodes; {how_to_add_huge_pages(needed - free, node, root or _ROOT)}"
    )


def refuse_or_warn(problem: str, *, is_required: bool) -> None:
    """Raises ``problem`` as a ``ConfigError`` if huge pages are required, and else logs it.

    An empty ``problem`` does nothing.
    """
    if problem and is_required:
        raise ConfigError(problem)
    if problem:
        logger.warning("%s; until then, umbp takes normal pages", problem)


def all_huge_pages(numa_node: int | None, root: Path) -> int:
    """Counts the free and used huge pages of one NUMA node, or of all. ``root`` has ``sys``."""
    return _of_host("nr", numa_node, root)


def free_huge_pages(numa_node: int | None, root: Path) -> int:
    """Counts the huge pages that a new pool can get, on one NUMA node or on all."""
    # The kernel calls a page free until the process that has reserved it touches it.
    return _of_host("free", numa_node, root) - _count("resv", numa_node, root)


def huge_pages_of(sizes: Iterable[int]) -> int:
    """Returns how many huge pages buffers of these sizes take."""
    return sum(-(-size // PAGE_BYTES) for size in sizes)


def how_to_add_huge_pages(count: int, numa_node: int | None, root: Path) -> str:
    """Returns advice with the command that reserves ``count`` more huge pages.

    If that would leave too little normal memory, it advises a lower capacity instead.
    """
    limits, size_bytes = memory_limits(root), count * PAGE_BYTES
    if limits is not None and limits.is_tight_after(size_bytes):
        return (
            f"lower the capacity, because the missing huge pages would take "
            f"{format_size(size_bytes)}, and {format_size(limits.available_bytes)} are available"
        )
    total = _count("nr", numa_node, root) + count
    if numa_node is None and (nodes := numa.read_nodes(root)).of_gpus:
        # Linux would spread the pages over the GPUs, too.
        return (
            f"run echo {total:d} | numactl --membind={shell_word(numa.listed(nodes.of_host))} "
            f"tee {shell_word('/' / _file('nr', None))}_mempolicy soon after boot"
        )
    # The sysctl counts pages of the default size, which may be 1 GiB, on all nodes together.
    if numa_node is None and _has_default_size(root):
        return f"run sysctl vm.nr_hugepages={total:d} soon after boot"
    return f"run echo {total:d} > {shell_word('/' / _file('nr', numa_node))} soon after boot"


def _request(needed: int) -> str:
    return f"option use_hugepages asks for {needed} huge pages of 2 MiB, but"


def _usable_nodes(root: Path) -> list[int]:
    """Returns the nodes that a cpuset and ``numactl --membind`` allow, or [] if they allow all."""
    nodes = numa.read_nodes(root)
    return [] if nodes.allowed == nodes.of_host else sorted(nodes.allowed)


def _group_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yields (limit, used) in huge pages, for each hugetlb limit of this process's cgroups."""
    for folder, is_v2 in cgroups.group_folders(root, "hugetlb"):
        names = ("max", "current") if is_v2 else ("limit_in_bytes", "usage_in_bytes")
        for stem in ("hugetlb.2MB", "hugetlb.2MB.rsvd"):
            with contextlib.suppress(OSError, ValueError):  # No such file, or "max".
                limit, used = (int((folder / f"{stem}.{name}").read_text()) for name in names)
                yield limit // PAGE_BYTES, used // PAGE_BYTES


def _has_default_size(root: Path) -> bool:
    try:
        found = re.search(r"Hugepagesize: *(\d+) kB", (root / "proc/meminfo").read_text())
    except OSError:
        return False
    return found is None or int(found[1]) << 10 == PAGE_BYTES


def _file(kind: str, numa_node: int | None) -> Path:
    base = "kernel/mm" if numa_node is None else f"devices/system/node/node{numa_node}"
    return Path("sys", base, f"hugepages/hugepages-{PAGE_BYTES >> 10}kB/{kind}_hugepages")


def _of_host(kind: str, numa_node: int | None, root: Path) -> int:
    """Counts huge pages of one kind on a NUMA node, or on all nodes but those of GPUs."""
    of_gpus = numa.read_nodes(root).of_gpus if numa_node is None else ()
    return _count(kind, numa_node, root) - sum(_count(kind, node, root) for node in of_gpus)


def _count(kind: str, numa_node: int | None, root: Path) -> int:
    try:
        return int((root / _file(kind, numa_node)).read_text())
    except (OSError, ValueError):
        return 0
