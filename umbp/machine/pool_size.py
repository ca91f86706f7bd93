# SPDX-License-Identifier: Apache-2.0
"""Chooses the size of a pool whose options name none.

Engines that start at the same moment cannot see each other, least of all in containers. So each
takes only its GPUs' share of what can be spared now, as if all other GPUs were about to get an
engine, too.
"""

from collections.abc import Iterator
from fractions import Fraction
from typing import Final, NamedTuple

import attrs

from umbp.machine import checks, gpu_checks, huge_pages, pci
from umbp.machine.footprint import Footprint
from umbp.machine.limits import INTEGRATED_PARTS, MemoryLimits, advised
from umbp.machine.machine import Machine
from umbp.options import format_size

CACHE_TIMES: Final = 2
"""The size that umbp aims at, in times the KV caches of the engines that use the pool."""

_ENGINES_IF_UNKNOWN: Final = 8
_RESERVE_BYTES: Final = 8 << 30
"""What stays free at least, unless that is more than half. vLLM still grows after the pool has
opened: it compiles, and its frontend caches media."""

_WHOLE_GPU: Final = Fraction(9, 10)
"""The share of a GPU's memory from which no second engine fits beside the first."""

_BLIND_BYTES: Final = 1 << 30
_RANK_BYTES_MIN: Final = 16 << 20
_BLOCKS_MIN: Final = 4


class Size(NamedTuple):
    """A size for an engine's whole pool, and the words that say why."""

    size_bytes: int
    reason: str


@attrs.frozen(kw_only=True)
class DeviceUse:
    """What a rank takes of its device.

    Attributes:
        share: Its part of the memory of a whole GPU.
        gpu_bytes: The size of that memory, or 0 if it is unknown.
        is_integrated: Whether that GPU has no memory of its own.
        untaken_bytes: The host memory that its KV cache has yet to take.
        may_sleep: Whether the engine has vLLM's sleep mode.
    """

    is_gpu: bool = True
    share: float = 1.0
    gpu_bytes: int = 0
    is_integrated: bool = False
    untaken_bytes: int = 0
    may_sleep: bool = False


class _Share(NamedTuple):
    """The engines' part of some memory, and the words that explain it."""

    fraction: Fraction
    why: str

    def of(self, size_bytes: int, what: str) -> Size:
        whole = f"the {format_size(size_bytes)} {what}"
        reason = whole if self.fraction == 1 else f"{float(self.fraction):.1%} of {whole}{self.why}"
        return Size(int(size_bytes * self.fraction), reason)

    def beside_sleep(self) -> "_Share":
        """A sleeping engine moves its weights into host memory, and a trainer then takes more."""
        return _Share(self.fraction / 4, f"{self.why}, and a quarter of that for sleep mode")


def choose_size(most: Size, cache_bytes: int, block_bytes: int, rank_count: int) -> Size:
    """Returns the size for KV caches of ``cache_bytes``, within the result of ``most_size``.

    The pool always holds a few blocks, of ``block_bytes`` on each rank.
    """
    least = max(_RANK_BYTES_MIN, _BLOCKS_MIN * block_bytes) * rank_count
    wanted = Size(CACHE_TIMES * cache_bytes, "twice the KV cache")
    size_bytes, reason = min(wanted, most)
    if size_bytes < least:
        return Size(least, "the least that umbp takes")
    return Size(size_bytes - size_bytes % (huge_pages.PAGE_BYTES * rank_count), reason)


