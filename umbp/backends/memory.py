# SPDX-License-Identifier: Apache-2.0
"""The ``memory`` backend keeps objects in host memory, and also on a disk or in a store.

It needs only PyTorch, so it runs wherever vLLM runs. It is also the reference implementation of the
contract in ``umbp.backends.base``.
"""

import contextlib
import logging
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, TypeAlias

import attrs

from umbp.backends.base import (
    BACKEND_API,
    Backend,
    HostSite,
    KVMemory,
    WorkerSite,
)
from umbp.backends.cache.base import CacheManager, Tier
from umbp.backends.cache.client import READY_S, CacheClient
from umbp.backends.cache.disk.folder import open_folder
from umbp.backends.cache.disk.leftovers import describe_leftovers
from umbp.backends.cache.disk.mounts import open_disk_epoch
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.survey import StoredKV, survey
from umbp.backends.cache.disk.tier import DiskTier
from umbp.backends.cache.disk.volume import check_volume
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.policies.base import PolicyFactory
from umbp.backends.cache.policies.lru import LruPolicy
from umbp.backends.cache.policies.priority import PriorityPolicy
from umbp.backends.cache.server import CacheServer
from umbp.backends.cache.store.epoch_poller import StoreEpoch
from umbp.backends.cache.store.labels import save_label
from umbp.backends.cache.store.tier import StoreShare, StoreTier
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.cache.tiered import TieredManager
from umbp.backends.history import History
from umbp.backends.host import disk, store
from umbp.backends.host.memory_volume import growth_bytes
from umbp.backends.host.options import PoolOptions
from umbp.backends.host.pool import HostCache, HostPool, require_torch
from umbp.backends.shared_epoch import EpochStart, SharedEpoch
from umbp.errors import ConfigError
from umbp.machine import huge_pages, limits
from umbp.machine.amd_driver import Registrations
from umbp.machine.footprint import SET_HUGE_PAGES, Footprint
from umbp.machine.rocm import is_rocm
from umbp.options import option

logger = logging.getLogger(__name__)


