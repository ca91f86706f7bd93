# SPDX-License-Identifier: Apache-2.0
"""The one thread that changes a disk: it writes behind the pool, refreshes, and checks for damage.

A block is useless without the blocks before it. So if one cannot be written, the rest of its prompt
is skipped, too, and a disk that falls behind spends its time on KV that can be restored.
"""

import logging
import math
import os
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence
from typing import Final

import attrs

from umbp.backends.cache.base import CacheManager, Chain
from umbp.backends.cache.disk.checker import Checker
from umbp.backends.cache.disk.folder import FULL, DiskFolder
from umbp.backends.cache.disk.formats import NewerFormat, Shape, id_of
from umbp.backends.cache.disk.retries import Backoff, ErrorLog
from umbp.backends.cache.disk.segments import Segment
from umbp.backends.cache.disk.space import Space
from umbp.backends.cache.disk.staging import Staging, objects_per_call
from umbp.backends.cache.disk.store import SegmentStore
from umbp.backends.cache.disk.survey import saved_epoch
from umbp.errors import BackendError

logger = logging.getLogger(__name__)

RETRY_S: Final = 1.0
_ATTEMPTS: Final = 3
"""A shutdown gives up after this many errors."""

_LOADS_FIRST_S: Final = 0.1
"""How long a write waits for reads to end. Without this limit, a busy engine would never write."""

_CHAINS_MAX: Final = 4096
_SKIPPED_MAX: Final = 16_384
_TOUCHES_MAX: Final = 256


@attrs.frozen(kw_only=True)
class DiskShare:
    """One pool's part of a disk. The capacity and the rate are this pool's own."""

    folder: DiskFolder
    capacity_bytes: int
    write_bytes_per_s: float = math.inf
    dp_index: int = 0
    rank: int = 0
    rank_count: int = 1


