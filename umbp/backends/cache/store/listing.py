# SPDX-License-Identifier: Apache-2.0
"""Which packs a store has, and which of them must go. Nothing here does I/O."""

import itertools
import threading
from collections.abc import Callable, Iterable
from typing import Final

from umbp.backends.cache.store.index import Index
from umbp.backends.cache.store.packs import SLOT_CHARS, Pack, path_at

SHOWN_SHARE: Final = 0.95
"""The share of the capacity that lookups find. The rest is for packs that wait for deletion."""

_HURRY_SHARE: Final = 0.98
_GRACE_MS: Final = 20_000
"""How long a doomed pack stays for the loads under way, unless the store is nearly full."""

_YOUNG_SHARE: Final = 0.7
"""A pack is old once this share of the capacity has been written after it."""

AGE_MAX_S: Final = 7 * 24 * 3600


class Listing:
    """The packs of all pools, as one pool has listed them. Thread-safe.

    Attributes:
        index: Has the packs of the pool with this ``rank``, on all hosts.
        capacity_bytes: What the store may take now.
        used_bytes: With the doomed packs, which lookups no longer find.
        newest_ms: The highest stamp so far.
    """

    def __init__(self, rank: int, capacity_bytes: int, wall_clock: Callable[[], float]) -> None:
        self.index = Index()
        self.rank = rank
        self.capacity_bytes = capacity_bytes
        self.used_bytes = self.newest_ms = self.evicted_count = 0
        self._wall_clock = wall_clock
        self._lock = threading.Lock()
        self._slots: dict[str, dict[str, int]] = {}  # The size of each pack, by slot and path.
        self._doomed: dict[str, tuple[int, int]] = {}  # Its size, and when to delete it.
        self._shown_bytes = self._lead_ms = 0

    def now_ms(self) -> int:
        """Returns the stamp for a new pack. A host whose clock lags follows the newest pack."""
        wall_ms = int(1000 * self._wall_clock())
        self._lead_ms = lead_ms = max(self._lead_ms, self.newest_ms - wall_ms)
        return wall_ms + lead_ms

    def knows(self, path: str) -> bool:
        return path in self._slots.get(path[:SLOT_CHARS], ()) or path in self._doomed

    def paths(self) -> list[str]:
        with self._lock:
            return list(itertools.chain(*self._slots.values(), self._doomed))

    def add(self, packs: Iterable[tuple[str, Pack]]) -> None:
        """Adds packs with their paths, and dooms the oldest if there are too many."""
        with self._lock:
            own = {}
            for path, pack in packs:
                if not self.knows(path):
                    size_bytes = pack.size_bytes
                    self._slots.setdefault(path[:SLOT_CHARS], {})[path] = size_bytes
                    self.used_bytes += size_bytes
                    self._shown_bytes += size_bytes
                    self.newest_ms = max(self.newest_ms, pack.stamp_ms)
                    if pack.rank == self.rank:
                        own[path] = pack.stamp_ms
            self.index.add(own)
            if self._shown_bytes > SHOWN_SHARE * self.capacity_bytes:
                self._trim()

    def hide(self, paths: Iterable[str]) -> None:
        """Keeps lookups from packs that may be damaged, so that their blocks are written again."""
        with self._lock:
            for path in paths:
                self.index.remove(path)

    def doom(self, paths: Iterable[str]) -> None:
        """Hides packs, and makes them due for deletion."""
        with self._lock:
            for path in paths:
                self._doom(path, 0)

    def forget(self, paths: Iterable[str]) -> None:
        """Drops packs that the store no longer has."""
        with self._lock:
            for path in paths:
                self._doom(path, 0)
                self.used_bytes -= self._doomed.pop(path, (0, 0))[0]

    @property
    def is_crowded(self) -> bool:
        return self.used_bytes > _HURRY_SHARE * self.capacity_bytes

    def due(self) -> list[str]:
        """Dooms the packs beyond the capacity or the age limit. Returns those to delete now."""
        with self._lock:
            self._trim()
            now_ms, is_crowded = self.now_ms(), self.is_crowded
            return [path for path, (_, at) in self._doomed.items() if is_crowded or at <= now_ms]

    def last_old_path(self) -> str:
        """Returns the path up to which a pack in use needs renewal."""
        with self._lock:
            excess = self._shown_bytes - _YOUNG_SHARE * self.capacity_bytes
            return max(self._last_of_oldest(excess), path_at(self.now_ms() - 500 * AGE_MAX_S))

    def _last_of_oldest(self, size_bytes: float) -> str:
        """Returns the last path of the oldest packs that have this size together, or ""."""
        for slot in sorted(self._slots) if size_bytes > 0 else ():
            sizes = self._slots[slot]
            if size_bytes > (total := sum(sizes.values())):
                size_bytes -= total
                continue
            for path in sorted(sizes):
                if (size_bytes := size_bytes - sizes[path]) <= 0:
                    return path
        return ""

    def _trim(self) -> None:
        now_ms, count = self.now_ms(), self.index.block_count
        excess = self._shown_bytes - int(SHOWN_SHARE * self.capacity_bytes)
        last = max(self._last_of_oldest(excess), path_at(now_ms - 1000 * AGE_MAX_S))
        for slot in [one for one in self._slots if one <= last]:
            for path in [one for one in self._slots[slot] if one <= last]:
                self._doom(path, now_ms + _GRACE_MS)
        self.evicted_count += count - self.index.block_count

    def _doom(self, path: str, due_ms: int) -> None:
        sizes = self._slots.get(slot := path[:SLOT_CHARS], {})
        if size_bytes := sizes.pop(path, 0):
            self._doomed[path] = size_bytes, due_ms
            self._shown_bytes -= size_bytes
            self.index.remove(path)
            if not sizes:
                del self._slots[slot]
