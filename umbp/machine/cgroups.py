# SPDX-License-Identifier: Apache-2.0
"""Reads the memory limits that control groups put on this process.

Each argument ``root`` is the folder that contains ``proc`` and ``sys``.

Source: cgroup-v2.rst and cgroup-v1/memory.rst in Linux's documentation.
"""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple


class GroupLimit(NamedTuple):
    """A control group's memory limit, and how many more bytes the group can take."""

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
    """Returns the memory limit beyond which Linux kills this process, or None if it has none."""
    return _narrowest(root, "memory.max", "memory.limit_in_bytes")


def high_limit(root: Path) -> GroupLimit | None:
    """Returns ``memory.high``, beyond which Linux throttles this process, or None if unset."""
    return _narrowest(root, "memory.high")


def counts_huge_pages(root: Path) -> bool:
    """Returns whether reserved huge pages count against memory limits. In cgroup v1, none do."""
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
    """Reads a file with a name and a number in each line, and returns the numbers by name.

    ``skip`` is how many words come before the name: 2 for "Node 0 MemFree: 512 kB".
    """
    fields = (line.split()[skip:] for line in path.read_text().splitlines())
    return {words[0]: int(words[1]) for words in fields if len(words) > 1 and words[1].isdigit()}
