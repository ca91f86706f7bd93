# SPDX-License-Identifier: Apache-2.0
"""Finds the GPUs of a host in sysfs. Needs neither their driver nor PyTorch.

Source of the device ids: detect-self-hosted.h, nv-pci.c and README.md of NVIDIA's
open-gpu-kernel-modules.
"""

import os
from pathlib import Path
from typing import Final, NamedTuple

_CLASSES: Final = (0x0300, 0x0302, 0x1200)
"""VGA controllers, 3D controllers and accelerators."""
_AMD: Final = 0x1002
_NVIDIA: Final = 0x10DE
_COHERENT: Final = (range(0x2340, 0x2380), range(0x2940, 0x2980), range(0x31C0, 0x3200))
"""The GPUs of GH200, GB200 and GB300."""
_INTEGRATED: Final = (0x2E12, 0x2B00)
"""The GPUs of DGX Spark and of Jetson Thor."""
_PARTITIONS: Final = {"DPX": 2, "TPX": 3, "QPX": 4, "CPX": 8}
"""Into how many devices each mode of AMD's driver splits a GPU."""


class Gpu(NamedTuple):
    """A GPU on the PCI bus. ``node`` is the nearest NUMA node, if the firmware says it."""

    vendor: int
    device: int
    node: int | None
    partitions: int = 1

    @property
    def is_nvidia(self) -> bool:
        return self.vendor == _NVIDIA

    @property
    def is_coherent(self) -> bool:
        """Whether its driver may give its memory to Linux, as a NUMA node."""
        return self.is_nvidia and any(self.device in ids for ids in _COHERENT)


def gpus_on_bus(root: Path) -> list[Gpu]:
    """Lists the AMD and NVIDIA GPUs on the PCI bus. A container sees all of its host's GPUs here.

    ``root`` contains the folder ``sys``.
    """
    gpus = []
    for folder in sorted(root.glob("sys/bus/pci/devices/*")):
        vendor = _number(folder / "vendor")
        if vendor in (_AMD, _NVIDIA) and _number(folder / "class") >> 8 in _CLASSES:
            node = _number(folder / "numa_node")
            parts = _PARTITIONS.get(_text(folder / "current_compute_partition").strip(), 1)
            gpus.append(Gpu(vendor, _number(folder / "device"), node if node >= 0 else None, parts))
    return gpus


def count_gpus(root: Path, *, is_rocm: bool) -> int:
    """Counts the host's devices of AMD or of NVIDIA, also those of other containers."""
    return sum(gpu.partitions for gpu in gpus_on_bus(root) if gpu.is_nvidia != is_rocm)


def count_usable_gpus(root: Path, *, is_rocm: bool) -> int:
    """Counts the devices that this process's container or control group may open."""
    files = root.glob("dev/dri/renderD*" if is_rocm else "dev/nvidia[0-9]*")
    return sum(os.access(file, os.R_OK | os.W_OK) for file in files)


def rdma_card_of(vendor: int, root: Path) -> str:
    """Returns the name of the first RDMA card of this PCI vendor, or ""."""
    cards = sorted(root.glob("sys/class/infiniband/*"))
    return next((one.name for one in cards if _number(one / "device/vendor") == vendor), "")


def has_integrated_gpu(root: Path) -> bool:
    """Returns whether the host's only GPU has no memory of its own."""
    if gpus := gpus_on_bus(root):
        return all(gpu.is_nvidia and gpu.device in _INTEGRATED for gpu in gpus)
    try:
        # The GPU of Jetson Orin is not on the bus.
        return (root / "sys/devices/soc0/family").read_bytes().lower().startswith(b"tegra")
    except OSError:
        return False


def _number(path: Path) -> int:
    """Reads a number from a file of sysfs. Returns -1 if it is unknown, as Linux does."""
    try:
        return int(_text(path), 0)
    except ValueError:
        return -1


def _text(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
