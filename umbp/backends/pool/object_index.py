# SPDX-License-Identifier: Apache-2.0
"""The index of a pool: which objects it has, where they are, and which to evict first.

The index copies no bytes. To store, call ``reserve``, copy the bytes, and call ``publish``. To
load, call ``pin``, copy the bytes, and call ``unpin``. The index is not locked during the copy.
Lookups and evictions see an object only after ``publish``.
"""

import threading
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Sequence
from typing import Final

import attrs
import msgspec
import numpy as np

from umbp.backends.base import Int64Array, PoolStats
from umbp.backends.pool.arena import Arena
from umbp.backends.pool.history import EvictionHistory

EVICTIONS_KEPT_MAX: Final = 65_536
"""How many evicted keys are kept for ``take_evictions``. Beyond that, the oldest are dropped."""

PROTECTED_SHARE_MAX: Final = 0.75
"""A pool protects at most this share of its objects, so that new prompts have room."""


@attrs.define(eq=False)
class _Object:
    """Where an object is in the pool, and how many readers it has now."""

    offset: int
    object_bytes: int
    is_reused: bool  # It was loaded, or stored again after an eviction.
    was_loaded: bool = False
    reader_count: int = 0


class Reservation(msgspec.Struct, frozen=True, eq=False, tag=True):
    """Room in the pool for the new objects of a store. Objects in ``rejected_keys`` got no room.

    Attributes:
        positions: int64[reserved], index of each object in the argument ``keys`` of ``reserve``.
        offsets: int64[reserved], where each object goes in the pool.
    """

    positions: Int64Array
    keys: tuple[bytes, ...]
    offsets: Int64Array
    object_bytes: int
    rejected_keys: tuple[bytes, ...]


class Pins(msgspec.Struct, frozen=True, eq=False, tag=True):
    """Objects that cannot be evicted until ``unpin``.

    Attributes:
        offsets: int64[objects], the positions of the objects in the pool, in bytes.
        missing_keys: Keys without an object of the right size. If there are any, nothing is pinned.
    """

    keys: tuple[bytes, ...]
    offsets: Int64Array
    missing_keys: tuple[bytes, ...] = ()


