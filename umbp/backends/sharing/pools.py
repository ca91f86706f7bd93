# SPDX-License-Identifier: Apache-2.0
"""Divides a server's memory and disk among the ranks of its first engine.

Each pool is what one of backend ``memory`` would be, so the two can use the same disk. Later
engines must have the same ranks, and objects of the same sizes.
"""

import os
import secrets
from collections.abc import Iterator
from functools import partial

from umbp.backends.base import PoolSite
from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.memory_file import create_memory_file
from umbp.backends.cache.slabs import DEFAULT_ALIGNMENT_BYTES, rounded
from umbp.backends.host import disk, huge_file, pool_file, store
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.messages import Join, Place
from umbp.backends.sharing.pool_process import PoolProcess
from umbp.backends.sharing.served import Pool, ServedPlan, ServedPool
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import ConfigError
from umbp.machine import huge_pages
from umbp.options import format_size
from umbp.utils.threads import DaemonExecutor


class ServedPools:
    """Owns a server's memory file, and divides it into pools for the ranks of an engine.

    Only one thread at a time may call ``check``.

    Attributes:
        first: The first rank that has passed ``check``.
        fault: Why the pools can serve no more hits, if so.
    """

    def __init__(self, address: Address, settings: PoolSettings, folder: DiskFolder | None) -> None:
        self.first: Join | None = None
        self.fault = ""
        self._address = address
        self._settings = settings
        self._folder = folder
        self._is_huge = settings.use_hugepages is not False
        self._is_allocated = False
        try:
            self._memory = self._create_memory()
        except ConfigError as error:
            self._memory = self._without_huge_pages(error)
        self._pools: dict[int, Pool] = {}
        self._is_open = False
        self._sizes: dict[int, tuple[int, ...]] = {}

    def allocate(self) -> Iterator[int]:
        """Allocates the pools' memory now, in this process. Yields how many bytes it has so far."""
        if self._is_huge:
            yield from huge_file.allocate(self._memory)
            self._is_allocated = True
            return
        total = self._settings.capacity_bytes
        try:
            yield from pool_file.allocate(self._memory, total)
        except OSError as error:
            raise ConfigError(
                f"a pool of {format_size(total)} cannot be allocated ({error.strerror}); lower "
                "option capacity_bytes"
            ) from error

    def check(self, join: Join) -> None:
        """Raises ``ConfigError`` if the server cannot hold this rank's KV.

        The first rank to pass fixes the server's layout, and the first of each pool its object
        sizes.
        """
        settings, pool = self._settings, join.layout.pool_of(join.rank)
        other = "give it a server of its own with another address, or restart this server"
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
        if settings.store_capacity_bytes:
            store.require_room(settings.store_capacity_bytes, sizes)
        self.first = self.first or join
        self._sizes[pool.ranks[0]] = sizes

    def open(self) -> None:
        """Divides the memory into pools for the first engine's ranks, and opens these pools.

        That takes up to ten seconds with a large disk. Several pools get a process each, which ends
        with the caller's thread. If required huge pages are refused, it only sets ``fault``.
        """
        assert self.first is not None
        try:
            self._allocate_huge_pages()
        except ConfigError as error:
            self.fault = str(error)
            return
        layout, engine, end = self.first.layout, secrets.token_hex(8), 0
        plans = []
        for pool in layout.pools:
            begin = rounded(end, huge_pages.PAGE_BYTES)
            plans.append(
                ServedPlan(
                    socket=os.fspath(self._address.beside(pool.ranks[0])),
                    rank=pool.ranks[0],
                    layout=layout,
                    span=(begin, end := begin + self._bytes_of(pool)),
                    settings=self._settings,
                    folder=os.fspath(self._folder.path) if self._folder else "",
                    engine=engine,
                    has_gpu=self.first.has_gpu,
                )
            )
        os.ftruncate(self._memory, end)
        for plan in plans:
            self._pools[plan.rank] = (
                PoolProcess(plan, self._memory, partial(self._note_end, plan.rank))
                if len(plans) > 1
                else ServedPool(plan, self._memory)
            )
        for one in self._pools.values():
            if isinstance(one, PoolProcess):
                one.wait_until_open()
        self._is_open = True

    def admit(self, join: Join) -> tuple[Pool, Place] | None:
        """Prepares a rank's pool, and returns it with its location, or None before ``open``."""
        if not self._is_open:
            return None
        first = join.layout.pool_of(join.rank).ranks[0]
        pool = self._pools[first]
        return pool, pool.admit(self._sizes[first], join.namespace, join.earlier)

    def close(self, timeout_s: float) -> None:
        """Closes all pools at once, because they write the same prompts to the disk."""
        pools = list(self._pools.values())
        with DaemonExecutor(len(pools), "umbp-close") as threads:
            list(threads.map(lambda one: one.close(timeout_s), pools))
        os.close(self._memory)

    def _bytes_of(self, pool: PoolSite) -> int:
        if self._is_huge:
            # A rank maps exactly this much, and could never unmap a part of a page.
            return int(self._settings.huge_page_count * pool.share) * huge_pages.PAGE_BYTES
        return int(self._settings.capacity_bytes * pool.share)

    def _create_memory(self) -> int:
        if self._is_huge:
            return huge_file.reserve(self._settings.huge_page_count)
        return create_memory_file("umbp")

    def _without_huge_pages(self, error: ConfigError) -> int:
        huge_pages.refuse_or_warn(str(error), is_required=bool(self._settings.use_hugepages))
        self._is_huge = False
        return self._create_memory()

    def _allocate_huge_pages(self) -> None:
        """Allocates the file's huge pages, which, unlike normal ones, cannot be left to engines.

        If Linux refuses them and they are not required, it makes a file of normal pages instead.
        """
        try:
            if self._is_huge and not self._is_allocated:
                huge_file.allocate_and_log(self._memory)
        except ConfigError as error:
            huge, self._memory = self._memory, self._without_huge_pages(error)
            os.close(huge)

    def _note_end(self, rank: int, status: int) -> None:
        self.fault = (
            self.fault or f"the process of rank {rank}'s pool has ended with status {status}"
        )


def _listed(sizes: tuple[int, ...]) -> str:
    return " and ".join(f"{size:,}" for size in sorted(set(sizes)))
