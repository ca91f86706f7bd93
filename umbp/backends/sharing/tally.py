# SPDX-License-Identifier: Apache-2.0
"""Turns a server's statistics into those of one rank, so that a sum over all engines is right."""

import threading
from collections import Counter
from typing import Final

import attrs

from umbp.backends.base import DISK_READ_RATE, PoolStats

_EVICTED: Final = "evicted"
_DISK_COUNTERS: Final = (
    *("bytes_written_to_disk", "bytes_read_from_disk", "disk_reading_us"),
    *("objects_not_written", "objects_from_host", "objects_from_disk"),
)


class PoolTally:
    """Its counters rise only while this rank is its pool's reporter, and never fall. Thread-safe.

    Attributes:
        stats: What ``WorkerPool.stats`` returns.
    """

    def __init__(self, *, has_disk: bool) -> None:
        disk = {DISK_READ_RATE: 0} if has_disk else {}
        self.stats = PoolStats(0, disk=disk, is_reported_elsewhere=True)
        self._lock = threading.Lock()
        self._own: Counter[str] = Counter()
        self._seen: Counter[str] | None = None

    def note(self, stats: PoolStats, *, is_reporter: bool | None = None) -> None:
        """Takes the server's statistics. The count begins at the first with ``is_reporter``."""
        counts = Counter({name: stats.disk[name] for name in _DISK_COUNTERS if name in stats.disk})
        counts[_EVICTED] = stats.evicted_count or 0
        with self._lock:
            if is_reporter is None:
                if self._seen is None:
                    return
                is_reporter = not self.stats.is_reported_elsewhere
            seen = counts if self._seen is None else self._seen
            if is_reporter:
                self._own += counts - seen
            # Two threads may bring the server's answers in the wrong order.
            self._seen = seen | counts
            own = {name: self._own[name] for name in _DISK_COUNTERS if stats.disk}
            self.stats = attrs.evolve(
                stats,
                evicted_count=self._own[_EVICTED],
                disk={**stats.disk, **own},
                is_reported_elsewhere=not is_reporter,
            )

    def lose_server(self) -> None:
        """The next server counts from zero."""
        with self._lock:
            self._seen = None
            self.stats = attrs.evolve(self.stats, is_reported_elsewhere=True)
