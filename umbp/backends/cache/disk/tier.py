# SPDX-License-Identifier: Apache-2.0
"""The disk as a tier of the cache.

Objects in host memory are written to disk in the background. A load from disk first promotes
objects to host memory, where they stay as normal objects of the pool.

Only the tier's own threads use the disk. If a read or write takes too long, the disk is *late*.
Lookups then find nothing on disk until this read or write ends.
"""

import contextlib
import itertools
import logging
import math
import sys
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, wait
from functools import partial
from typing import Final

from umbp.backends.base import DISK_READ_RATE, DISK_RELIABLE_BYTES
from umbp.backends.cache.base import Chain, Tier
from umbp.backends.cache.disk.bounce import CALL_BYTES, BounceBuffer, objects_per_call
from umbp.backends.cache.disk.depth import QueueDepth
from umbp.backends.cache.disk.formats import padded
from umbp.backends.cache.disk.health import Health
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.backends.cache.disk.read_rate import ReadRate
from umbp.backends.cache.disk.segments import new_pages
from umbp.backends.cache.disk.store import Damaged
from umbp.backends.cache.disk.writer import RETRY_S, Writer
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.read_turns import ReadTurns
from umbp.backends.shared_epoch import EpochStart
from umbp.errors import BackendError
from umbp.utils.threads import DaemonExecutor, Thread

logger = logging.getLogger(__name__)

LATE_S: Final = 2.0
"""How long one read or write may take once earlier ones have ended. A working disk needs far less
time."""

READERS: Final = 4
"""How many reads may run at once for each engine. One alone does not reach the rate of an NVMe
disk."""

_LOOK_S: Final = 0.1
"""How often a waiting load checks whether the disk is late."""

_SHUTDOWN_S: Final = 2.5
"""How long an engine's last stores wait for the disk. The newest come last, and need the other half
of their time to reach host memory."""

_START_S: Final = 10.0
_CALL_S: Final = 0.25
_SAMPLE_S: Final = 0.125


