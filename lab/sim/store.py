# SPDX-License-Identifier: Apache-2.0
"""A bounded dictionary of stored objects, which ranks and engines may share."""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from lab.sim.memory import StoredPage
from umbp.backends.base import EpochSource

_EVICTIONS_MAX: Final = 1 << 16
"""Without KV events, no one takes them."""


class SimEpoch(EpochSource):
    """The epoch of engines that share their stores, as with a ``standalone`` server."""

    def __init__(self) -> None:
        self._epoch = 0

    def current(self) -> int:
        return self._epoch

    def advance(self) -> int:
        self._epoch += 1
        return self._epoch


class SimStore:
    """Objects by key. When it is full, it evicts the least recently used one.

    Args:
        capacity_objects: How many objects it holds.
        check: Checks each new key and its content.
    """

    def __init__(self, capacity_objects: int, check: Callable[[bytes, StoredPage], None]) -> None:
        self._capacity = capacity_objects
        self._objects: OrderedDict[bytes, StoredPage] = OrderedDict()
        self.check = check
        self._evictions: deque[bytes] = deque(maxlen=_EVICTIONS_MAX)
        self.evicted_count = 0
        self.pins: Counter[bytes] = Counter()

    def __len__(self) -> int:
        return len(self._objects)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._objects)

    def __contains__(self, key: bytes) -> bool:
        return key in self._objects

    def get(self, key: bytes) -> StoredPage | None:
        """Returns an object and marks it as recently used; None if it is missing."""
        found = self._objects.get(key)
        if found is not None:
            self._objects.move_to_end(key)
        return found

    def put(self, key: bytes, content: StoredPage) -> None:
        """Stores an object. If the key exists, its first content stays."""
        if self.get(key) is not None:
            return
        self.check(key, content)
        self._objects[key] = content
        if len(self._objects) > self._capacity:
            self.evict([next(one for one in self._objects if not self.pins[one])])

    def evict(self, keys: Sequence[bytes]) -> None:
        """Removes objects, unless they are pinned."""
        for key in keys:
            if not self.pins[key] and self._objects.pop(key, None) is not None:
                self.evicted_count += 1
                self._evictions.append(key)

    def take_evictions(self) -> list[bytes]:
        """Returns the keys that have been evicted since the last call."""
        return [self._evictions.popleft() for _ in range(len(self._evictions))]

    def evict_oldest(self, count: int) -> None:
        """Removes the ``count`` least recently used objects."""
        self.evict(list(self._objects)[:count])
