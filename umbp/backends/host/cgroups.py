# SPDX-License-Identifier: Apache-2.0
"""Reads what control groups allow this process. ``root`` contains the folders ``proc`` and ``sys``.

Source: cgroup-v2.rst and cgroup-v1/memory.rst in Linux's documentation.
"""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple


class GroupLimit(NamedTuple):
    """A limit on memory, and how much of it the group can still take."""

    total_bytes: int
    available_bytes: int


def group_folders(root: Path, controller: str) -> Iterator[tuple[Path, bool]]:
    """Yields the folder of each control group that may limit this process, and whether it is v2."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        # Parent groups have limits, too. In a container, maybe only the root of the path exists.
        inner = PurePosixPath(path.lstrip("/"))
        for mount in (controller,) if controllers else ("", "unified"):
            for folder in (inner, *inner.parents):
                yield root / "sys/fs/cgroup" / mount / folder, not controllers


def hard_limit(root: Path) -> GroupLimit | None:
    """Returns the memory beyond which Linux kills a process, or None if no group limits it."""
    return _narrowest(root, "memory.max", "memory.limit_in_bytes")


def high_limit(root: Path) -> GroupLimit | None:
    """Returns the memory beyond which Linux throttles a process. Only v2 has such a limit."""
    return _narrowest(root, "memory.high")


def counts_huge_pages(root: Path) -> bool:
    """Returns whether reserved huge pages count against these limits. In v1, they never do."""
    try:
        mounts = (root / "proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    options = (line.rpartition(" ")[2].split(",") for line in mounts if " - cgroup2 " in line)
    return any("memory_hugetlb_accounting" in one for one in options) and all(
        is_v2 for _, is_v2 in group_folders(root, "memory")
    )


def _narrowest(root: Path, v2_name: str, v1_name: str = "") -> GroupLimit | None:
    found: list[GroupLimit] = []
    for folder, is_v2 in group_folders(root, "memory"):
        if is_v2:
            found += _group_limit(folder, v2_name, "memory.current", "")
        elif v1_name:
            found += _group_limit(folder, v1_name, "memory.usage_in_bytes", "total_")
    return GroupLimit(*map(min, zip(*found, strict=True))) if found else None


def _group_limit(
    folder: Path, limit_name: str, used_name: str, stat_prefix: str
) -> Iterator[GroupLimit]:
    try:
        limit = int((folder / limit_name).read_text())
        used = int((folder / used_name).read_text())
        stat = read_counts(folder / "memory.stat")
    except (OSError, ValueError):
        return  # No such file, or "max": no limit.
    # The page cache counts as used, but the kernel frees it when memory is needed.
    cached = sum(stat.get(stat_prefix + name, 0) for name in ("active_file", "inactive_file"))
    yield GroupLimit(limit, max(0, limit - used + cached))


def read_counts(path: Path, skip: int = 0) -> dict[str, int]:
    """Reads a file with ``skip`` words, a name and a number in each line. Returns the numbers."""
    fields = (line.split()[skip:] for line in path.read_text().splitlines())
    return {words[0]: int(words[1]) for words in fields if len(words) > 1 and words[1].isdigit()}