def most_size(pools: Footprint, machine: Machine, use: DeviceUse) -> Size:
    """Returns the largest pool that the host can give each of the engines of ``pools``."""
    of_host, of_group = _shares(pools, machine, use)
    if use.may_sleep:
        of_host, of_group = of_host.beside_sleep(), of_group.beside_sleep()
    rooms = list(_huge_rooms(pools, machine, of_host, of_group))
    if not (rooms and min(rooms).size_bytes):
        pools = attrs.evolve(pools, use_hugepages=False)
        rooms = list(_normal_rooms(pools, machine, use, of_host, of_group))
    if use.is_gpu:
        rooms += _driver_rooms(pools, machine, use, of_host)
    if use.is_integrated and machine.memory:
        reason = "a sixteenth of the host's memory, which the GPU uses, too"
        rooms.append(Size(machine.memory.host_bytes // INTEGRATED_PARTS, reason))
    size_bytes, reason = min(rooms)
    return Size(int(max(size_bytes, 0) / (1 if pools.in_server else pools.site.pool_share)), reason)


def _shares(pools: Footprint, machine: Machine, use: DeviceUse) -> tuple[_Share, _Share]:
    """Returns the engines' share of the host's memory, and of their control group's."""
    workers = pools.site.worker_count
    taken = workers * min(Fraction(use.share) / _WHOLE_GPU, Fraction(1))
    count = pci.count_gpus(machine.root, is_rocm=machine.is_rocm) if use.is_gpu else 0
    if not (count := count or use.is_integrated):
        why = f", because it may have {_ENGINES_IF_UNKNOWN} engines"
        unknown = _Share(min(taken / _ENGINES_IF_UNKNOWN, Fraction(1)), why)
        return unknown, unknown

    def share(gpus: int) -> _Share:
        why = f", for {min(float(taken), gpus):.2g} of its {gpus} GPU{'s' * (gpus > 1)}"
        return _Share(min(taken / gpus, Fraction(1)), why)

    usable = pci.count_usable_gpus(machine.root, is_rocm=machine.is_rocm)
    return share(int(count)), share(min(usable or count, count))


def _spare(available_bytes: int) -> int:
    """Returns how much of the available memory pools may take."""
    most = max(available_bytes - _RESERVE_BYTES, available_bytes // 2)
    return max(min(advised(available_bytes), most), 0)


def _normal_rooms(
    pools: Footprint, machine: Machine, use: DeviceUse, of_host: _Share, of_group: _Share
) -> Iterator[Size]:
    if (memory := machine.memory) is None:
        yield Size(_BLIND_BYTES, "small, because the system does not say how much memory it has")
        return
    untaken = use.untaken_bytes * pools.site.worker_count
    beside = pools.buffers_bytes + pools.disk_growth(machine.root)
    for available, share, who in _limits(pools, memory, of_host, of_group):
        size_bytes, reason = share.of(_spare(available - untaken), f"that {who} can spare")
        yield Size(int((size_bytes - beside) / (1 + pools.table_share)), reason)
    if card := checks.card_for_huge_pages(pools, machine.root):
        reason = f"what the RDMA card {card} registers without huge pages"
        yield Size(checks.REGISTERED_BYTES_MAX - 1 - pools.buffers_bytes, reason)


def _limits(
    pools: Footprint, memory: MemoryLimits, of_host: _Share, of_group: _Share
) -> Iterator[tuple[int, _Share, str]]:
    """Yields what each limit leaves available, the engines' share of that, and whose it is."""
    # A server takes its pages only as they are used, so the available memory may not show them.
    unpromised = memory.host_bytes - pools.others_bytes
    yield min(memory.host_available_bytes, unpromised), of_host, "the host"
    if memory.available_bytes < memory.host_available_bytes:
        yield memory.available_bytes, of_group, "the container"
    for one in memory.ceilings:
        if one.is_of_group:
            yield one.available_bytes, of_group, "the container"
        else:
            yield one.available_bytes, of_host, "the host, on the allowed NUMA nodes,"


def _huge_rooms(
    pools: Footprint, machine: Machine, of_host: _Share, of_group: _Share
) -> Iterator[Size]:
    """Yields nothing unless the options ask for huge pages."""
    if pools.use_hugepages is False:
        return
    free, allowed = huge_pages.rooms(pools.numa_node, machine.root)
    yield of_host.of(free * huge_pages.PAGE_BYTES, "of huge pages that the host has free")
    for count in allowed:
        yield of_group.of(count * huge_pages.PAGE_BYTES, "of huge pages that the container allows")
    for limit in huge_pages.memory_limits_that_count(machine.root):
        yield of_group.of(_spare(limit.available_bytes), "that the container can spare")


def _driver_rooms(
    pools: Footprint, machine: Machine, use: DeviceUse, of_host: _Share
) -> Iterator[Size]:
    """Yields the sizes up to which no check of ``gpu_checks`` warns."""
    tables = "the most whose page tables fit into what --gpu-memory-utilization leaves free"
    if not machine.is_rocm:
        headroom = gpu_checks.nvidia_headroom_bytes(use.share, use.gpu_bytes)
        yield Size(int(headroom / gpu_checks.nvidia_table_share(pools)), tables)
        return
    driver, sample_bytes = machine.driver, 1 << 40
    if table_bytes := gpu_checks.amd_table_bytes(pools, driver, sample_bytes):
        yield Size(gpu_checks.HEADROOM_AMD_BYTES * sample_bytes // table_bytes, tables)
    if gpu_checks.may_pause_gpus(pools, machine):
        reason = "the most that umbp takes on ROCm without huge pages"
        yield Size(gpu_checks.PAUSING_BYTES - (1 << 30), reason)
    if limit := driver.limit_bytes:
        # For a server's pool, the count already has the engines of the other GPUs.
        share = Fraction(1) if pools.is_mapped else of_host.fraction
        most = driver.capped(limit, pools.counted(driver))
        yield Size(int(most * share), "the most that AMD's driver lets the ranks register")
