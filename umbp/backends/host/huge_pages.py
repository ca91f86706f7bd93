# SPDX-License-Identifier: Apache-2.0
"""Counts the huge pages that the kernel has set aside. They are no part of its available memory."""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from umbp.backends.host.limits import memory_limits
from umbp.options import format_size
from umbp.shell import shell_word

_PAGE_BYTES: Final = 2 << 20
"""The size that MORI asks for, whatever the kernel's default is."""


def all_huge_pages(numa_node: int | None, root: Path) -> int:
    """Counts the pages of one NUMA node, or of all. ``root`` contains the folder ``sys``."""
    return _count("nr", numa_node, root)


def free_huge_pages(numa_node: int | None, root: Path) -> int:
    """Counts those that a new pool can get."""
    # The kernel calls a page free until the process that has reserved it touches it.
    return _count("free", numa_node, root) - _count("resv", numa_node, root)


def huge_pages_of(sizes: Iterable[int]) -> int:
    """Returns how many huge pages buffers of these sizes take."""
    return sum(-(-size // _PAGE_BYTES) for size in sizes)


def how_to_add_huge_pages(count: int, numa_node: int | None, root: Path) -> str:
    """Returns advice that leaves other programs their huge pages, and enough normal memory."""
    limits, size_bytes = memory_limits(root), count * _PAGE_BYTES
    if limits is not None and limits.is_tight_after(size_bytes):
        return (
            f"lower the capacity, because the missing huge pages would take "
            f"{format_size(size_bytes)}, and {format_size(limits.available_bytes)} are available"
        )
    total = all_huge_pages(numa_node, root) + count
    # The sysctl counts pages of the default size, which may be 1 GiB, on all nodes together.
    if numa_node is None and _has_default_size(root):
        return f"run sysctl vm.nr_hugepages={total:d} soon after boot"
    return f"run echo {total:d} > {shell_word('/' / _file('nr', numa_node))} soon after boot"


def _has_default_size(root: Path) -> bool:
    try:
        found = re.search(r"Hugepagesize: *(\d+) kB", (root / "proc/meminfo").read_text())
    except OSError:
        return False
    return found is None or int(found[1]) << 10 == _PAGE_BYTES


def _file(kind: str, numa_node: int | None) -> Path:
    base = "kernel/mm" if numa_node is None else f"devices/system/node/node{numa_node}"
    return Path("sys", base, f"hugepages/hugepages-{_PAGE_BYTES >> 10}kB/{kind}_hugepages")


def _count(kind: str, numa_node: int | None, root: Path) -> int:
    try:
        return int((root / _file(kind, numa_node)).read_text())
    except (OSError, ValueError):
        return 0
