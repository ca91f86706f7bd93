# SPDX-License-Identifier: Apache-2.0
"""Divides a server's memory and disk among the ranks of its first engine.

Each pool is what one of backend ``memory`` would be, so the two can use the same disk. Later
engines must have the same ranks, and objects of the same sizes.
"""

import errno
import os
import secrets
from collections.abc import Iterator
from typing import Final

from umbp.backends.base import PoolSite
from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.memory_file import create_memory_file
from umbp.backends.cache.slabs import DEFAULT_ALIGNMENT_BYTES, rounded
from umbp.backends.host import disk
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.messages import Join, Layout
from umbp.backends.sharing.served import ServedPool
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import ConfigError
from umbp.options import format_size
from umbp.threads import DaemonExecutor

_HUGE_PAGE_BYTES: Final = 2 << 20
_ALLOCATION_BYTES: Final = 1 << 30


class ServedPools:
    """Has a server's memory. Only one thread at a time may call ``check`` or ``find``.

    Attributes:
        first: The first rank that has passed ``check``.
    """

    def __init__(self, address: Address, settings: PoolSettings, folder: DiskFolder | None) -> None:
        self.first: Join | None = None
        self._address = address
        self._settings = settings
        self._folder = folder
        self._memory = create_memory_file("umbp")
        self._by_rank: dict[int, ServedPool] = {}
        self._sizes: dict[int, tuple[int, ...]] = {}

    def allocate(self) -> Iterator[int]:
        """Takes the memory for this process's container. Yields how many bytes it has so far."""
        total = self._settings.capacity_bytes
        for begin in range(0, total, _ALLOCATION_BYTES):
            yield begin
            try:
                os.posix_fallocate(self._memory, begin, min(_ALLOCATION_BYTES, total - begin))
            except OSError as error:
                if error.errno == errno.EOPNOTSUPP:
                    return
                raise ConfigError(
                    f"a pool of {format_size(total)} cannot be allocated ({error.strerror}); lower "
                    "option capacity_bytes"
                ) from error

    def check(self, join: Join) -> None:
        """Raises ``ConfigError`` if the server cannot hold this rank's KV."""
        settings, pool = self._settings, join.layout.pool_of(join.rank)
        other = "give it a server of its own with another address, or restart this server"
        if join.disk_path not in (None, settings.disk_path):
            raise ConfigError(
                f"option disk_path is {join.disk_path!r}, but the server at {self._address} has "
                f"{settings}; give all its engines the same disk_path"
            )
        layout = (self.first or join).layout
        if layout != join.layout:
            held, wanted = layout.rank_count, join.layout.rank_count
            how = f"has {held} rank{'s' * (held > 1)}, and this engine has {wanted}"
            how = "spreads its KV over its ranks in another way" if held == wanted else how
            raise ConfigError(f"the server at {self._address} holds a model that {how}; {other}")
        sizes = self._sizes.get(pool.ranks[0], join.object_sizes)
        if not set(join.object_sizes) <= set(sizes):
            raise ConfigError(
                f"the server at {self._address} holds a model whose KV blocks have "
                f"{_listed(sizes)} bytes, and this engine's have {_listed(join.object_sizes)}; "
                f"{other}"
            )
        if rounded(max(sizes), DEFAULT_ALIGNMENT_BYTES) > self._bytes_of(pool):
            raise ConfigError(
                f"the server at {self._address} has {format_size(self._bytes_of(pool))} for each "
                f"rank, less than one KV block, {format_size(max(sizes), round_up=True)}; raise "
                "its capacity_bytes"
            )
        if settings.disk_capacity_bytes:
            disk.require_room(int(settings.disk_capacity_bytes * pool.share), sizes)
        self.first = self.first or join
        self._sizes[pool.ranks[0]] = sizes

    def open(self) -> None:
        """Opens the pools of ``first``. That takes up to ten seconds with a large disk."""
        assert self.first is not None
        layout, engine, spans, end = self.first.layout, secrets.token_hex(8), [], 0
        for pool in layout.pools:
            begin = rounded(end, _HUGE_PAGE_BYTES)
            spans.append(range(begin, end := begin + self._bytes_of(pool)))
        os.ftruncate(self._memory, end)
        has_gpu = self.first.has_gpu

        def open_one(pool: PoolSite, span: range) -> ServedPool:
            path, share = self._address.beside(pool.ranks[0]), self._share(layout, pool, engine)
            return ServedPool(path, self._memory, span, share, has_gpu=has_gpu)

        with DaemonExecutor(len(spans), "umbp-open") as threads:
            opened = zip(layout.pools, threads.map(open_one, layout.pools, spans), strict=True)
            self._by_rank = {rank: one for pool, one in opened for rank in pool.ranks}

    def find(self, join: Join) -> ServedPool | None:
        """Returns the pool of a rank that has passed ``check``, or None before ``open``."""
        if (pool := self._by_rank.get(join.rank)) is not None:
            pool.manager.register(self._sizes[join.layout.pool_of(join.rank).ranks[0]])
            if join.earlier:
                pool.manager.adopt_namespaces(join.namespace, join.earlier)
        return pool

    def close(self, timeout_s: float) -> None:
        """Closes all pools at once, because they write the same prompts to the disk."""
        pools = set(self._by_rank.values())
        with DaemonExecutor(len(pools), "umbp-close") as threads:
            list(threads.map(lambda one: one.close(timeout_s), pools))
        os.close(self._memory)

    def _bytes_of(self, pool: PoolSite) -> int:
        return int(self._settings.capacity_bytes * pool.share)

    def _share(self, layout: Layout, pool: PoolSite, engine: str) -> DiskShare | None:
        if self._folder is None:
            return None
        return DiskShare(
            folder=self._folder,
            capacity_bytes=int((self._settings.disk_capacity_bytes or 0) * pool.share),
            write_bytes_per_s=float(self._settings.disk_write_bytes_per_s * pool.share),
            rank=pool.ranks[0],
            rank_count=layout.rank_count,
            pools=layout.pools,
            shards=layout.shards,
            engine=engine,
        )


def _listed(sizes: tuple[int, ...]) -> str:
    return " and ".join(f"{size:,}" for size in sorted(set(sizes)))
