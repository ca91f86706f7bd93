# SPDX-License-Identifier: Apache-2.0
"""Moves the bytes of several writes at once, for a pool that several engines use."""

import errno
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import NamedTuple

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.depth import QueueDepth
from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.cache.disk.store import Reservation
from umbp.utils.threads import DaemonExecutor


class Write(NamedTuple):
    """One running write: its objects, their disk slots, and the ticket of their host pins."""

    chain: Chain
    used_ns: int
    ticket: int
    begun_s: float
    reservation: Reservation

    @property
    def size_bytes(self) -> int:
        return len(self.chain.keys) * self.chain.object_bytes


class Writes:
    """Runs disk writes on threads, and tracks them. Only the writer's thread may call.

    Attributes:
        keys: The keys of all running writes.
    """

    def __init__(self, on_end: Callable[[], None]) -> None:
        self.keys: set[bytes] = set()
        self.rate = ReadRate()
        self.depth = QueueDepth(1, self.rate)
        self._on_end = on_end
        self._threads = DaemonExecutor(1, "umbp-disk-fill")
        self._running: dict[Future[None], Write] = {}

    @property
    def size_bytes(self) -> int:
        """The size of all running writes."""
        return sum(one.size_bytes for one in self._running.values())

    def has_room(self, bytes_max: int) -> bool:
        """Returns whether the queue depth allows a write, and running ones fit ``bytes_max``."""
        size_bytes = self.size_bytes
        return size_bytes <= bytes_max and self.depth.has_room(len(self._running), size_bytes)

    def start(self, write: Write, fill: Callable[[], None]) -> None:
        """Calls ``fill`` on another thread. The write fails if no thread can be started."""

        def timed() -> None:
            with self.rate.reading(write.size_bytes):
                fill()

        self._threads.thread_count = self.depth.calls_max
        try:
            future = self._threads.submit(timed)
        except RuntimeError as error:
            future = Future()
            future.set_exception(OSError(errno.EAGAIN, str(error)))
        self._running[future] = write
        self.keys.update(write.chain.keys)
        future.add_done_callback(lambda _: self._on_end())

    def take_ended(self, *, waits: bool) -> tuple[Write, Future[None]] | None:
        """Removes the oldest write that has ended, and returns it with its future, or None.

        With ``waits``, it waits for a write to end, so None says that no write is left.
        """
        if waits and self._running:
            wait(self._running, None, FIRST_COMPLETED)
        if (future := next(filter(Future.done, self._running), None)) is None:
            return None
        write = self._running.pop(future)
        self.keys.difference_update(write.chain.keys)
        return write, future

    def close(self) -> None:
        self._threads.shutdown(wait=False)
