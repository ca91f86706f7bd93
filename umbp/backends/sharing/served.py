# SPDX-License-Identifier: Apache-2.0
"""One pool in a server: the cache and the disk of ``memory``, for one rank of all engines."""

import itertools
import resource
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import attrs
import msgspec

from umbp.backends.base import PoolStats, Prefix, PrefixUse
from umbp.backends.cache.base import Chain, Tier
from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.tier import DiskTier
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.policies.priority import PriorityPolicy
from umbp.backends.cache.server import CacheServer
from umbp.backends.cache.store.tier import StoreShare, StoreTier
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.cache.tiered import TieredManager
from umbp.backends.shared_epoch import EpochStart
from umbp.backends.sharing.holds import HOLDS_MAX, HoldLeases
from umbp.backends.sharing.mapping import PoolMapping
from umbp.backends.sharing.messages import Layout, Place
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import ConfigError
from umbp.machine import limits
from umbp.utils.threads import DaemonExecutor

GPU_GRACE_S: Final = 10.0
"""How long a worker's objects stay pinned after its connection has ended. A GPU may finish its
queued copies after Linux has closed the sockets of a killed worker."""

CLOSE_S: Final = 10.0
"""How long a server that ends may write to its disk."""

_MAPPING_S: Final = 2.0
"""How long a pool waits for its page tables before it opens. A large pool fills the rest later."""

_RETRY_S: Final = 0.05
_SWITCH_S: Final = 0.001
"""The server's GIL switch interval, which a lookup waits for each busy thread. Python's default is
five times as long."""


class _TiersOfEngines(TieredManager):
    def __init__(self, host: LocalManager, tier: Tier) -> None:
        super().__init__(host, tier, holds_max=HOLDS_MAX)
        self._clock = itertools.count(1.0)
        self._hears_of_ends = False

    def refresh(self, prefix: Prefix, timeout_s: float | None = None) -> list[bool]:
        # Each engine counts requests by itself, so its priorities mean nothing to the others.
        if prefix.use is PrefixUse.IDLE:
            prefix = attrs.evolve(prefix, priority=next(self._clock))
            self._hears_of_ends = True
        return super().refresh(prefix, timeout_s)

    def _note_reuse(self, chains: Sequence[Chain]) -> None:
        # The end of the request gives its prompt the highest priority, so one refresh is enough.
        promoted = self.tier.promoted
        was_read = promoted and not all(promoted.isdisjoint(one.keys) for one in chains)
        if was_read or not self._hears_of_ends:
            super()._note_reuse(chains)


class ServedPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The settings from which a server opens one of its pools.

    Attributes:
        rank: The first rank of the pool.
        span: Where it begins and ends in the server's memory file.
        folder: umbp's folder on the disk. Empty: the pool has no disk.
        engine: A name that all pools of the server have.
    """

    socket: str
    rank: int
    layout: Layout
    span: tuple[int, int]
    settings: PoolSettings
    folder: str
    engine: str
    has_gpu: bool

    @property
    def disk(self) -> DiskShare | None:
        if not self.folder:
            return None
        share = self.layout.pool_of(self.rank).share
        return DiskShare(
            folder=DiskFolder(Path(self.folder)),
            capacity_bytes=int((self.settings.disk_capacity_bytes or 0) * share),
            write_bytes_per_s=float(self.settings.disk_write_bytes_per_s * share),
            has_budget=self.settings.has_write_budget,
            rank=self.rank,
            rank_count=self.layout.rank_count,
            pools=self.layout.pools,
            shards=self.layout.shards,
            engine=self.engine,
        )

    def open_store(self) -> StoreShare | None:
        url, capacity_bytes = self.settings.store_url, self.settings.store_capacity_bytes
        if not capacity_bytes:
            return None
        share = float(self.layout.pool_of(self.rank).share)
        return StoreShare(url, StoreUrl.parse(url).open(), capacity_bytes, self.rank, share)


class News(msgspec.Struct, frozen=True):
    stats: PoolStats
    evictions: list[bytes]


class Pool(Protocol):
    """A pool as its server sees it. Thread-safe. Raises ``OSError`` once its process has ended."""

    def admit(self, sizes: Sequence[int], own: bytes, earlier: Sequence[bytes]) -> Place:
        """Registers a rank's object sizes, and returns the pool's location in the server's memory.

        The disk's KV of the ``earlier`` namespaces then counts as that of namespace ``own``.
        """

    def note_engines(self, count: int) -> None:
        """Tells the pool's disk how many engines use it, so that it runs more calls at once.

        Does not wait.
        """

    def follow(self, namespace: bytes, entered: Sequence[EpochStart], left: Sequence[int]) -> News:
        """Applies an engine's changes of epoch, and returns the pool's statistics and evictions.

        It drops the KV that ``namespace`` has in the ``left`` epochs, and ends the expired holds.
        """

    def forget_requests(self, name: str) -> None:
        """Ends a rank's holds and reads, so that it takes no room from others. Does not wait."""

    def close(self, timeout_s: float) -> None:
        """Ends all connections, and writes to the disk what it lacks."""


