# SPDX-License-Identifier: Apache-2.0
"""Measures how fast a disk reads."""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from typing import Final

STALE_S: Final = 2.0
"""The age at which a rate counts as stale. A disk may have been throttled, or freed, since."""

_TELLING_S: Final = 0.1
"""The least time of reading that can lower a rate. Shorter reads may show only the disk's latency,
so they can only raise it."""

_GAP_S: Final = 0.02
"""The longest pause between reads that count as one. A load through a small pool has many short
pieces."""

_OLD_WEIGHT_S: Final = 0.02

_WINDOW_S: Final = 0.5
"""About how many of the last seconds of reading the rate covers."""


class ReadRate:
    """Measures a disk's recent bytes per second, of reads or else of writes. Thread-safe.

    Reads that overlap count their time only once.

    Attributes:
        begun_s: When each of the running reads began, the oldest first.
        bytes_per_s: 0 until a read has shown it.
        is_unconfirmed: The rate is the first, or has just halved. A stall may have caused that.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.begun_s: tuple[float, ...] = ()
        self.bytes_per_s = 0
        self.is_unconfirmed = False
        self.total_s = 0.0
        self._clock = clock
        self._lock = threading.Lock()
        self._counted_s = self._measured_s = self._oldest_ended_s = -math.inf
        # The reads in the rate, and those since.
        self._bytes = self._seconds = self._new_bytes = self._new_s = 0.0
        self._new_count = 0

    @property
    def is_stale(self) -> bool:
        return not self.begun_s and self._clock() > self._measured_s + STALE_S

    @property
    def waiting_since_s(self) -> float:
        """The time since which the oldest running read has had no earlier read to wait for.

        It is infinite if no read runs.
        """
        return max(min(self.begun_s, default=math.inf), self._oldest_ended_s)

    def begin_sample(self) -> None:
        """Lets the next reads outweigh the read rate measured so far. Clears ``is_unconfirmed``."""
        with self._lock:
            self.is_unconfirmed = False
            self._weaken()

    def take(self, bytes_per_s: int) -> None:
        """Replaces the rate by one that was measured elsewhere."""
        with self._lock:
            self.bytes_per_s, self.is_unconfirmed = bytes_per_s, False
            self._bytes, self._seconds = bytes_per_s * _TELLING_S, _TELLING_S
            self._measured_s = self._clock()

    def _weaken(self) -> None:
        if self._seconds > _OLD_WEIGHT_S:
            self._bytes, self._seconds = self.bytes_per_s * _OLD_WEIGHT_S, _OLD_WEIGHT_S

    @contextlib.contextmanager
    def reading(self, size_bytes: int) -> Iterator[None]:
        """Times the read in a ``with`` block. A read that fails adds its time, but no bytes."""
        with self._lock:
            if self.is_stale:
                self._weaken()
            begun_s = self._clock()
            if not self.begun_s and begun_s > self._counted_s + _GAP_S:
                self._new_bytes = self._new_s = self._new_count = 0
            self.begun_s += (begun_s,)
        read_bytes = 0
        try:
            yield
            read_bytes = size_bytes
        finally:
            with self._lock:
                self._end(begun_s, read_bytes)

    def _end(self, begun_s: float, read_bytes: int) -> None:
        now_s, running = self._clock(), list(self.begun_s)
        seconds = now_s - max(running[0], self._counted_s)
        if begun_s == running[0]:
            self._oldest_ended_s = now_s
        running.remove(begun_s)
        self.begun_s, self._counted_s = tuple(running), now_s
        self.total_s += seconds
        self._new_bytes += read_bytes
        self._new_s += seconds
        self._new_count += 1
        # The running reads have had a part of this time, so a short stretch would seem slow.
        is_whole = not running or (self._new_s >= _WINDOW_S and self._new_count > 2 * len(running))
        is_faster = self.bytes_per_s and self._new_bytes > self.bytes_per_s * self._new_s
        if is_whole and self._new_bytes and (is_faster or self._new_s >= _TELLING_S):
            weight = max(0.0, 1 - self._new_s / _WINDOW_S)
            self._bytes = self._bytes * weight + self._new_bytes
            self._seconds = self._seconds * weight + self._new_s
            before, self.bytes_per_s = self.bytes_per_s, math.ceil(self._bytes / self._seconds)
            self.is_unconfirmed = not 0 < before < 2 * self.bytes_per_s
            self._measured_s = now_s
            self._new_bytes = self._new_s = self._new_count = 0