@attrs.frozen(kw_only=True)
class MemoryOptions(PoolOptions):
    """Options of the ``memory`` backend."""

    dedup_tp_replicated_kv: bool | None = option(
        None,
        help="Keep one copy of each block for tensor-parallel ranks that hold the same KV, as "
        "with MLA or more ranks than KV heads. Each then pins their whole pool. Default: "
        "true, but false on ROCm, where this may fail for large pools.",
    )
    eviction_policy: str = option(
        "prefix",
        help="What a full pool evicts first. `prefix` evicts prefixes that are unlikely to be "
        "reused. While the pool is too small, it also evicts blocks that the GPU still has. `lru` "
        "evicts the least recently used prefix, which causes fewer copies and fewer hits.",
        choices=("prefix", "lru"),
    )
    use_hugepages: bool | None = huge_pages.huge_pages_option()
    disk_path: str = disk.path_option()
    disk_capacity_bytes: int | None = disk.capacity_option()
    disk_write_bytes_per_s: int | None = disk.write_rate_option()
    store_url: str = store.url_option()
    store_capacity_bytes: int | None = store.capacity_option()

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        store.require_valid(self.store_url, self.store_capacity_bytes, self.disk_path)
        disk.require_both(self.disk_path, self.disk_capacity_bytes)

    @property
    def has_write_budget(self) -> bool:
        """Whether a disk's writes also have a daily limit."""
        return self.disk_write_bytes_per_s is None

    def footprint(self, site: HostSite) -> Footprint:
        pools, ranks = super().footprint(site), site.local_ranks
        copies = min(site.kv_copies or ranks, ranks) if MemoryBackend.keeps_one_copy(self) else 1
        # The most huge pages that an engine takes here, however its ranks share pools.
        pages = max(huge_pages.whole_pages(pools.size_bytes // site.engine_count), ranks)
        disk_bytes = int((self.disk_capacity_bytes or 0) * site.pool_share)
        return attrs.evolve(
            pools,
            registrations=Registrations(copies, is_guess=site.kv_copies is None),
            use_hugepages=self.use_hugepages,
            to_huge_pages=SET_HUGE_PAGES,
            huge_page_count=pages * site.engine_count,
            disk_growth=partial(growth_bytes, self.disk_path, disk_bytes),
        )


_OpenTier: TypeAlias = Callable[[LocalManager, memoryview], Tier]


def _open_cache(options: PoolOptions, site: WorkerSite, open_tier: _OpenTier | None) -> HostCache:
    """Allocates this rank's pool memory and its manager, or joins a pool that ranks share.

    The first rank of a shared pool manages it and serves the others. ``open_tier`` opens the tier
    below host memory.
    """
    from umbp.backends.host.buffer import open_buffer, open_huge_file  # Imports torch.

    client, server, file, huge = None, None, None, None
    wish = options.use_hugepages if isinstance(options, MemoryOptions) else False
    with contextlib.ExitStack() as files, contextlib.ExitStack() as on_error:
        if site.pool_socket and site.rank != site.pool.ranks[0]:
            # All calls of a job must end before the runner considers it stalled.
            client = CacheClient(
                site.pool_socket,
                timeout_s=site.transfer_timeout_ms / 4000,
                start_s=None if wish is False else READY_S,
            )
            on_error.callback(client.close, 0.0)
            file = client.memory_file
            capacity_bytes = file.stat().st_size
        else:
            capacity_bytes = options.capacity_at(site)
            if wish is not False:
                huge = open_huge_file(capacity_bytes, options.numa_node, is_required=bool(wish))
            if huge is not None:
                files.callback(os.close, huge)
                file, capacity_bytes = Path(f"/proc/self/fd/{huge}"), os.fstat(huge).st_size
            if site.pool_socket:
                server = CacheServer(site.pool_socket, capacity_bytes, memory=huge)
                on_error.callback(server.close)
                file = server.memory_file
        buffer = open_buffer(
            capacity_bytes,
            numa_node=options.numa_node,
            prefault=options.prefault and client is None,
            device_type=site.device_type,
            device_index=site.device_index,
            file=file,
            is_private=not site.pool_socket,
        )
        manager = client or _open_manager(buffer.numpy().data, _policy(options), open_tier)
        on_error.pop_all()
    if server is not None:
        server.serve(manager)
    return HostCache(
        manager, buffer, is_local=client is None, has_tier=open_tier is not None, server=server
    )


def _policy(options: PoolOptions) -> PolicyFactory:
    if not isinstance(options, MemoryOptions) or options.eviction_policy == "lru":
        return LruPolicy
    return PriorityPolicy


def _open_manager(
    memory: memoryview, policy: PolicyFactory, open_tier: _OpenTier | None
) -> CacheManager:
    host = LocalManager(len(memory), policy, piece_bytes=limits.PIECE_BYTES)
    return TieredManager(host, open_tier(host, memory)) if open_tier else host


class MemoryPool(HostPool):
    """Keeps objects in host memory. ``open_tier`` opens the tier below it."""

    def __init__(
        self, options: PoolOptions, site: WorkerSite, open_tier: _OpenTier | None = None
    ) -> None:
        super().__init__(_open_cache(options, site, open_tier), options, site)


class DiskPool(MemoryPool):
    """A ``MemoryPool`` with a disk as its lower tier."""

    def __init__(self, options: MemoryOptions, site: WorkerSite) -> None:
        pool, rate = site.pool, options.disk_write_bytes_per_s
        self._share = DiskShare(
            folder=open_folder(options.disk_path),
            capacity_bytes=int((options.disk_capacity_bytes or 0) * pool.share),
            write_bytes_per_s=float((rate or disk.DEFAULT_WRITE_BYTES_PER_S) * pool.share),
            has_budget=options.has_write_budget,
            dp_index=site.dp_index,
            rank=pool.ranks[0],
            rank_count=site.rank_count if site.pools else len(site.all_pools),
            pools=site.pools,
            shards=site.shards,
            engine=site.instance,
        )
        if site.rank == site.pools_on_host[0].ranks[0]:
            for line in describe_leftovers(options.disk_path):
                logger.warning("%s", line)
        self._tier: DiskTier | None = None
        super().__init__(options, site, self._open_tier)

    def _open_tier(self, host: LocalManager, memory: memoryview) -> DiskTier:
        self._tier = DiskTier(self._share, host, memory)
        return self._tier

    def enter_epoch(self, start: EpochStart) -> None:
        """Tells the disk tier which epoch the scheduler is in now. See ``FollowsEpochs``."""
        if self._tier is not None:
            self._tier.enter_epoch(start)

    def begin_shutdown(self) -> None:
        """See ``WritesBehind``."""
        if self._tier is not None:
            self._tier.begin_shutdown()

    def register(self, memory: KVMemory) -> None:
        disk.require_room(self._share.capacity_bytes, [one.object_bytes for one in memory.layouts])
        super().register(memory)


class StorePool(MemoryPool):
    """A ``MemoryPool`` with a store as its lower tier."""

    def __init__(self, options: MemoryOptions, site: WorkerSite) -> None:
        url, pool = StoreUrl.parse(options.store_url), site.pool
        capacity_bytes = options.store_capacity_bytes or 0
        self._share = StoreShare(
            str(url), url.open(), capacity_bytes, pool.ranks[0], float(pool.share)
        )
        self._tier: StoreTier | None = None
        super().__init__(options, site, self._open_tier)

    def _open_tier(self, host: LocalManager, memory: memoryview) -> StoreTier:
        self._tier = StoreTier(self._share, host, memory)
        return self._tier

    def begin_shutdown(self) -> None:
        """See ``WritesBehind``."""
        if self._tier is not None:
            self._tier.begin_shutdown()

    def register(self, memory: KVMemory) -> None:
        store.require_room(self._share.capacity_bytes, [one.object_bytes for one in memory.layouts])
        super().register(memory)
        if self._tier is not None:
            self._tier.serve(memory.namespace)


class MemoryBackend(Backend):
    """Opens a ``MemoryPool``, a ``DiskPool`` or a ``StorePool``."""

    api = BACKEND_API
    options_type = MemoryOptions
    follows_sleep_mode = True
    follows_shards = True
    restores_canonical_kv = True
    # ``CacheManager.lookup`` takes no lock and about 0.1 microseconds a key.
    contains_is_local = True

    @classmethod
    def check_available(cls) -> None:
        require_torch()

    @classmethod
    def check_host(cls, options: MemoryOptions, site: HostSite) -> None:
        if cls.has_disk(options) and not site.load_async:
            name, what = ("store_url", "store") if options.store_url else ("disk_path", "disk")
            raise ConfigError(
                f"option load_async is false and {name} is set: a step would wait for the {what}; "
                "remove load_async"
            )
        if options.store_url and site.has_workers:
            StoreUrl.parse(options.store_url).check()
        disk.require_plausible(options.disk_capacity_bytes, site.rank_count)
        options.share_bytes(site.rank_count)  # Refuses a pool that is too small.
        if options.disk_path and site.has_workers:
            for flaw in check_volume(options.disk_path).flaws:
                logger.warning("%s", flaw)

    @classmethod
    def footprint(cls, options: MemoryOptions, site: HostSite) -> Footprint:
        return options.footprint(site)

    @classmethod
    def keeps_one_copy(cls, options: MemoryOptions) -> bool:
        chosen = options.dedup_tp_replicated_kv
        return not is_rocm() if chosen is None else chosen

    @classmethod
    def exclusive_bytes(cls, options: MemoryOptions, rank_count: int) -> int:
        if options.eviction_policy == "lru":
            return 0
        return options.share_bytes(rank_count) * rank_count

    @classmethod
    def restorable_bytes(cls, options: MemoryOptions, rank_count: int) -> int:
        below = options.disk_capacity_bytes or options.store_capacity_bytes or 0
        return max(options.share_bytes(rank_count) * rank_count, below)

    @classmethod
    def open_history(cls, options: MemoryOptions, namespace: bytes) -> History:
        """Returns a private table of the block hashes that this engine's requests have used."""
        return History(is_only_user=True)

    @classmethod
    def has_disk(cls, options: MemoryOptions) -> bool:
        return bool(options.disk_path or options.store_url)

    @classmethod
    def is_lasting(cls, options: MemoryOptions) -> bool:
        return cls.has_disk(options)

    @classmethod
    def open_epoch(cls, options: MemoryOptions) -> SharedEpoch | None:
        if not options.disk_path:
            return None
        folder = open_folder(options.disk_path)
        return None if folder.is_newer else open_disk_epoch(options.disk_path, folder)

    @classmethod
    def record_resets(cls, options: MemoryOptions, namespace: bytes) -> StoreEpoch | None:
        """See ``RecordsResets``."""
        url = options.store_url
        return StoreEpoch(StoreUrl.parse(url).open, namespace) if url else None

    @classmethod
    def list_kv_on_disk(cls, options: MemoryOptions, dp_index: int) -> list[StoredKV] | None:
        return survey(open_folder(options.disk_path), dp_index) if options.disk_path else None

    @classmethod
    def label_kv_on_disk(
        cls, options: MemoryOptions, namespace: bytes, manifest: Mapping[str, Any], model: str
    ) -> None:
        if options.disk_path:
            open_folder(options.disk_path).save_manifest(namespace, manifest, model)
        elif options.store_url:
            save_label(StoreUrl.parse(options.store_url).open(), namespace, manifest, model)

    @classmethod
    def open_worker(cls, options: MemoryOptions, site: WorkerSite) -> MemoryPool:
        if options.store_url:
            return StorePool(options, site)
        return (DiskPool if options.disk_path else MemoryPool)(options, site)
