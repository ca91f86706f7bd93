# SPDX-License-Identifier: Apache-2.0
"""Says what the pools of any backend cost a host and its GPUs, for the engine and the doctor."""

import logging
import mmap
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from umbp.backends.base import HostSite, PoolSite
from umbp.backends.host import limits, rocm
from umbp.backends.host.amd_driver import AmdDriver, Registrations, amd_driver, gpu_table_bytes
from umbp.backends.host.options import PoolOptions
from umbp.backends.memory import MemoryOptions
from umbp.backends.mori.server.facts import ServerFacts
from umbp.backends.mori.server.options import StandaloneOptions
from umbp.backends.sharing.options import SharedOptions
from umbp.backends.sharing.settings import PoolSettings
from umbp.connector.advice import Advice
from umbp.connector.start.config import ConnectorConfig, planned_pools
from umbp.connector.vllm_compat import gpu_memory, group_kind
from umbp.connector.vllm_compat.heads import planned_copies
from umbp.connector.vllm_compat.host_engines import host_engines
from umbp.options import format_size

logger = logging.getLogger(__name__)

_LARGE_BYTES: Final = 64 << 30
"""The size of pool from which umbp warns that AMD's driver may pause the GPUs.

AMD has logged pauses of minutes from 189 GiB on. They grow with the pool.
"""

_HEADROOM_GPU_BYTES: Final = 1 << 30
_HEADROOM_NVIDIA_BYTES: Final = 1 << 29
"""What vLLM leaves free at least, on AMD's GPUs and on NVIDIA's. Source: extensible_kv_cache.py."""

_CONTEXT_BYTES: Final = 1 << 30
"""An allowance for CUDA's context and NCCL, which ``--gpu-memory-utilization`` leaves out."""

_USUAL_GPU_BYTES: Final = 80 << 30
_TABLE_ENTRY_BYTES: Final = 8

_SET_OPTION: Final = "set option use_hugepages"


class PoolOnHost(NamedTuple):
    """The pools that the engines of one command use on a host.

    Attributes:
        to_huge_pages: How to put them into huge pages. Empty: they ask for those, or cannot.
        is_file: Whether they are in a memory file that processes share.
        gpu_count: Among how many GPUs the registrations are divided.
    """

    size_bytes: int
    to_huge_pages: str
    counted: Registrations = Registrations()
    is_file: bool = False
    gpu_count: int = 1

    @property
    def gpu_table_bytes(self) -> int:
        """The GPU memory that AMD's driver takes on each GPU for the page tables of the pools.

        It counts only files, because other memory may have transparent huge pages.
        """
        size_bytes = self.size_bytes * self.is_file
        return gpu_table_bytes(size_bytes, self.counted, is_huge=not self.to_huge_pages)

    @property
    def nvidia_table_bytes(self) -> int:
        """The GPU memory that NVIDIA's driver takes on each GPU for the page tables of the pools.

        CUDA maps what a rank registers only on its own GPU, but never in huge pages.
        Source: ``_memmgrGetOptimalSysmemPageSize`` in NVIDIA's open-gpu-kernel-modules. An H200
        takes exactly this much.
        """
        registered_bytes = self.size_bytes * self.counted.processes // self.gpu_count
        return registered_bytes // mmap.PAGESIZE * _TABLE_ENTRY_BYTES

    def danger_of_pauses(self) -> Advice | None:
        if self.size_bytes < _LARGE_BYTES or not self.to_huge_pages:
            return None
        return Advice(
            f"AMD's driver may pause the GPUs for minutes when Linux moves a page of the "
            f"{format_size(self.size_bytes)} of pool",
            f"reserve huge pages, and {self.to_huge_pages}",
        )

    def danger_of_amd_tables(self) -> Advice | None:
        if self.gpu_table_bytes <= _HEADROOM_GPU_BYTES:
            return None
        return Advice(
            f"the pool's page tables take up to {format_size(self.gpu_table_bytes, round_up=True)} "
            f"on each GPU, where vLLM leaves {format_size(_HEADROOM_GPU_BYTES)} free",
            f"reserve huge pages and {self.to_huge_pages}, or lower --gpu-memory-utilization",
        )

    def danger_of_nvidia_tables(
        self, utilization: float, gpu_bytes: Callable[[], int | None]
    ) -> Advice | None:
        """Returns advice if the page tables exceed the GPU memory that vLLM leaves free.

        ``utilization`` is vLLM's share of a GPU. ``gpu_bytes`` gives the GPU's size, and is called
        only if the pool is large.
        """
        if (tables := self.nvidia_table_bytes) <= _HEADROOM_NVIDIA_BYTES:
            return None
        total = gpu_bytes() or _USUAL_GPU_BYTES
        headroom = max(int(total * (1 - utilization)) - _CONTEXT_BYTES, _HEADROOM_NVIDIA_BYTES)
        if tables <= headroom:
            return None
        percent = (total - tables - _CONTEXT_BYTES) * 100 // total
        return Advice(
            f"the pool's page tables take up to {format_size(tables, round_up=True)} on each GPU, "
            f"where vLLM leaves {format_size(headroom)} free",
            f"set --gpu-memory-utilization to at most {percent / 100:g}, or make the pool smaller",
        )


