# SPDX-License-Identifier: Apache-2.0
"""One pool in a server: the cache and the disk of ``memory``, for one rank of all engines."""

import itertools
import mmap
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.tier import DiskTier
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.policies.lru import LruPolicy
from umbp.backends.cache.server import CacheServer
from umbp.backends.cache.tiered import TieredManager
from umbp.backends.host import limits
from umbp.backends.shared_epoch import EpochStart
from umbp.backends.sharing.messages import Place
from umbp.threads import DaemonExecutor

GPU_GRACE_S: Final = 10.0
"""A GPU may finish its queued copies after Linux has closed the sockets of a killed worker."""


class _TiersOfEngines(TieredManager):
    def __init__(self, host: LocalManager, tier: DiskTier) -> None:
        super().__init__(host, tier)
        self._clock = itertools.count(1.0)

    def touch(self, prefix: Prefix, timeout_s: float | None = None) -> list[bool]:
        # Each engine counts requests by itself, so its priorities mean nothing to the others.
        if prefix.use is PrefixUse.IDLE:
            prefix = attrs.evolve(prefix, priority=next(self._clock))
        return super().touch(prefix, timeout_s)

    def forget_requests(self, id_start: str) -> None:
        self._prefetcher.forget(id_start)


class ServedPool:
    """Serves ``span`` of the file ``memory`` at ``path``. Thread-safe."""

    def __init__(
        self, path: Path, memory: int, span: range, disk: DiskShare | None, *, has_gpu: bool
    ) -> None:
        self._host = LocalManager(len(span), LruPolicy, piece_bytes=limits.PIECE_BYTES)
        self._disk = DiskTier(disk, self._host, _mapped(memory, span)) if disk else None
        self.manager = _TiersOfEngines(self._host, self._disk) if self._disk else self._host
        self._sweeper = DaemonExecutor(1, "umbp-sweep")
        self._ended: set[tuple[int, bytes]] = set()
        self._server = CacheServer(
            path, len(span), memory=memory, grace_s=GPU_GRACE_S if has_gpu else 0.0
        )
        self._server.serve(self.manager)
        self.place = Place(self._server.generation, span.start, len(span), bool(disk))

    def follow(self, namespace: bytes, entered: Sequence[EpochStart], left: Sequence[int]) -> None:
        """Follows one engine's resets. Other namespaces may stay in an epoch that it has left."""
        if self._disk is not None:
            for start in entered:
                self._disk.enter_epoch(start)
            for epoch in left:
                self._disk.drop_epoch(epoch)
        for ended in {(epoch, namespace) for epoch in left} - self._ended:
            self._ended.add(ended)
            with suppress(RuntimeError):
                self._sweeper.submit(self._sweep, ended)

    def forget_requests(self, name: str) -> None:
        """Stops to read ahead for the requests of a rank, so that it takes no room from others."""
        if isinstance(self.manager, _TiersOfEngines):
            self.manager.forget_requests(name)

    def close(self, timeout_s: float) -> None:
        """Ends all connections, and writes to the disk what it lacks."""
        self._server.close()
        self._sweeper.shutdown(wait=False, cancel_futures=True)
        if self._disk is not None:
            self.manager.close(timeout_s)

    def _sweep(self, ended: tuple[int, bytes]) -> None:
        self._ended.discard(ended)
        self._host.drop_epoch(*ended)


def _mapped(memory: int, span: range) -> memoryview:
    mapping = mmap.mmap(memory, len(span), offset=span.start)
    # A core dump with the pool would take hours, and reveal prompts.
    for advice in (mmap.MADV_HUGEPAGE, mmap.MADV_DONTDUMP):
        with suppress(OSError):
            mapping.madvise(advice)
    return memoryview(mapping)