@attrs.define(eq=False)
class ObjectIndex:
    """Finds objects by key, and evicts the least recently used objects first. Thread-safe.

    A reused object gets a second chance: it moves from the queue ``_recent`` to ``_protected``.
    ``EvictionHistory`` decides how long this second queue may be.
    """

    _arena: Arena
    _protected_share_max: float = PROTECTED_SHARE_MAX
    _history: EvictionHistory = attrs.field(factory=EvictionHistory, init=False)
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    _objects: dict[bytes, _Object] = attrs.field(factory=dict, init=False)
    _recent: OrderedDict[bytes, _Object] = attrs.field(factory=OrderedDict, init=False)
    _protected: OrderedDict[bytes, _Object] = attrs.field(factory=OrderedDict, init=False)
    _evicted_keys: deque[bytes] = attrs.field(
        factory=lambda: deque(maxlen=EVICTIONS_KEPT_MAX), init=False
    )
    _evicted_count: int = attrs.field(default=0, init=False)

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns, for each key, whether its object exists. Never waits."""
        # Takes no lock, because a store may hold it for half a second if it evicts 100,000 small
        # objects for a large one. A dict lookup is atomic. The answers for two keys may be from
        # different moments, because objects can be evicted at any time.
        return list(map(self._objects.__contains__, keys))

    def reserve(self, keys: Sequence[bytes], object_bytes: int) -> Reservation:
        """Makes room for those objects that the pool lacks. Evicts others if necessary.

        If there is too little room, the last objects get none, because a block is useless without
        the blocks before it. Never evicts an object that is in ``keys``.
        """
        with self._lock:
            missing = [position for position, key in enumerate(keys) if key not in self._objects]
            existing = () if len(missing) == len(keys) else frozenset(keys)
            offsets = self._take_room(object_bytes, len(missing), existing)
        # Sorted, so that objects that are adjacent in the job are often adjacent in the pool, too.
        # One call can then copy them.
        offsets.sort()
        positions, left_over = missing[: len(offsets)], missing[len(offsets) :]
        return Reservation(
            np.array(positions, dtype=np.int64),
            tuple(keys[position] for position in positions),
            np.array(offsets, dtype=np.int64),
            object_bytes,
            tuple(keys[position] for position in left_over),
        )

    def publish(self, reservation: Reservation) -> None:
        """Makes stored objects visible to lookups. Their bytes must already be in the pool."""
        with self._lock:
            # Last first, so that the end of a prompt is evicted before its beginning. A block is
            # useless without the blocks before it.
            offsets = reversed(reservation.offsets.tolist())
            for key, offset in zip(reversed(reservation.keys), offsets, strict=True):
                if key in self._objects:
                    # Another thread has stored this key in the meantime. Keep its bytes.
                    self._arena.free_many((offset,))
                else:
                    is_reused = self._evicted_count > 0 and self._history.recall(key)
                    stored = _Object(offset, reservation.object_bytes, is_reused)
                    self._objects[key] = self._recent[key] = stored

    def abandon(self, reservation: Reservation) -> None:
        """Frees the room of a store that failed."""
        with self._lock:
            self._arena.free_many(reservation.offsets.tolist())

    def pin(self, keys: Sequence[bytes], object_bytes: Sequence[int]) -> Pins:
        """Pins all objects of a load, and marks them as just used. If one is missing, pins none."""
        with self._lock:
            objects: list[_Object] = []
            missing: list[bytes] = []
            for key, wanted_bytes in zip(keys, object_bytes, strict=True):
                found = self._objects.get(key)
                if found is None or found.object_bytes != wanted_bytes:
                    missing.append(key)
                else:
                    objects.append(found)
            if missing:
                return Pins((), _int64(()), tuple(missing))
            for pinned in objects:
                pinned.reader_count += 1
            self._use(keys)
        return Pins(tuple(keys), _int64(pinned.offset for pinned in objects))

    def pin_present(self, keys: Sequence[bytes], object_bytes: int, *, is_use: bool) -> Pins:
        """Pins those objects that the pool has. ``is_use`` also marks them as just used."""
        with self._lock:
            found = [
                (key, pinned)
                for key in keys
                if (pinned := self._objects.get(key)) and pinned.object_bytes == object_bytes
            ]
            for _, pinned in found:
                pinned.reader_count += 1
            if is_use:
                self._use([key for key, _ in found])
        return Pins(tuple(key for key, _ in found), _int64(pinned.offset for _, pinned in found))

    def unpin(self, pins: Pins) -> None:
        """Undoes one call of ``pin`` or ``pin_present``."""
        with self._lock:
            for key in pins.keys:  # Nothing evicts a pinned object.
                self._objects[key].reader_count -= 1

    def take_evictions(self) -> list[bytes]:
        """Returns keys evicted since the last call. Only one thread may call it."""
        # Takes no lock, as in ``contains``. Other threads only add keys.
        return [self._evicted_keys.popleft() for _ in range(len(self._evicted_keys))]

    def stats(self) -> PoolStats:
        """Returns how full the pool is. The numbers may be from different moments."""
        return PoolStats(
            capacity_bytes=self._arena.capacity_bytes,
            used_bytes=self._arena.used_bytes,
            object_count=len(self._objects),
            evicted_count=self._evicted_count,
        )

    def clear(self) -> None:
        """Removes every object. Call this only while no object is pinned or reserved."""
        with self._lock:
            self._arena.free_many([gone.offset for gone in self._objects.values()])
            for objects in (self._objects, self._recent, self._protected):
                objects.clear()

    def _use(self, keys: Sequence[bytes]) -> None:
        """Marks objects as just used. The last key will be evicted before the first."""
        for key in reversed(keys):
            self._protected.pop(key, None)
            self._recent[key] = used = self._objects[key]
            self._recent.move_to_end(key)
            used.is_reused = used.was_loaded = True

    def _take_room(self, object_bytes: int, count: int, kept: Collection[bytes]) -> list[int]:
        """Returns up to ``count`` offsets. May evict objects whose key is not in ``kept``."""
        offsets = self._arena.allocate_many(object_bytes, count)
        while len(offsets) < count:
            victims = self._evict((count - len(offsets)) * object_bytes, kept)
            if not victims:
                break
            # Room of the same size is reused directly, without the arena.
            offsets += [victim.offset for victim in victims if victim.object_bytes == object_bytes]
            others = [victim.offset for victim in victims if victim.object_bytes != object_bytes]
            if others:
                self._arena.free_many(others)
                offsets += self._arena.allocate_many(object_bytes, count - len(offsets))
        return offsets

    def _evict(self, size_bytes: int, kept: Collection[bytes]) -> list[_Object]:
        """Evicts and returns objects. Skips pinned objects and those whose key is in ``kept``."""
        victims: dict[bytes, _Object] = {}
        skipped = []
        history, pool_objects = self._history, len(self._objects)
        history.target = min(history.target, self._protected_share_max * pool_objects)
        recent, protected = self._recent, self._protected
        room = int(history.target) - len(protected)
        while size_bytes > 0 and (recent or protected):
            queue = protected if protected and (room < 0 or not recent) else recent
            key, candidate = queue.popitem(last=False)
            if candidate.reader_count or key in kept:
                skipped.append((queue, key))
            elif candidate.is_reused and queue is recent:
                protected[key] = candidate
                room -= 1
            else:
                room += queue is protected
                size_bytes -= candidate.object_bytes
                victims[key] = self._objects.pop(key)
        for queue, key in reversed(skipped):
            queue[key] = self._objects[key]
            queue.move_to_end(key, last=False)
        if self._protected_share_max:
            history.add({key: victim.was_loaded for key, victim in victims.items()}, pool_objects)
        self._evicted_keys.extend(victims)
        self._evicted_count += len(victims)
        return list(victims.values())


def _int64(numbers: Iterable[int]) -> Int64Array:
    return np.fromiter(numbers, dtype=np.int64)
