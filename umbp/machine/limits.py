# SPDX-License-Identifier: Apache-2.0
"""Finds out how much memory this process may use, on the machine or in its container.

The engine, the servers, ``umbp doctor`` and ``umbp size`` all ask ``memory_limits``. It leaves out
the memory of GPUs, which Linux counts on some hosts.

Source: ``/proc/meminfo`` and ``mountinfo`` (proc(5)).
"""

import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import attrs

from umbp.machine import cgroups, numa, pci
from umbp.options import format_size

PIECE_BYTES: Final = 16 << 30
"""Size of the pieces in which the GPU driver registers a pool. Each begins at a multiple of this.

No object and no copy may cross two pieces. One call for 512 GiB fails (vLLM issue 51080).
"""

NO_ROOM: Final = (
    "the GPU and the CPU of this host have one memory, so a pool in host memory adds no room for "
    "KV, and only a disk does"
)

_TIGHT_PERCENT: Final = 80
INTEGRATED_PARTS: Final = 16
"""Beside an integrated GPU, umbp advises at most the host's memory divided by this number."""
_FREEABLE: Final = ("MemFree:", "Active(file):", "Inactive(file):", "SReclaimable:")
_IN_MEMORY: Final = ("tmpfs", "ramfs", "devtmpfs", "rootfs")


class Ceiling(NamedTuple):
    """A memory limit that pools may exceed with a warning, such as ``memory.high`` or a cpuset.

    It is no error, because swap may help, or the pool may never fill.

    Attributes:
        what: Describes the limit in the warning, with ``{}`` for the available size.
        binding: The nodes of ``numactl --membind``, if that is the limit. A pool with another
            ``numa_node`` escapes it.
        is_of_group: Whether it limits a control group, and not the use of some NUMA nodes.
    """

    available_bytes: int
    what: str
    cure: str
    counts_huge_pages: bool = False
    binding: frozenset[int] | None = None
    is_of_group: bool = False


