# SPDX-License-Identifier: Apache-2.0
"""Tells the NUMA nodes with host memory from those with the memory of a GPU.

On GH200 and GB200, NVIDIA's driver gives each GPU's memory to Linux as a node without CPUs. But a
node without CPUs may also be host memory, as with CXL, or with a CPU's own HBM.

Source: ``nv_procfs_read_numa_status`` and ``os_numa_add_gpu_memory`` in NVIDIA's
open-gpu-kernel-modules, and sysfs-devices-node in Linux's documentation.
"""

import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import attrs

from umbp.machine.pci import gpus_on_bus

FOLDER: Final = "sys/devices/system/node"

_STATUS_FILES: Final = "proc/driver/nvidia/gpus/*/numa_status"
_NONE: Final[frozenset[int]] = frozenset()


@attrs.frozen
class Nodes:
    """The NUMA nodes of a host. The default stands for a host that does not show them.

    Attributes:
        empty: Those with neither CPUs nor memory. Each GPU has seven or eight, for MIG.
        in_cpuset: Those from which this process may take memory. None: it is unknown.
        bound: Those to which ``numactl --membind`` confines this process. None: it is not bound.
        reported_gpu_bytes: What the driver says that the nodes of the visible GPUs have.
    """

    ids: frozenset[int] = _NONE
    of_gpus: frozenset[int] = _NONE
    empty: frozenset[int] = _NONE
    in_cpuset: frozenset[int] | None = None
    bound: frozenset[int] | None = None
    reported_gpu_bytes: int = 0

    @property
    def of_host(self) -> frozenset[int]:
        return self.ids - self.of_gpus - self.empty

    @property
    def usable(self) -> frozenset[int]:
        """The nodes of the host that the cpuset allows."""
        return self.of_host if self.in_cpuset is None else self.of_host & self.in_cpuset

    @property
    def allowed(self) -> frozenset[int]:
        """The host's nodes that both the cpuset and ``numactl --membind`` allow."""
        return self.usable if self.bound is None else self.usable & self.bound

    @property
    def for_interleaving(self) -> str:
        """The value of ``numactl --interleave`` that spreads a pool over host memory."""
        return listed(self.usable or self.of_host) if self.of_gpus else "all"

    def danger_of_placement(self, node: int | None, root: Path) -> tuple[str, str] | None:
        """Returns (problem, advice) if ``node`` is a GPU's, has no memory or is outside the cpuset.

        If ``node`` is None, it checks whether ``numactl`` puts the pool into the memory of a GPU.
        """
        if node is None:
            return self._danger_of_policy(root) if self.of_gpus else None
        if node in self.of_gpus:
            what = "is the memory of a GPU, so the pool takes memory that vLLM needs there"
        elif node in self.empty:
            what = "has no memory"
        elif node in self.of_host - self.usable:
            what = "the cpuset of this process does not allow, so the option has no effect"
        else:
            return None
        return (
            f"option numa_node is {node}, which {what}",
            f"remove the option, or name a node with host memory: {listed(self.usable)}",
        )

    def _danger_of_policy(self, root: Path) -> tuple[str, str] | None:
        mode, nodes = memory_policy(root)
        # A binding takes the nearest of its nodes first.
        if not nodes & self.of_gpus or (mode == "bind" and nodes & self.of_host):
            return None
        return (
            f"numactl puts the pool on NUMA node {listed(nodes & self.of_gpus)}, which is the "
            "memory of GPUs",
            f"give numactl only nodes with host memory, as in --interleave={self.for_interleaving}",
        )


def read_nodes(root: Path) -> Nodes:
    """Reads the host's NUMA nodes. ``root`` contains the folders ``proc`` and ``sys``."""
    ids = frozenset(int(path.name[4:]) for path in (root / FOLDER).glob("node[0-9]*"))
    with_cpus, with_memory = (_nodes_in(root, name, ids) for name in ("has_cpu", "has_memory"))
    statuses = [_text(path) for path in root.glob(_STATUS_FILES)]
    sizes = (re.search(r"Status:\s*online\s.*Size:\s*([\da-f]+)", one, re.S) for one in statuses)
    cpuset = re.search(r"Mems_allowed_list:\s*([\d,-]+)", _text(root / "proc/self/status"))
    mode, chosen = memory_policy(root) if len(ids) > 1 else ("", _NONE)
    return Nodes(
        ids=ids,
        of_gpus=_gpu_nodes(root, statuses, with_memory - with_cpus),
        empty=ids - with_cpus - with_memory,
        in_cpuset=_parse(cpuset[1]) if cpuset else None,
        bound=chosen if mode == "bind" else None,
        reported_gpu_bytes=sum(int(size[1], 16) for size in sizes if size),
    )


def _gpu_nodes(root: Path, statuses: list[str], without_cpus: frozenset[int]) -> frozenset[int]:
    found = (re.search(r"Node:\s*(\d+)", one) for one in statuses)
    named = frozenset(int(one[1]) for one in found if one)
    # The driver's memory is always movable, so that it can take it back.
    others = without_cpus - named - _nodes_in(root, "has_normal_memory", _NONE)
    if not others:
        return named
    # A container sees only the status files of its own GPUs. MIG makes those files unreadable.
    gpus = [gpu for gpu in gpus_on_bus(root) if gpu.is_nvidia]
    is_coherent = bool(named) or "" in statuses or any(gpu.is_coherent for gpu in gpus)
    return named | others if is_coherent and not 0 < len(gpus) <= len(named) else named


def memory_policy(root: Path) -> tuple[str, frozenset[int]]:
    """Returns the mode that ``numactl`` has set, such as "bind", and its nodes."""
    try:
        with (root / "proc/self/numa_maps").open("rb") as file:
            # Linux walks the pages of each mapping that is read.
            line = file.readline().decode(errors="replace")
    except OSError:
        return "", _NONE
    found = re.match(r"\w+ (bind|prefer|(?:weighted )?interleave)[^:/]*:([\d,-]+)", line)
    return (found[1], _parse(found[2])) if found else ("", _NONE)


def listed(nodes: Iterable[int]) -> str:
    """Writes nodes as ``numactl`` takes them."""
    return ",".join(map(str, sorted(nodes)))


def _nodes_in(root: Path, name: str, default: frozenset[int]) -> frozenset[int]:
    return _parse(_text(root / FOLDER / name)) or default


def _parse(text: str) -> frozenset[int]:
    """Returns the numbers in a list of ranges: "0-2,10" gives 0, 1, 2 and 10."""
    spans = re.findall(r"(\d+)(?:-(\d+))?", text)
    return frozenset(one for low, high in spans for one in range(int(low), int(high or low) + 1))


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