class Writer:
    """Owns a ``SegmentStore``. ``run`` does the work; the other methods only queue it.

    Attributes:
        begun_s: When the current use of the disk began. Infinite if there is none.
    """

    def __init__(
        self, share: DiskShare, host: CacheManager, is_reading: Callable[[], bool]
    ) -> None:
        folder = share.folder.rank_folder(share.dp_index, share.rank)
        self.store = SegmentStore(folder, share.capacity_bytes, self._note_progress)
        self.has_started = threading.Event()
        self.is_off = False
        self.begun_s = math.inf
        self.errors = ErrorLog()
        self.checker = Checker(self.store, self.errors)
        self.written_bytes = 0
        self.skipped_count = 0
        self._share = share
        self._host = host
        self._is_reading = is_reading
        self._chains: deque[Chain] = deque()
        self._touches: deque[Sequence[bytes]] = deque(maxlen=_TOUCHES_MAX)
        self._ended_epochs: deque[int] = deque()
        # The last keys of skipped chains. Another parent that the disk lacks may still come.
        self._skipped: OrderedDict[bytes, None] = OrderedDict()
        self._lock = threading.Lock()
        self._has_news = threading.Event()
        self._is_closing = threading.Event()
        self._folder_lock: int | None = None
        self._is_open = False
        self._space = Space(self.store)
        self._backoff = Backoff(RETRY_S)
        self._next_write_s = 0.0

    def write(self, chain: Chain) -> None:
        if len(self._chains) >= _CHAINS_MAX:
            self._skip(chain)
            return
        self._chains.append(chain)
        self._has_news.set()

    def touch(self, keys: Sequence[bytes]) -> None:
        self._touches.append(keys)
        self._has_news.set()

    def drop_epoch(self, epoch: int) -> None:
        self._ended_epochs.append(epoch)
        self._has_news.set()

    def doubt(self, segment: Segment | None, keys: Sequence[bytes] = ()) -> None:
        self.checker.doubt(segment, keys)
        self._has_news.set()

    def finish(self) -> None:
        """Makes ``run`` do what is queued at full speed, and return."""
        self._is_closing.set()
        self._has_news.set()

    def run(self, staging: Staging) -> None:
        try:
            self._work(staging)
        except NewerFormat as error:
            logger.warning(
                "the disk is off: %s %s; upgrade umbp, or set another disk_path",
                self._share.folder.path,
                error,
            )
        except BackendError as error:
            logger.warning("the disk is off: %s", error)
        finally:
            self.is_off = True
            self.begun_s = math.inf
            self.has_started.set()
            if self._folder_lock is not None:
                os.close(self._folder_lock)

    def _work(self, staging: Staging) -> None:
        attempts = _ATTEMPTS
        while not self.is_off and attempts:
            self._has_news.clear()
            is_closing = self._is_closing.is_set()
            try:
                due_s = self._step(staging, is_closing) if self._is_open else self._open()
            except OSError as error:
                self.begun_s = math.inf
                self.errors.note(error)
                self.has_started.set()
                attempts -= is_closing
                self._backoff.fail()
                self._is_closing.wait(self._backoff.due_s - time.monotonic())
                continue
            self.begun_s = math.inf
            if (pause_s := due_s - time.monotonic()) > 0:
                if is_closing:
                    return
                self._has_news.wait(None if pause_s == math.inf else pause_s)

    def _open(self) -> float:
        """Reads the folder unless another engine uses it. Returns when to go on."""
        share = self._share
        try:
            if self._folder_lock is None:
                self._folder_lock = share.folder.claim(share.dp_index, share.rank, share.rank_count)
        except BlockingIOError:
            if not self.has_started.is_set():
                logger.warning(
                    "another engine uses option disk_path; this one uses host memory until the "
                    "other has ended; give each engine its own disk_path"
                )
                self.has_started.set()
            return math.inf if self._is_closing.wait(RETRY_S) else 0.0
        self.store.open()
        self._is_open = True
        self.has_started.set()
        return 0.0

    def _step(self, staging: Staging, is_closing: bool) -> float:
        """Does the most urgent piece of work. Returns when to go on, unless there is news."""
        assert self._folder_lock is not None
        self._note_progress()
        if not os.fstat(self._folder_lock).st_nlink:
            raise BackendError(f"{self._share.folder.path} was deleted")
        # Only as many as are there now, so that touches cannot keep all writes waiting.
        for _ in range(len(self._touches)):
            self.store.touch(map(id_of, self._touches.popleft()))
            self._note_progress()
        if self.checker.due_s <= time.monotonic():
            self.checker.check()
        elif self._ended_epochs:
            # If only this engine has left the epoch, the next engine still needs its objects.
            if (epoch := self._ended_epochs[0]) != saved_epoch(self._share.folder):
                self.store.drop_epoch(epoch)
            self._ended_epochs.popleft()
        elif self._chains and (is_closing or self._next_write_s <= time.monotonic()):
            before = self.written_bytes
            self._write_next(staging)
            if self.written_bytes > before:  # Skipping must be quick, or it never catches up.
                self._let_reads_end()
        else:
            return min(self.checker.due_s, self._next_write_s if self._chains else math.inf)
        return 0.0

    def _write_next(self, staging: Staging) -> None:
        """Writes the beginning of the oldest chain, as much as one call takes."""
        chain = self._chains[0]
        step = objects_per_call(chain.object_bytes, self.store.segment_bytes)
        present = self._has(chain.keys[:step])
        first = [*present, False].index(False)
        end = [*present, True].index(True, first)
        try:
            done = first + self._write(chain.cut(slice(first, end)), staging)
        except OSError as error:
            if error.errno in FULL:
                advice = "if this lasts, umbp evicts older KV; lower option disk_capacity_bytes"
                self.errors.note(error, advice)
                self._space.note_full((end - first) * Shape.of(chain.object_bytes).disk_bytes)
            raise
        self._chains.popleft()
        rest = chain.cut(slice(done, None))
        if done < end:
            self._skip(rest)
        elif rest.keys:
            self._chains.appendleft(rest)

    def _write(self, chain: Chain, staging: Staging) -> int:
        """Writes objects up to the first one that host memory has lost. Returns how many."""
        parent = chain.parent
        if not chain.keys or (parent and parent in self._skipped and not self._has([parent])[0]):
            return 0
        pinned = self._host.pin_present([chain])
        try:
            positions = pinned.positions[0].tolist()
            count = sum(at == position for at, position in enumerate(positions))
            if not count:
                return 0
            begun_s = self.begun_s = time.monotonic()
            self._space.before_write()
            # A job may name an object twice.
            offsets = dict(zip(chain.keys[:count], pinned.offsets[0].tolist(), strict=False))
            objects = staging.collect(list(offsets.values()), chain.object_bytes)
            written = self.store.write(list(offsets), objects, chain.object_bytes, parent)
        finally:
            self._host.complete_load(pinned.ticket, is_use=False)
        self.written_bytes += written * chain.object_bytes
        self._next_write_s = begun_s + written * chain.object_bytes / self._share.write_bytes_per_s
        self._space.note_written()
        self._backoff.reset()
        return count if written == len(offsets) else written

    def _skip(self, chain: Chain) -> None:
        missing_count = self._has(chain.keys).count(False)
        with self._lock:
            self.skipped_count += missing_count
            self._skipped[chain.keys[-1]] = None
            if len(self._skipped) > _SKIPPED_MAX:
                self._skipped.popitem(last=False)

    def _has(self, keys: Sequence[bytes]) -> list[bool]:
        return self.store.index.contains(map(id_of, keys))

    def _let_reads_end(self) -> None:
        self.begun_s = math.inf
        give_up_s = time.monotonic() + _LOADS_FIRST_S
        while self._is_reading() and time.monotonic() < give_up_s:
            time.sleep(0.001)

    def _note_progress(self) -> None:
        self.begun_s = time.monotonic()