@attrs.frozen
class MemoryLimits:
    """Memory that this process may use, and how much of it is available without swapping.

    Attributes:
        host_bytes: All memory of the host, whatever the container's limit is.
        host_available_bytes: What is available of that.
        ceilings: What a cpuset, ``numactl --membind`` and ``memory.high`` allow.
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
    ceilings: tuple[Ceiling, ...] = attrs.field(default=(), eq=False)
    nodes: numa.Nodes = attrs.field(factory=numa.Nodes, eq=False)
    root: Path | None = attrs.field(default=None, eq=False)

    @property
    def has_integrated_gpu(self) -> bool:
        """Whether the host's GPU has no memory of its own.

        This reads the whole PCI bus, so an engine asks only when it has advice to give.
        """
        return self.root is not None and pci.has_integrated_gpu(self.root)

    @property
    def outside_gpus(self) -> str:
        """The words that follow a size in a message if Linux counts GPU memory, too. Else ""."""
        return " outside the GPUs" if self.nodes.of_gpus else ""

    @property
    def advised_bytes(self) -> int:
        """The advised size of the pools: three quarters of what the tightest limit leaves.

        Beside an integrated GPU, it is at most a sixteenth of the host's memory.
        """
        rooms = (one.available_bytes for one in self.ceilings)
        most = advised(min(self.available_bytes, self.total_bytes, *rooms))
        return min(most, self.host_bytes // INTEGRATED_PARTS) if self.has_integrated_gpu else most

    def after_gpu_takes(self, size_bytes: int) -> "MemoryLimits":
        """Returns the limits that remain after an integrated GPU has taken ``size_bytes``.

        It subtracts them from the host's memory, because a container's limit may not count them.
        """
        left = max(self.host_available_bytes - size_bytes, 0)
        return attrs.evolve(
            self, host_available_bytes=left, available_bytes=min(self.available_bytes, left)
        )

    def available_on(self, node: int) -> int | None:
        """Returns the available bytes of one NUMA node, or None if Linux does not show them."""
        found = self.root and _of_nodes(self.root, [node])
        return found[1] if found else None

    def dangers_of_placement(
        self, new_bytes: int, node: int | None = None, *, is_huge: bool = False
    ) -> list[tuple[str, str]]:
        """Returns (problem, advice) for each reason why a pool may not get the memory it expects.

        ``new_bytes`` is the memory that it has yet to take, and ``node`` is ``numa_node``.
        ``is_huge`` says that it takes reserved huge pages.
        """
        of_nodes = self.root and self.nodes.danger_of_placement(node, self.root)
        of_size = self.danger_of_ceilings(new_bytes, node, is_huge=is_huge)
        return [one for one in (of_nodes, of_size) if one]

    def danger_of_ceilings(
        self, new_bytes: int, node: int | None = None, *, is_huge: bool = False
    ) -> tuple[str, str] | None:
        """Returns (problem, advice) for the lowest ``Ceiling`` that the pools exceed, or None.

        The pools have yet to take ``new_bytes``. A ``node`` outside a binding escapes that binding,
        and huge pages (``is_huge``) escape the ceilings that do not count them.
        """
        exceeded = [
            one
            for one in self.ceilings
            if new_bytes > one.available_bytes
            and (one.counts_huge_pages or not is_huge)
            # A pool that prefers a bound node still fills it, and leaves nothing for vLLM.
            and (one.binding is None or node is None or node in one.binding)
        ]
        if not exceeded:
            return None
        lowest = min(exceeded, key=lambda one: one.available_bytes)
        most = advised(lowest.available_bytes) if is_huge else self.advised_bytes
        return (
            f"the pools take {format_size(new_bytes)}, but "
            + lowest.what.format(format_size(lowest.available_bytes)),
            f"{lowest.cure}, or give the pools at most {format_size(most)} in all",
        )

    def is_tight_after(self, taken_bytes: int) -> bool:
        """Returns whether ``taken_bytes`` is more than 80 % of the available memory."""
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


def advised(available_bytes: int) -> int:
    """Returns the most that umbp advises for the pools: three quarters of the available memory."""
    return available_bytes * 3 // 4


def memory_limits(root: Path = Path("/")) -> MemoryLimits | None:
    """Returns how much memory this process may use, or None if this is unknown.

    Limits of containers count, too. ``root`` is the folder that contains ``proc`` and ``sys``.
    """
    try:
        meminfo = cgroups.read_counts(root / "proc/meminfo")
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
    total, available = host, host_available
    if group := cgroups.hard_limit(root):
        total, available = min(total, group.total_bytes), min(available, group.available_bytes)
    return MemoryLimits(
        total_bytes=total,
        available_bytes=available,
        host_bytes=host,
        host_available_bytes=host_available,
        ceilings=tuple(_ceilings(root, nodes, available)),
        nodes=nodes,
        root=root,
    )


def _ceilings(root: Path, nodes: numa.Nodes, available_bytes: int) -> Iterator[Ceiling]:
    if high := cgroups.high_limit(root):
        yield Ceiling(
            high.available_bytes,
            "Linux throttles this process after {} more, because of memory.high of its control "
            "group",
            "raise that limit, which is MemoryHigh in systemd",
            counts_huge_pages=cgroups.counts_huge_pages(root),
            is_of_group=True,
        )
    who, cure, binding = "the cpuset of this process", "allow more nodes", None
    if nodes.allowed != nodes.usable:
        who, binding = "the memory policy of this process (numactl --membind)", nodes.bound
        cure = "use --preferred or --interleave, since Linux kills a bound process on a full node"
    own = _of_nodes(root, nodes.allowed) if nodes.allowed != nodes.of_host else None
    if own and own[1] < available_bytes:
        where = f"NUMA node {numa.listed(nodes.allowed)}, where {{}} are available"
        yield Ceiling(own[1], f"{who} allows only {where}", cure, binding=binding)


def _of_nodes(root: Path, nodes: Iterable[int]) -> tuple[int, int] | None:
    """Returns (total, available) bytes of some NUMA nodes, or None if Linux does not show them."""
    try:
        files = (root / numa.FOLDER / f"node{node}/meminfo" for node in nodes)
        each = [cgroups.read_counts(file, skip=2) for file in files]
        total = sum(one["MemTotal:"] for one in each)
    except (OSError, KeyError):
        return None
    available = sum(one.get(name, 0) for one in each for name in _FREEABLE)
    return (total * 1024, available * 1024) if total else None


def is_in_memory(path: Path, root: Path = Path("/")) -> bool:
    """Returns whether an existing path is on a tmpfs or ramfs. ``root`` contains ``proc``."""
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
