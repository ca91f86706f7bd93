# SPDX-License-Identifier: Apache-2.0
"""What AMD's driver allows a pool, and what the pool costs there. None of it has been measured.

Source: ``amdgpu_amdkfd_reserve_mem_limit`` and ``ESTIMATE_PT_SIZE`` in Linux's
amdgpu_amdkfd_gpuvm.c, and ``ihipHostRegister`` in ROCm's runtime.
"""

import contextlib
from pathlib import Path
from typing import Final, NamedTuple

import attrs

from umbp.machine import rocm
from umbp.machine.limits import MemoryLimits
from umbp.machine.site import HostSite
from umbp.options import format_size

LIFT_LIMIT: Final = "boot the host with amdgpu.no_system_mem_limit=1"

_ROOT: Final = Path("/")
_RESERVE_BYTES: Final = 3 << 29
_ADVISED_PERCENT: Final = 90
"""How much of the driver's limit umbp advises for pools. vLLM's page-locked memory counts, too."""


class Registrations(NamedTuple):
    """How many processes register each byte of a pool. With ``is_guess``, it may be fewer."""

    processes: int = 1
    is_guess: bool = False


@attrs.frozen
class AmdDriver:
    """The limit that AMD's driver puts on page-locked host memory, and the host's number of GPUs.

    The defaults stand for a host without ROCm.

    Attributes:
        limit_bytes: What all processes of the host may register together. None: anything.
    """

    limit_bytes: int | None = None
    gpu_count: int = 0

    def on_each_gpu(self) -> Registrations:
        """Guesses one registration for each GPU, for a server that does not know its engines."""
        return Registrations(max(self.gpu_count, 1), is_guess=True)

    def of_shared_pool(self, site: HostSite) -> Registrations:
        """Returns how many processes register each byte of a pool that a host's engines share.

        The count includes the engines that other commands may start on the host's other GPUs.
        """
        engines = max(site.engine_count, self.gpu_count // site.rank_count)
        is_guess = engines > site.engine_count or (site.kv_copies is None and site.rank_count > 1)
        return Registrations(engines * (site.kv_copies or site.rank_count), is_guess)

    def capped(self, size_bytes: int, counted: Registrations) -> int:
        """Returns ``size_bytes``, lowered so that all registrations fit 90 % of the driver's limit.

        A pool that only one process registers is never lowered.
        """
        if self.limit_bytes is None or counted.processes == 1:
            return size_bytes
        return min(size_bytes, self.limit_bytes * _ADVISED_PERCENT // 100 // counted.processes)

    def allows(self, size_bytes: int, counted: Registrations) -> bool:
        # What is registered once fits as surely as it fits into the host's memory.
        limit, count = self.limit_bytes, counted.processes
        return limit is None or count == 1 or size_bytes * count <= limit

    def danger(
        self, size_bytes: int, counted: Registrations, name: str, given: int | None = None
    ) -> tuple[str, str] | None:
        """Returns (problem, advice) if the driver may refuse a host's pools of this size.

        The advice lowers the setting ``name``, whose value is ``given``, or else ``size_bytes``.
        """
        if self.limit_bytes is None or self.allows(size_bytes, counted):
            return None
        most = (given or size_bytes) * self.capped(size_bytes, counted) // size_bytes
        count = f"{counted.processes}"
        if counted.is_guess:
            count = f"up to {count}, as with MLA or an engine on each GPU"
        return (
            f"AMD's driver counts {format_size(size_bytes)} of pool once for each process that "
            f"registers it ({count}), and allows {format_size(self.limit_bytes)} in all, so "
            f"engines {'may' if counted.is_guess else 'will'} fail after they load the model",
            f"{LIFT_LIMIT}, or set {name} to at most {format_size(most)}",
        )


def amd_driver(
    memory: MemoryLimits | None, root: Path | None = None, *, is_rocm: bool | None = None
) -> AmdDriver:
    """Returns the limit of AMD's driver on page-locked memory, and the number of AMD GPUs.

    The limit follows from the host's ``memory``. Without that or without ROCm, there is no limit.
    ``root`` contains the folder ``sys``.
    """
    if memory is None or not (rocm.is_rocm() if is_rocm is None else is_rocm):
        return AmdDriver()
    root = root or _ROOT
    # A container sees all of the host's GPUs here, and not only its own.
    gpu_count = len(list(root.glob("sys/bus/pci/drivers/amdgpu/*:*")))
    with contextlib.suppress(OSError):
        if (root / "sys/module/amdgpu/parameters/no_system_mem_limit").read_text()[:1] in (
            "Y",
            "1",
        ):
            return AmdDriver(None, gpu_count)
    most = memory.host_bytes - (memory.host_bytes >> 6)
    return AmdDriver(max(most - _RESERVE_BYTES, most // 2), gpu_count)


def gpu_table_bytes(size_bytes: int, counted: Registrations, *, is_huge: bool) -> int:
    """Returns what the page tables of a host's pools take on each GPU, if every process sees it.

    HIP maps a registration on every visible GPU, with 8 bytes for each page.
    """
    return size_bytes * counted.processes // (2 << 20 if is_huge else 4 << 10) * 8
