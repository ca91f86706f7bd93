# SPDX-License-Identifier: Apache-2.0
"""Counts the huge pages that the kernel has set aside. They are no part of its available memory."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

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


def _count(kind: str, numa_node: int | None, root: Path) -> int:
    base = "kernel/mm" if numa_node is None else f"devices/system/node/node{numa_node}"
    folder = root / "sys" / base / f"hugepages/hugepages-{_PAGE_BYTES >> 10}kB"
    try:
        return int((folder / f"{kind}_hugepages").read_text())
    except (OSError, ValueError):
        return 0
