# SPDX-License-Identifier: Apache-2.0
"""The interfaces of a cache manager, and of a tier below host memory.

A manager moves no bytes. It hands out offsets in the pool's memory, and its callers copy:

    store: ``prepare_store``, copy, ``complete_store``
    load:  ``prepare_load``, copy, ``complete_load``

Between the two calls, the objects are pinned: nothing else gets their memory. No lock is held.
"""

import itertools
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Final, Protocol

import attrs

from umbp.backends.base import Int64Array, PoolStats, Prefix
from umbp.backends.records import PrefillRate

EVICTIONS_KEPT_MAX: Final = 65_536
"""How many evicted keys are kept for ``take_evictions``. Beyond that, the oldest are dropped."""

NO_TICKET: Final = 0
"""The ticket of a ``Placement`` that pins nothing. Completing it does nothing."""


@attrs.frozen(eq=False)
class Chain:
    """Objects of one cache group, in the order of their blocks in a prompt.

    Attributes:
        parent: Key of the block before the first one. None if there is none, or if it is unknown.
        stays_in_memory: A store puts them into host memory even if the lower tier has them.
    """

    keys: Sequence[bytes]
    object_bytes: int
    parent: bytes | None = None
    stays_in_memory: bool = False

    def cut(self, piece: slice) -> "Chain":
        """Returns the objects in ``piece`` as a chain, whose parent is the key before them."""
        positions = range(len(self.keys))[piece]
        return attrs.evolve(self.select(positions[:1]), keys=list(self.keys[piece]))

    def select(self, positions: Sequence[int]) -> "Chain":
        """Returns the objects at these ascending positions, with the parent of the first."""
        parent = self.keys[positions[0] - 1] if positions and positions[0] else self.parent
        return attrs.evolve(self, keys=[self.keys[at] for at in positions], parent=parent)


@attrs.frozen(eq=False)
class Placement:
    """Where the objects of a transfer are in the pool. They stay there until it is completed.

    Attributes:
        ticket: Names the transfer in ``complete_store`` or ``complete_load``.
        positions: For each chain, the indices of the objects to copy, in ascending order.
        offsets: For each chain, where each of these objects begins in the pool, in bytes.
        missing_keys: Objects that a load did not find, or for which a store found no space.
    """

    ticket: int
    positions: tuple[Int64Array, ...] = ()
    offsets: tuple[Int64Array, ...] = ()
    missing_keys: tuple[bytes, ...] = ()


