# SPDX-License-Identifier: Apache-2.0
"""Finds out how much memory this process may use, on the machine or in its container.

The engine, the servers, ``umbp doctor`` and ``umbp size`` all ask ``memory_limits``. It leaves out
the memory of GPUs, which Linux counts on some hosts.

Source: ``/proc/meminfo`` and ``mountinfo`` (proc(5)); ``memory.max``, ``memory.current`` and
``memory.stat`` of control groups v2, and ``memory.limit_in_bytes`` and ``memory.usage_in_bytes``
of v1.
"""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import Final

import attrs

from umbp.backends.host import numa, pci
from umbp.options import format_size

PIECE_BYTES: Final = 16 << 30
"""The GPU driver registers a pool in pieces that begin at multiples of this.

No object and no copy may cross two pieces. One call for 512 GiB fails (vLLM issue 51080).
"""

NO_ROOM: Final = (
    "the GPU and the CPU of this host have one memory, so a pool in host memory adds no room for "
    "KV, and only a disk does"
)

_TIGHT_PERCENT: Final = 80
_INTEGRATED_PARTS: Final = 16
"""Beside an integrated GPU, umbp advises at most one of so many parts of the memory."""
_FREEABLE: Final = ("MemFree:", "Active(file):", "Inactive(file):", "SReclaimable:")
_IN_MEMORY: Final = ("tmpfs", "ramfs", "devtmpfs", "rootfs")


@attrs.frozen
class MemoryLimits:
    """Memory that this process may use, and how much of it is available without swapping.

    Attributes:
        host_bytes: All memory of the host, whatever the container's limit is.
        host_available_bytes: What is available of that.
        cpuset_bytes: What is available on the NUMA nodes of a cpuset. None: it allows all.
        root: The folder that has ``proc`` and ``sys``, for facts that few callers need.
    """

    total_bytes: int
    available_bytes: int
    host_bytes: int = attrs.field(
        default=attrs.Factory(lambda self: self.total_bytes, takes_self=True), eq=False
    )
    host_available_bytes: int = attrs.field(
        default=attrs.Factory(lambda self: self.available_bytes, takes_self=True), eq=False
    )
    cpuset_bytes: int | None = attrs.field(default=None, eq=False)
    nodes: numa.Nodes = attrs.field(factory=numa.Nodes, eq=False)
    root: Path | None = attrs.field(default=None, eq=False)

    @property
    def has_integrated_gpu(self) -> bool:
        """Reads the whole PCI bus, so an engine asks this only when it has advice to give."""
        return self.root is not None and pci.has_integrated_gpu(self.root)

    @property
    def outside_gpus(self) -> str:
        """Follows a figure in a message, if ``free`` shows a larger one."""
        return " outside the GPUs" if self.nodes.of_gpus else ""

    @property
    def advised_bytes(self) -> int:
        """A size for the pools that passes all checks, even if a little less is free next time."""
        room = min(self.available_bytes, self.total_bytes)
        most = (room if self.cpuset_bytes is None else min(room, self.cpuset_bytes)) * 3 // 4
        return min(most, self.host_bytes // _INTEGRATED_PARTS) if self.has_integrated_gpu else most

    def after_gpu_takes(self, size_bytes: int) -> "MemoryLimits":
        """Returns what an integrated GPU leaves. A container's limit may not count its memory."""
        left = max(self.host_available_bytes - size_bytes, 0)
        return attrs.evolve(
            self, host_available_bytes=left, available_bytes=min(self.available_bytes, left)
        )

    def dangers_of_place(self, new_bytes: int, node: int | None = None) -> list[tuple[str, str]]:
        """Returns (problem, advice) for each reason why a pool may not get the memory it expects.

        ``new_bytes`` is the normal memory that it has yet to take, and ``node`` is ``numa_node``.
        """
        of_nodes = self.root and self.nodes.danger_of_place(node, self.root)
        return [one for one in (of_nodes, self.danger_of_cpuset(new_bytes)) if one]

    def danger_of_cpuset(self, new_bytes: int) -> tuple[str, str] | None:
        if self.cpuset_bytes is None or new_bytes <= self.cpuset_bytes:
            return None
        return (
            f"the pools take {format_size(new_bytes)}, but the cpuset of this process allows only "
            f"NUMA node {numa.listed(self.nodes.usable)}, where {format_size(self.cpuset_bytes)} "
            "are available",
            f"allow more nodes, or give the pools at most {format_size(self.advised_bytes)} in all",
        )

    def is_tight_after(self, taken_bytes: int) -> bool:
        """Returns whether this share of the available memory leaves little for vLLM."""
        return taken_bytes * 100 > self.available_bytes * _TIGHT_PERCENT

    def shortage(self, capacity_bytes: int) -> str:
        """Says why a server's pool does not fit now, or returns "". Advises no other size."""
        if capacity_bytes <= self.available_bytes:
            return ""
        return (
            f"option capacity_bytes is {format_size(capacity_bytes)}, and this machine has "
            f"{format_size(self.total_bytes)}{self.outside_gpus}, but only "
            f"{format_size(self.available_bytes)} are available now; start again when other "
            "processes have freed their memory, such as engines that still have the last server's "
            "pool"
        )


def memory_limits(root: Path = Path("/")) -> MemoryLimits | None:
    """Returns how much memory this process may use, or None if this is unknown.

    Limits of containers count, too. ``root`` is the folder that contains ``proc`` and ``sys``.
    """
    try:
        meminfo = _fields(root / "proc/meminfo")
        host, host_available = meminfo["MemTotal:"] * 1024, meminfo["MemAvailable:"] * 1024
    except (OSError, KeyError):
        return None
    nodes = numa.read_nodes(root)
    if nodes.of_gpus and (own := _of_nodes(root, nodes.of_host)):
        # Nothing is subtracted, because some containers have a meminfo of their own.
        host, host_available = min(host, own[0]), min(host_available, own[1])
    elif 0 < nodes.reported_gpu_bytes < host:
        # Without sysfs, it is unknown how much of the available memory the GPUs have.
        host -= nodes.reported_gpu_bytes
        host_available = min(host_available, host)
    allowed = _of_nodes(root, nodes.usable) if nodes.usable != nodes.of_host else None
    total, available = host, host_available
    for limit, used in _group_limits(root):
        total = min(total, limit)
        available = min(available, max(0, limit - used))
    return MemoryLimits(
        total_bytes=total,
        available_bytes=available,
        host_bytes=host,
        host_available_bytes=host_available,
        cpuset_bytes=allowed[1] if allowed and allowed[1] < available else None,
        nodes=nodes,
        root=root,
    )


def _of_nodes(root: Path, nodes: Iterable[int]) -> tuple[int, int] | None:
    """Returns (total, available) bytes of some NUMA nodes, or None if they do not say it."""
    try:
        each = [_fields(root / numa.FOLDER / f"node{node}/meminfo", skip=2) for node in nodes]
        total = sum(one["MemTotal:"] for one in each)
    except (OSError, KeyError):
        return None
    available = sum(one.get(name, 0) for one in each for name in _FREEABLE)
    return (total * 1024, available * 1024) if total else None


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


def _fields(path: Path, skip: int = 0) -> dict[str, int]:
    """Reads a file with ``skip`` words, a name and a number in each line. Returns the numbers."""
    fields = (line.split()[skip:] for line in path.read_text().splitlines())
    return {words[0]: int(words[1]) for words in fields if len(words) > 1 and words[1].isdigit()}
