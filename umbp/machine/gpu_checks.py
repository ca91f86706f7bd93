# SPDX-License-Identifier: Apache-2.0
"""Finds what the driver of a GPU refuses a pool, or takes for it. Each check yields problems."""

import mmap
from collections.abc import Callable, Iterator
from fractions import Fraction
from typing import Final

from umbp.machine.amd_driver import AmdDriver, gpu_table_bytes
from umbp.machine.finding import Finding, warn
from umbp.machine.footprint import Footprint
from umbp.machine.machine import Machine
from umbp.options import format_size

PAUSING_BYTES: Final = 64 << 30
"""The size of pool from which umbp warns that AMD's driver may pause the GPUs.

AMD has logged pauses of minutes from 189 GiB on. They grow with the pool.
"""

HEADROOM_AMD_BYTES: Final = 1 << 30
_HEADROOM_NVIDIA_BYTES: Final = 1 << 29
"""What vLLM leaves free at least, on AMD's GPUs and on NVIDIA's. Source: extensible_kv_cache.py."""

_CONTEXT_BYTES: Final = 1 << 30
"""An allowance for CUDA's context and NCCL, which ``--gpu-memory-utilization`` leaves out."""

_USUAL_GPU_BYTES: Final = 80 << 30
_TABLE_ENTRY_BYTES: Final = 8


def check_driver_limit(pools: Footprint, machine: Machine) -> Iterator[Finding]:
    """Checks that AMD's driver lets all ranks register the pools."""
    driver = machine.driver
    counted = pools.counted(driver)
    if danger := driver.danger(pools.size_bytes, counted, pools.option, pools.option_bytes):
        yield warn(*danger)


def may_pause_gpus(pools: Footprint, machine: Machine) -> bool:
    """Returns whether AMD's driver pauses the GPUs when Linux moves a page of these pools."""
    return machine.is_rocm and bool(pools.to_huge_pages) and not pools.expects_huge_pages


def check_pauses(pools: Footprint, machine: Machine) -> Iterator[Finding]:
    if pools.size_bytes >= PAUSING_BYTES and may_pause_gpus(pools, machine):
        yield warn(
            f"AMD's driver may pause the GPUs for minutes when Linux moves a page of the "
            f"{format_size(pools.size_bytes)} of pool",
            f"reserve huge pages, and {pools.to_huge_pages}",
        )


def amd_table_bytes(pools: Footprint, driver: AmdDriver, size_bytes: int) -> int:
    """Returns what AMD's driver takes on each GPU for the page tables of pools of this size.

    It counts only files, because other memory may have transparent huge pages.
    """
    counted = pools.counted(driver)
    return gpu_table_bytes(size_bytes * pools.is_file, counted, is_huge=pools.expects_huge_pages)


def check_amd_tables(pools: Footprint, machine: Machine) -> Iterator[Finding]:
    tables = amd_table_bytes(pools, machine.driver, pools.size_bytes)
    if tables > HEADROOM_AMD_BYTES:
        cure = pools.to_huge_pages and f"reserve huge pages and {pools.to_huge_pages}, or "
        yield warn(_exceeds(tables, HEADROOM_AMD_BYTES), f"{cure}lower --gpu-memory-utilization")


def nvidia_table_share(pools: Footprint) -> Fraction:
    """Returns what NVIDIA's driver takes on each GPU for each byte of the pools.

    CUDA maps what a rank registers only on its own GPU, but never in huge pages.
    Source: ``_memmgrGetOptimalSysmemPageSize`` in NVIDIA's open-gpu-kernel-modules. An H200
    takes exactly this much.
    """
    gpu_count = 1 if pools.in_server and not pools.is_mapped else pools.site.worker_count
    processes = pools.counted(AmdDriver()).processes
    return Fraction(processes * _TABLE_ENTRY_BYTES, gpu_count * mmap.PAGESIZE)


def nvidia_headroom_bytes(utilization: float, gpu_bytes: int) -> int:
    """Returns what vLLM leaves free of a GPU of which it may fill this share."""
    return max(int(gpu_bytes * (1 - utilization)) - _CONTEXT_BYTES, _HEADROOM_NVIDIA_BYTES)


def check_nvidia_tables(
    pools: Footprint, utilization: float, gpu_bytes: Callable[[], int | None]
) -> Iterator[Finding]:
    """Checks that the page tables fit into the GPU memory that vLLM leaves free.

    ``utilization`` is vLLM's share of a GPU. ``gpu_bytes`` gives the GPU's size, and is called
    only if the pool is large.
    """
    if (tables := int(pools.size_bytes * nvidia_table_share(pools))) <= _HEADROOM_NVIDIA_BYTES:
        return
    total = gpu_bytes() or _USUAL_GPU_BYTES
    headroom = nvidia_headroom_bytes(utilization, total)
    if tables > headroom:
        percent = (total - tables - _CONTEXT_BYTES) * 100 // total
        yield warn(
            _exceeds(tables, headroom),
            f"set --gpu-memory-utilization to at most {percent / 100:g}, or make the pool smaller",
        )


def _exceeds(table_bytes: int, headroom_bytes: int) -> str:
    return (
        f"the pool's page tables take up to {format_size(table_bytes, round_up=True)} on each GPU, "
        f"where vLLM leaves {format_size(headroom_bytes)} free"
    )