class ServedPool(Pool):
    """Runs one pool of a server in this process: its part of ``memory``, its disk and socket."""

    def __init__(self, plan: ServedPlan, memory: int) -> None:
        span, disk, store = range(*plan.span), plan.disk, plan.open_store()
        self._server = _listen(plan, memory)
        policy = partial(PriorityPolicy, keeps_new=True, holds_max=HOLDS_MAX)
        self._host = LocalManager(len(span), policy, piece_bytes=limits.PIECE_BYTES)
        self._mapping: PoolMapping | None = None
        self._disk: DiskTier | None = None
        self._store: StoreTier | None = None
        if disk or store:
            self._mapping = mapping = PoolMapping(memory, span, ranks_allocate=plan.has_gpu)
            self._disk = DiskTier(disk, self._host, mapping.memory) if disk else None
            self._store = StoreTier(store, self._host, mapping.memory) if store else None
            mapping.wait(_MAPPING_S)
        tier = self._disk or self._store
        self._manager = _TiersOfEngines(self._host, tier) if tier else self._host
        self._sweeper = DaemonExecutor(1, "umbp-sweep")
        self._ended: set[tuple[int, bytes]] = set()
        self._lock = threading.Lock()
        self._leases = HoldLeases()
        self._releaser = DaemonExecutor(1, "umbp-release")
        self._server.serve(self._manager, self._leases.note)
        self._place = Place(self._server.generation, span.start, len(span), bool(tier))

    def admit(self, sizes: Sequence[int], own: bytes, earlier: Sequence[bytes]) -> Place:
        with self._lock:
            self._manager.register(sizes)
            if earlier:
                self._manager.adopt_namespaces(own, earlier)
        if self._store is not None:
            self._store.serve(own)
        return self._place

    def note_engines(self, count: int) -> None:
        if self._disk is not None:
            self._disk.note_engines(count)

    def follow(self, namespace: bytes, entered: Sequence[EpochStart], left: Sequence[int]) -> News:
        self._end_holds(self._leases.take_expired())
        with self._lock:
            if self._disk is not None:
                for start in entered:
                    self._disk.enter_epoch(start)
            if (tier := self._disk or self._store) is not None:
                for epoch in left:
                    tier.drop_epoch(epoch)
            for ended in {(epoch, namespace) for epoch in left} - self._ended:
                self._ended.add(ended)
                with suppress(RuntimeError):
                    self._sweeper.submit(self._sweep, ended)
            return News(self._manager.stats(), self._manager.take_evictions())

    def forget_requests(self, name: str) -> None:
        self._end_holds(self._leases.take_of(name))

    def ping(self) -> None:
        """Waits for the lock that each transfer needs, and never for the disk."""
        with self._host.keeping(()):
            pass

    def close(self, timeout_s: float) -> None:
        self._server.close()
        for threads in (self._sweeper, self._releaser):
            threads.shutdown(wait=False, cancel_futures=True)
        if self._mapping is not None:
            self._mapping.close()
            self._manager.close(timeout_s)

    def _end_holds(self, prefix_ids: Sequence[str]) -> None:
        with suppress(RuntimeError):  # The pool is closed.
            for one in prefix_ids:
                self._releaser.submit(self._manager.refresh, Prefix((), PrefixUse.RUNNING, one))

    def _sweep(self, ended: tuple[int, bytes]) -> None:
        self._ended.discard(ended)
        self._host.drop_epoch(*ended)


def _listen(plan: ServedPlan, memory: int) -> CacheServer:
    """Opens a pool's socket. Retries for ``CLOSE_S``, because the last server may still have it."""
    give_up_s, grace_s = time.monotonic() + CLOSE_S, GPU_GRACE_S if plan.has_gpu else 0.0
    while True:
        try:
            return CacheServer(Path(plan.socket), 0, memory=memory, grace_s=grace_s)
        except ConfigError:
            if time.monotonic() > give_up_s:
                raise
        time.sleep(_RETRY_S)


def use_whole_process() -> None:
    """Shortens the GIL's switch interval, and raises the limit of open files, for a server."""
    sys.setswitchinterval(_SWITCH_S)
    # It has the sockets of all engines, and the disk's files.
    with suppress(OSError, ValueError):
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