class CacheManager(Protocol):
    """Finds objects, allocates their memory and evicts them. Thread-safe.

    If the manager is in another process, a call raises ``BackendError`` when its deadline passes.
    """

    def register(self, object_sizes: Sequence[int]) -> None:
        """Makes a size class for each size, before any transfer. Later, a new size is an error."""

    def lookup(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns, for each key, whether a tier has its object. Does not lock or refresh."""

    def tiers_of(self, keys: Sequence[bytes]) -> bytes:
        """Returns a byte for each key: 0 if it is missing, 1 in host memory, or ``FROM_DISK``.

        ``FROM_DISK`` also covers an object that was read from the lower tier, and not yet loaded.
        """
        return bytes(self.lookup(keys))

    def only_below(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns, for each key that a lookup has found, whether only the lower tier has it.

        It may also schedule a measurement of that tier's read rate. See
        ``WorkerPool.only_on_disk``.
        """
        return [False] * len(keys)

    def prepare_store(self, chains: Sequence[Chain]) -> Placement:
        """Reserves space for the objects that the cache lacks. May evict objects of other chains.

        A store evicts no earlier block of its own prompt. If there is too little space, the last
        objects get none, and neither do later stores that continue them.
        """

    def complete_store(self, ticket: int, *, is_written: bool = True) -> None:
        """Ends a store: publishes its new objects, refreshes the others, and unpins all.

        Without ``is_written``, it publishes nothing, and frees the reserved space.
        """

    def prepare_load(self, chains: Sequence[Chain], timeout_s: float | None = None) -> Placement:
        """Pins all objects if host memory has them all, and returns where they are.

        Otherwise, it pins none, and the result names the missing keys. Uses no lower tier.

        Raises ``BackendError`` if the manager is busy for longer than ``timeout_s``.
        """

    def pin_present(self, chains: Sequence[Chain]) -> Placement:
        """Pins those objects that host memory has. ``complete_load`` unpins them."""

    def promote(self, chain: Chain, timeout_s: float) -> Placement:
        """Acts like ``prepare_load``, but first reads missing objects from the lower tier.

        Raises ``BackendError`` if that tier fails or is late.
        """

    def complete_load(self, ticket: int, *, is_use: bool = True) -> None:
        """Unpins a load's objects. Ignores a completed ticket.

        With ``is_use``, they count as just used, and a lower tier queues those that it lacks.
        """

    def refresh(self, prefix: Prefix, timeout_s: float | None = None) -> list[bool]:
        """Updates the order of eviction for one prompt. Returns, for each key, whether it exists.

        The prefix of a waiting request may also be read ahead from a lower tier. With
        ``prefix.ignores_disk``, only host memory counts for the result.

        Raises ``BackendError`` if the manager is busy for longer than ``timeout_s``.
        """

    def drop_epoch(self, epoch: int) -> None:
        """Removes the objects of an epoch. Pinned ones keep their memory for now.

        This takes about a second for a million objects. Other calls go on in the meantime.
        """

    def take_evictions(self) -> list[bytes]:
        """Returns keys that have left every tier since the last call. Never waits."""

    def stats(self) -> PoolStats:
        """Returns how full the cache is. Never waits."""

    def adopt_namespaces(self, own: bytes, earlier: Sequence[bytes]) -> None:
        """Makes keys of ``own`` also find the lower tier's objects of ``earlier`` namespaces."""
        return

    def stop_persisting(self) -> None:
        """Keeps all later objects out of tiers that outlive the engine."""

    def close(self, timeout_s: float) -> bool:
        """Returns whether the manager has stopped using the pool's memory. May be called again."""


class Copies(Protocol):
    """What host memory knows of the tier below it. It calls both methods with its lock held."""

    def has(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns, for each key, whether its object has been written."""

    def note_evicted(self, keys: Sequence[bytes], parents: Sequence[bytes | None]) -> None:
        """Tells the tier which objects host memory has evicted, and the parent of each."""


class Tier(Copies, Protocol):
    """Storage below host memory. Thread-safe.

    Only ``promote`` and ``close`` may wait for I/O, and ``write_behind`` at a shutdown.

    A tier copies to and from host memory itself, as a caller of that memory's ``LocalManager``.

    Attributes:
        promoted: The keys in host memory that the tier has read, and that no load has used yet.
        keeps_first_bytes: Whether a store leaves out what the tier has, so that a key's bytes never
            change. A tier that several hosts write to cannot promise that.
        piece_bytes_max: The most that the prefetcher should read at a time.
    """

    promoted: set[bytes]
    keeps_first_bytes: bool = True
    piece_bytes_max: int = 64 << 20

    def register(self, object_sizes: Sequence[int]) -> None:
        """Tells the tier the size of an object of each cache group."""
        return

    def adopt_namespaces(self, own: bytes, earlier: Sequence[bytes]) -> None:
        """Makes keys of the namespace ``own`` also find the objects of ``earlier`` namespaces."""
        return

    def object_bytes(self, key: bytes) -> int:
        """Returns the size of an object, or 0 if the tier lacks it."""

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns, for each key, whether ``promote`` would find its object."""

    def write_behind(self, chains: Sequence[Chain], *, is_reuse: bool = False) -> None:
        """Refreshes the objects that the tier has, and queues the others for writing.

        The manager calls this after each store, and with ``is_reuse`` after each load. Host memory
        may lack any object.
        """

    def refresh(self, keys: Sequence[bytes], priority: float | None = None) -> None:
        """Refreshes the objects that the tier has, and queues the others at this priority.

        Higher priorities are written first. Without one, the objects get the highest so far.
        """

    def note_prefill(self, prefill: PrefillRate) -> None:
        """Tells the tier how fast an engine of the pool computes KV."""
        return

    def promote(self, chain: Chain, deadline_s: float) -> None:
        """Reads the objects that host memory lacks, as many as fit, or raises ``BackendError``.

        Until this returns, the manager keeps the chain's objects from being evicted again.
        """

    def bytes_within(self, seconds: float) -> int:
        """Returns how many bytes the tier reads in this time. Huge if its rate is unknown."""

    def sample(self, keys: Sequence[bytes], *, were_read: bool) -> bool:
        """Times reads of these equal-sized objects in the background if the read rate is in doubt.

        Returns True if there is nothing to measure, and False if the caller should call again. With
        ``were_read``, a load or a measurement has just read the tier, so a rate that is merely old
        is not measured.
        """

    def drop_epoch(self, epoch: int) -> None:
        """Frees the objects of an epoch in the background, unless other engines are still in it."""

    def take_evictions(self) -> list[bytes]:
        """Returns keys deleted since the last call. The list may be incomplete."""

    def counts(self) -> Mapping[str, int]:
        """Returns counters and gauges. See ``PoolStats.disk``."""

    def stop_writing(self) -> None:
        """Makes ``write_behind`` and ``refresh`` queue nothing from now on."""

    def close(self, timeout_s: float) -> bool:
        """Writes what is queued. Returns whether the tier has stopped using host memory."""


def found_below(
    keys: Sequence[bytes], in_host: list[bool], ask: Callable[[Sequence[bytes]], list[bool]]
) -> list[int]:
    """Returns the positions in ``keys`` of the objects that only the lower tier has.

    ``in_host`` says which keys host memory has. ``ask`` looks the others up in the lower tier.
    """
    if all(in_host):
        return []
    lacking = list(itertools.compress(itertools.count(), map(operator.not_, in_host)))
    return list(itertools.compress(lacking, ask([keys[at] for at in lacking])))