class DiskTier(Tier):
    """Keeps the objects of ``host`` in files. ``memory`` is its memory, and begins on a page."""

    def __init__(self, share: DiskShare, host: LocalManager, memory: memoryview) -> None:
        self.promoted = set()
        self._host = host
        self._rate = ReadRate()
        self._depth = QueueDepth(READERS, self._rate)
        self._writer = Writer(share, host, lambda: bool(self._rate.begun_s))
        self._store = self._writer.store
        self._catalog = self._writer.catalog
        self._is_read_only = False
        self._top_priority = 0.0
        self._turns = ReadTurns(self._depth.has_room)
        self._lock = threading.Lock()
        self._readers = DaemonExecutor(READERS, "umbp-disk-read")
        self._read_bytes = 0
        host.copies = self
        # None after ``close``, so the system can free the memory when the threads have ended.
        self._bounce: BounceBuffer | None = BounceBuffer(memory)
        self._writing = Thread(partial(self._writer.run, self._bounce), "umbp-disk-write")
        self._writing.start()
        self._health = Health(self._writer, lambda: self.is_late)
        if not self._writer.has_started.wait(_START_S):
            logger.warning(
                "the disk's index is not read after %d s; until it is, some KV there is not found",
                _START_S,
            )

    @property
    def is_late(self) -> bool:
        """Whether a read or write has been running for too long."""
        reads, writes = self._rate, self._writer.writes.rate
        since_s = min(self._writer.begun_s, reads.waiting_since_s, writes.waiting_since_s)
        return time.monotonic() - since_s > LATE_S

    def note_engines(self, count: int) -> None:
        """Allows more reads and writes at once if ``count`` engines are more than ever before."""
        if count > self._depth.engine_count:
            self._depth.engine_count = self._writer.writes.depth.engine_count = count
            self._readers.thread_count = self._depth.calls_max

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return [False] * len(keys) if self.is_late else self.has(keys)

    def has(self, keys: Sequence[bytes]) -> list[bool]:
        return [False] * len(keys) if self._writer.is_off else self._catalog.has(keys)

    def object_bytes(self, key: bytes) -> int:
        return self._catalog.object_bytes(key)

    def register(self, object_sizes: Sequence[int]) -> None:
        self._writer.ranks.object_sizes = object_sizes

    def adopt_namespaces(self, own: bytes, earlier: Sequence[bytes]) -> None:
        self._catalog.adopt(own, earlier)

    def write_behind(self, chains: Sequence[Chain], *, is_reuse: bool = False) -> None:
        keys = [key for chain in chains for key in chain.keys]
        if is_reuse:
            self.promoted.difference_update(keys)
            self.refresh(keys)
        elif not (self._is_read_only or self._writer.is_off):
            if any(self.has(keys)):
                self._writer.refresh(keys)
            self._writer.write(keys)
            self._wait_at_shutdown()

    def begin_shutdown(self) -> None:
        """Writes at full speed, and makes stores wait for that, for ``_SHUTDOWN_S``."""
        if self._writer.hurries_until_s == -math.inf:
            self._writer.hurry(time.monotonic() + _SHUTDOWN_S)

    def _wait_at_shutdown(self) -> None:
        # The last stores may be as large as the GPU's cache, and would evict each other unwritten.
        writer = self._writer
        while time.monotonic() < writer.hurries_until_s and writer.backlog.has_work:
            if writer.is_off or not writer.is_open or self.is_late:
                return
            time.sleep(0.001)

    def refresh(self, keys: Sequence[bytes], priority: float | None = None) -> None:
        priority = self._top_priority if priority is None else priority
        self._top_priority = max(self._top_priority, priority)
        if keys and not self._writer.is_off:
            self._writer.refresh(keys, None if self._is_read_only else priority)

    def note_evicted(self, keys: Sequence[bytes], parents: Sequence[bytes | None]) -> None:
        self.promoted.difference_update(keys)
        self._writer.backlog.note_evicted(keys, parents)

    def promote(self, chain: Chain, deadline_s: float) -> None:
        if self.is_late or time.monotonic() > deadline_s:
            raise BackendError("the disk is late")
        step = objects_per_call(chain.object_bytes, self._call_bytes(chain))
        pending: set[Future[None]] = set()
        try:
            for first in range(0, len(chain.keys), step):
                pending.add(self._start_read(chain.cut(slice(first, first + step))))
            while pending:
                done, pending = wait(
                    pending, min(_LOOK_S, deadline_s - time.monotonic()), FIRST_EXCEPTION
                )
                for future in done:
                    future.result()
                if pending and self._bounce is None:
                    raise BackendError("the disk is closed")
                # Even if reads end all the time, they may be too slow for the deadline.
                if (not done and self.is_late) or (pending and time.monotonic() > deadline_s):
                    raise BackendError("the disk is late")
        except Damaged as error:
            # vLLM now computes all these blocks. Their store must not take any of them as present.
            self._writer.recheck(error.segment, chain.keys)
            raise
        except OSError as error:
            self._writer.errors.note(error)
            self._writer.recheck(None, chain.keys)
            raise BackendError(f"the disk cannot be read: {error}") from error
        finally:
            for future in pending:
                future.cancel()

    def bytes_within(self, seconds: float) -> int:
        return int(self._rate.bytes_per_s * seconds) if self._rate.bytes_per_s else sys.maxsize

    def sample(self, keys: Sequence[bytes], *, were_read: bool) -> bool:
        rate = self._rate
        if rate.begun_s or self.is_late:
            return False
        if not (rate.is_unconfirmed or (rate.bytes_per_s and rate.is_stale and not were_read)):
            return True
        left = deque(itertools.compress(keys, self.has(keys)))
        if size := self.object_bytes(left[0]) if left else 0:
            rate.begin_sample()
            end_s = time.monotonic() + _SAMPLE_S
            # A fault only ends the sample. The probe and the next load report it.
            with contextlib.suppress(RuntimeError):
                for _ in range(self._depth.calls_max):
                    self._readers.submit(self._read_sample, left, size, end_s)
        return not size  # The sample itself may meet a stall.

    def enter_epoch(self, start: EpochStart) -> None:
        self._writer.enter_epoch(start)

    def drop_epoch(self, epoch: int) -> None:
        self.promoted.clear()
        self._writer.drop_epoch(epoch)

    def take_evictions(self) -> list[bytes]:
        gone = self._store.gone
        return [self._catalog.as_own(gone.popleft()) for _ in range(len(gone))]

    def counts(self) -> dict[str, int]:
        gauges = self._health.gauges()
        is_reliable = not (self._is_read_only or self._writer.backlog.is_behind)
        is_reliable &= not self._writer.budget.is_spent
        return {
            "bytes_written_to_disk": self._writer.written_bytes,
            "objects_not_written": self._writer.backlog.skipped_count,
            "objects_evicted_from_disk": self._store.evicted_count,
            "objects_damaged": self._store.damaged_count,
            "bytes_read_from_disk": self._read_bytes,
            # umbp no longer reads this count, but programs may.
            "disk_reading_us": math.ceil(self._rate.total_s * 1e6),
            DISK_READ_RATE: self._rate.bytes_per_s,
            DISK_RELIABLE_BYTES: gauges["disk_capacity_bytes"] if is_reliable else 0,
            **gauges,
        }

    def stop_writing(self) -> None:
        self._is_read_only = True

    def close(self, timeout_s: float) -> bool:
        self._bounce = None
        self._health.close()
        self._writer.finish()
        self._readers.shutdown(wait=False)
        has_ended = self._join(timeout_s)
        self._writer.is_off = True
        return has_ended or self._join(RETRY_S)

    def _join(self, timeout_s: float) -> bool:
        give_up_s = time.monotonic() + timeout_s
        while self._writing.is_alive() or not self._readers.close(0.0):
            if self.is_late or time.monotonic() > give_up_s:
                return False
            time.sleep(0.005)
        return True

    def _call_bytes(self, chain: Chain) -> int:
        depth = self._depth
        # A chain also gets the readers of engines that read nothing.
        idle_count = max(READERS, depth.calls_max - len(self._turns.sizes))
        part_bytes = len(chain.keys) * chain.object_bytes // idle_count
        spread_bytes = max(part_bytes, CALL_BYTES // depth.engine_count)
        # The readers share the disk, and a slow disk must not seem to stall.
        return min(spread_bytes, depth.call_bytes, self.bytes_within(_CALL_S / depth.calls_max))

    def _start_read(self, chain: Chain) -> Future[None]:
        if (bounce := self._bounce) is None:
            raise BackendError("the disk is closed")
        try:
            return self._readers.submit(self._read, chain, bounce)
        except RuntimeError as error:
            raise BackendError(f"the disk cannot be read: {error}") from error

    def _read(self, chain: Chain, bounce: BounceBuffer) -> None:
        size, is_written = chain.object_bytes, False
        with self._turns.taking(chain.keys, size):
            placement = self._host.prepare_store([chain])
            try:
                if keys := [chain.keys[at] for at in placement.positions[0].tolist()]:
                    offsets = placement.offsets[0].tolist()
                    with self._rate.reading(size * len(keys)):
                        self._store.read(
                            self._catalog.as_stored(keys), bounce.pages(offsets, size), size
                        )
                        bounce.deliver(offsets, size)
                    self.promoted.update(keys)
                    with self._lock:
                        self._read_bytes += size * len(keys)
                is_written = True
            finally:
                self._host.complete_store(placement.ticket, is_written=is_written)

    def _read_sample(self, keys: deque[bytes], size: int, end_s: float) -> None:
        pages, step = memoryview(b""), padded(size)
        count = objects_per_call(size, self.bytes_within(_SAMPLE_S / self._depth.calls_max))
        while keys and time.monotonic() < end_s and self._bounce is not None:
            with self._lock:
                some = [keys.popleft() for _ in range(min(count, len(keys)))]
            if len(pages) < step * len(some):
                pages = new_pages(step * len(some))
            targets = [pages[at * step : (at + 1) * step] for at in range(len(some))]
            with self._turns.taking(some, size), self._rate.reading(size * len(some)):
                self._store.read(self._catalog.as_stored(some), targets, size)
            count = min(2 * count, objects_per_call(size))