def pool_on_host(options: Any, site: HostSite, driver: AmdDriver) -> PoolOnHost:
    """Describes a host's pools from the options of any backend. An unknown size is 0."""
    if isinstance(options, PoolOptions):
        pools = (site.pools or PoolSite.equal(site.rank_count)) * site.engine_count
        how = _SET_OPTION if getattr(options, "use_hugepages", None) is False else ""
        counted = options.registrations(site)
        ranks = sum(len(one.ranks) for one in pools)
        return PoolOnHost(options.bytes_of(pools), how, counted, counted.processes > 1, ranks)
    if isinstance(options, SharedOptions) and (settings := options.server_settings()):
        how = _SET_OPTION if options.starts_server else "give `umbp serve shared` --use-hugepages"
        how *= settings.use_hugepages is False
        counted, ranks = driver.of_shared_pool(site), site.rank_count * site.engine_count
        return PoolOnHost(settings.capacity_bytes, how, counted, is_file=True, gpu_count=ranks)
    if isinstance(options, StandaloneOptions):
        return _of_standalone(options)
    return PoolOnHost(0, "")


def _of_standalone(options: StandaloneOptions) -> PoolOnHost:
    from umbp.backends.mori.server.process import inherits_huge_pages  # Few engines need MORI.

    address, how = options.server_address(), "run `umbp serve standalone` with --use-hugepages"
    if options.auto_start and address.listener() is None:
        is_huge = inherits_huge_pages()
    else:
        is_huge = ServerFacts.read(address).use_hugepages
    return PoolOnHost(options.pool_bytes(), "" if is_huge else how)


def new_pool_bytes(options: Any, site: HostSite, root: Path = Path("/")) -> int:
    """Returns the bytes that new pools will surely take, without huge pages or running servers."""
    from umbp.backends.mori.server.process import inherits_huge_pages  # Few engines need MORI.

    if isinstance(options, PoolOptions):
        pools = (site.pools or PoolSite.equal(site.rank_count)) * site.engine_count
        return options.normal_bytes(pools, root)
    if isinstance(options, SharedOptions) and (own := options.own_settings()):
        return 0 if options.may_join_server() or own.gets_huge_pages(root) else own.capacity_bytes
    if isinstance(options, StandaloneOptions) and options.server_address().listener() is None:
        return 0 if inherits_huge_pages() or not options.auto_start else options.capacity_bytes or 0
    return 0


def warn_of_gpu_tables(options: Any, vllm_config: Any) -> None:
    """Warns if the pool's page tables exceed the GPU memory that vLLM leaves free.

    Call it before the model loads. Later, a GPU may have run out of memory.
    """
    if not (rocm.is_rocm() or gpu_memory.is_cuda()):
        return
    parallel = vllm_config.parallel_config
    site = HostSite(
        rank_count=parallel.world_size,
        engine_count=max(parallel.data_parallel_size_local, 1),
        pools=planned_pools(parallel, parallel.world_size),
        kv_copies=planned_copies(vllm_config),
    )
    if rocm.is_rocm():
        pool = pool_on_host(options, site, amd_driver(limits.memory_limits()))
        danger = pool.danger_of_amd_tables()
    else:
        danger = pool_on_host(options, site, AmdDriver()).danger_of_nvidia_tables(
            gpu_memory.utilization(vllm_config), gpu_memory.total_bytes
        )
    if danger:
        logger.warning("%s", danger)


def has_store(options: Any) -> bool:
    """Returns whether a store lies below the pool, from the options of any backend."""
    if isinstance(options, SharedOptions):
        options = options.server_settings()
    return isinstance(options, MemoryOptions | PoolSettings) and bool(options.store_url)


def small_lasting_pool(
    config: ConnectorConfig, vllm_config: Any, kv_cache_config: Any, gpu_bytes: int
) -> Advice | None:
    """Returns advice if a shared pool, a disk or a store is no larger than its engines' KV caches.

    ``gpu_bytes`` is what one engine's KV cache would take in a pool. There is no advice if the GPU
    also keeps states or windows, because a pool gets only some of them.
    """
    backend, options = config.backend, config.backend_options
    is_restoring = config.options.enable_lookup and vllm_config.kv_transfer_config.is_kv_producer
    if not is_restoring or not all(
        group_kind(group).keeps_all_blocks for group in kv_cache_config.kv_cache_groups
    ):
        return None
    size_bytes = backend.restorable_bytes(options, config.rank_count)
    engines = host_engines(vllm_config) if backend.pool_in_server else 1
    if not 0 < size_bytes <= engines * gpu_bytes or gpu_memory.is_integrated(vllm_config):
        return None
    what, name = "the pool holds", "capacity_bytes"
    if has_store(options):
        what, name = "the pool and its store hold", "store_capacity_bytes"
    elif backend.has_disk(options):
        what, name = "the pool and its disk hold", "disk_capacity_bytes"
    caches = f"the KV caches of {engines} engines" if engines > 1 else "this engine's KV cache"
    return Advice(
        f"{what} {format_size(size_bytes)}, which is no more than {caches}, "
        f"{format_size(engines * gpu_bytes)}, so umbp will restore little, except after a restart"
        + " or what another engine has just stored"
        * backend.pool_in_server,
        f"raise {name} to several times the KV caches of all engines that use it, or see umbp size",
    )


def start_line_advice(config: ConnectorConfig, vllm_config: Any) -> str:
    """Returns a warning for the start line if AMD's driver may pause GPUs for the pool, or ""."""
    if not rocm.is_rocm():
        return ""
    pools = tuple(one for one in config.topology.pools if one.host == 0)
    site = HostSite(
        rank_count=config.rank_count, engine_count=host_engines(vllm_config), pools=pools
    )
    danger = pool_on_host(config.backend_options, site, AmdDriver()).danger_of_pauses()
    return f"; {danger}" if danger else ""
