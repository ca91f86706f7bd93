# SPDX-License-Identifier: Apache-2.0
"""Finds out how much memory this process may use, on the machine or in its container.

Source: ``/proc/meminfo`` and ``mountinfo`` (proc(5)); ``memory.max``, ``memory.current`` and
``memory.stat`` of control groups v2, and ``memory.limit_in_bytes`` and ``memory.usage_in_bytes``
of v1.
"""

import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

import attrs

from umbp.options import format_size

PIECE_BYTES: Final = 16 << 30
"""The GPU driver registers a pool in pieces that begin at multiples of this.

No object and no copy may cross two pieces. One call for 512 GiB fails (vLLM issue 51080).
"""

_TIGHT_PERCENT: Final = 80
_IN_MEMORY: Final = ("tmpfs", "ramfs", "devtmpfs", "rootfs")


@attrs.frozen
class MemoryLimits:
    """Memory that this process may use, and how much of it is available without swapping.

    Attributes:
        host_bytes: All memory of the host, whatever the container's limit is.
    """

    total_bytes: int
    available_bytes: int
    host_bytes: int = attrs.field(
        default=attrs.Factory(lambda self: self.total_bytes, takes_self=True), eq=False
    )

    @property
    def advised_bytes(self) -> int:
        """A size for the pools that passes all checks, even if a little less is free next time."""
        return min(self.available_bytes, self.total_bytes) * 3 // 4

    def is_tight_after(self, taken_bytes: int) -> bool:
        """Returns whether this share of the available memory leaves little for vLLM."""
        return taken_bytes * 100 > self.available_bytes * _TIGHT_PERCENT

    def shortage(self, capacity_bytes: int) -> str:
        """Says why a server's pool does not fit now, or returns "". Advises no other size."""
        if capacity_bytes <= self.available_bytes:
            return ""
        return (
            f"option capacity_bytes is {format_size(capacity_bytes)}, and this machine has "
            f"{format_size(self.total_bytes)}, but only {format_size(self.available_bytes)} are "
            "available now; start again when other processes have freed their memory, such as "
            "engines that still have the last server's pool"
        )


def memory_limits(root: Path = Path("/")) -> MemoryLimits | None:
    """Returns how much memory this process may use, or None if this is unknown.

    Limits of containers count, too. ``root`` is the folder that contains ``proc`` and ``sys``.
    """
    try:
        meminfo = _fields(root / "proc/meminfo")
        total = host = meminfo["MemTotal:"] * 1024
        available = meminfo["MemAvailable:"] * 1024
    except (OSError, KeyError):
        return None
    for limit, used in _group_limits(root):
        total = min(total, limit)
        available = min(available, max(0, limit - used))
    return MemoryLimits(total_bytes=total, available_bytes=available, host_bytes=host)


def is_in_memory(path: Path, root: Path = Path("/")) -> bool:
    """Returns whether an existing path is in memory. ``root`` is the folder that has ``proc``."""
    try:
        device = path.stat().st_dev
        mounts = (root / "proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    # By device, because links and later mounts mislead a comparison of paths.
    number = f"{os.major(device)}:{os.minor(device)}"
    return any(
        line.split(" ")[2] == number and line.partition(" - ")[2].split(" ")[0] in _IN_MEMORY
        for line in filter(None, mounts)
    )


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


def _group_limits(root: Path) -> Iterator[tuple[int, int]]:
    """Yields (limit, used bytes) of each control group that limits the memory of this process."""
    for folder, is_v2 in group_folders(root, "memory"):
        if is_v2:
            yield from _group_limit(folder, "memory.max", "memory.current", "")
        else:
            names = "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"
            yield from _group_limit(folder, *names)


def _group_limit(
    folder: Path, limit_name: str, used_name: str, stat_prefix: str
) -> Iterator[tuple[int, int]]:
    try:
        limit = int((folder / limit_name).read_text())
        used = int((folder / used_name).read_text())
        stat = _fields(folder / "memory.stat")
    except (OSError, ValueError):
        return  # No such file, or "max": no limit.
    # The page cache counts as used, but the kernel frees it when memory is needed.
    cached = sum(stat.get(stat_prefix + name, 0) for name in ("active_file", "inactive_file"))
    yield limit, used - cached


def _fields(path: Path) -> dict[str, int]:
    """Reads a file with a name and a number in each line. Returns the numbers by name."""
    fields = (line.split() for line in path.read_text().splitlines())
    return {words[0]: int(words[1]) for words in fields if len(words) > 1 and words[1].isdigit()}
