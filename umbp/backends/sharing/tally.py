# SPDX-License-Identifier: Apache-2.0
"""Turns a server's statistics into those of one rank, which shares the pool with other engines."""

import contextlib
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Final

import attrs

from umbp.backends.base import DISK_READ_RATE, OF_ALL_ENGINES, PoolStats

_EVICTED: Final = "evicted"
_DISK_COUNTERS: Final = (
    *("bytes_written_to_disk", "bytes_read_from_disk", "disk_reading_us"),
    *("objects_not_written", "objects_from_host", "objects_from_disk"),
    *("objects_evicted_from_disk", "objects_damaged"),
)


class BusyTime:
    """Measures the time in which at least one call runs. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._call_count = 0
        self._busy_s = 0.0
        self._since_s = self._counted_s = clock()

    @contextlib.contextmanager
    def call(self) -> Iterator[None]:
        with self._lock:
            self._count(1)
        try:
            yield
        finally:
            with self._lock:
                self._count(-1)

    def take_share(self) -> float:
        """Returns the share of the time since the last ``take_share`` in which some call ran."""
        with self._lock:
            self._count(0)
            share = self._busy_s and self._busy_s / (self._counted_s - self._since_s)
            self._busy_s, self._since_s = 0.0, self._counted_s
        return share

    def _count(self, new_calls: int) -> None:
        now_s = self._clock()
        self._busy_s += now_s - self._counted_s if self._call_count else 0.0
        self._counted_s, self._call_count = now_s, self._call_count + new_calls


class PoolTally:
    """Keeps one rank's view of its server's statistics, so that only one engine counts an event.

    Its counters rise only while this rank is its pool's reporter, and never fall. Thread-safe.

    Attributes:
        stats: What ``WorkerPool.stats`` returns.
        reads: The time in which this rank's loads wait for the disk.
        other_readers: See ``Status``.
        shown_elsewhere: See ``Status.shown``.
        shown, reported_s: The gauges of this rank's last report, and its time.
    """

    def __init__(self, *, has_disk: bool) -> None:
        disk = {DISK_READ_RATE: 0} if has_disk else {}
        self.stats = PoolStats(0, disk=disk, is_reported_elsewhere=True)
        self.reads = BusyTime()
        self.other_readers = 0.0
        self.shown_elsewhere: Mapping[str, int] = {}
        self.shown: dict[str, int] = {}
        self.reported_s = -math.inf
        self._lock = threading.Lock()
        self._own: Counter[str] = Counter()
        self._all: Counter[str] = Counter()
        self._seen: Counter[str] | None = None

    def note(self, stats: PoolStats, *, is_reporter: bool | None = None) -> None:
        """Updates ``stats`` from the server's statistics. A reporter adds the counters' growth.

        If ``is_reporter`` is None, the rank keeps its role. Counting begins at the first call that
        gives a role.
        """
        counts = Counter({name: stats.disk[name] for name in _DISK_COUNTERS if name in stats.disk})
        counts[_EVICTED] = stats.evicted_count or 0
        with self._lock:
            if is_reporter is None:
                if self._seen is None:
                    return
                is_reporter = not self.stats.is_reported_elsewhere
            seen = counts if self._seen is None else self._seen
            self._all += counts - seen
            if is_reporter:
                self._own += counts - seen
            # Two threads may bring the server's answers in the wrong order.
            self._seen = seen | counts
            own = {name: self._own[name] for name in _DISK_COUNTERS if stats.disk}
            own |= {OF_ALL_ENGINES + name: self._all[name] for name in own}
            if rate := stats.disk.get(DISK_READ_RATE):
                # With the whole rate, all engines would read at once what they compute faster.
                own[DISK_READ_RATE] = math.ceil(rate / (1 + self.other_readers))
            self.stats = attrs.evolve(
                stats,
                evicted_count=self._own[_EVICTED],
                disk={**stats.disk, **own},
                is_reported_elsewhere=not is_reporter,
            )

    def share_gauges(self, gauges: Mapping[str, int]) -> dict[str, int]:
        """Returns the pool's gauges, less what other engines show. See ``SharesGauges``."""
        others, self.reported_s = self.shown_elsewhere, time.monotonic()
        self.shown = {name: max(0, one - others.get(name, 0)) for name, one in gauges.items()}
        return self.shown

    def lose_server(self) -> None:
        """Forgets the server's counters, because the next server counts from zero.

        This rank stops being the reporter.
        """
        with self._lock:
            self._seen = None
            self.stats = attrs.evolve(self.stats, is_reported_elsewhere=True)
