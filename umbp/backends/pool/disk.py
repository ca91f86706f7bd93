# SPDX-License-Identifier: Apache-2.0
"""The disk behind a pool of host memory.

Objects that are stored in host memory are also written to disk, in the background. A load from disk
first reads objects into host memory, where they stay as normal objects of the pool.

Only threads of this module use the disk. If a read or write takes too long, the disk is *late*.
Lookups then find nothing on disk until this read or write ends.
"""

import errno
import logging
import math
import queue
import threading
import time
from collections import Counter, deque
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Final

from umbp.backends.cache.base import EVICTIONS_KEPT_MAX, Chain
from umbp.backends.cache.manager import LocalManager
from umbp.backends.pool.object_files import PAGE_BYTES, ObjectFiles
from umbp.errors import BackendError

logger = logging.getLogger(__name__)

LATE_S: Final = 2.0
"""How long one read or write may take. A working disk moves ``_CALL_BYTES`` in far less time."""

_CALL_BYTES: Final = 8 << 20
"""Maximum size of one read or write, unless one object is larger. A higher limit saves no time."""

_READERS: Final = 4
_STORES_WAITING_MAX: Final = 4096
_LOADS_FIRST_S: Final = 0.1
"""How long a write waits for reads to end. Without this limit, a busy engine would never write."""

_LOOK_S: Final = 0.1
"""How often a waiting load checks whether the disk is late."""

_START_S: Final = 10.0
_RETRY_S: Final = 1.0


class DiskTier:
    """Copies objects between the host memory of a pool and files. Thread-safe.

    Do not call ``files.lock``, because this class does. In ``index``, the offset of every object
    must be a multiple of ``PAGE_BYTES``. If ``is_read_only`` is set, ``note_use`` does nothing.
    """

    def __init__(
        self, files: ObjectFiles, index: LocalManager, memory: memoryview, write_bytes_per_s: float
    ) -> None:
        self._files = files
        self._index = index
        self._memory = memory
        self._write_bytes_per_s = write_bytes_per_s
        self.is_read_only = False
        self._gone: deque[bytes] = deque(maxlen=EVICTIONS_KEPT_MAX)
        self._stores: queue.SimpleQueue[tuple[Sequence[bytes], int] | None] = queue.SimpleQueue()
        self._reads: queue.SimpleQueue[tuple[Future[None], Sequence[bytes], int] | None] = (
            queue.SimpleQueue()
        )
        # When each thread began its current read or write. The first thread is the writer.
        self._begun_s = [math.inf] * (1 + _READERS)
        self._has_started = threading.Event()
        self._is_closing = threading.Event()
        self._is_closed = False
        self._has_failed = False
        self._lock = threading.Lock()
        self._counts: Counter[str] = Counter()
        self._threads = [threading.Thread(target=self._write_all, name="umbp-disk-0", daemon=True)]
        for number in range(1, 1 + _READERS):
            name = f"umbp-disk-{number}"
            self._threads.append(
                threading.Thread(target=self._read_all, args=(number,), name=name, daemon=True)
            )
        for thread in self._threads:
            thread.start()
        if not self._has_started.wait(_START_S):
            logger.warning("the disk has not answered for %d s; objects there are misses", _START_S)

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        """Returns, for each key, whether a load would find its object on disk. Never waits."""
        if self.is_late:
            return [False] * len(keys)
        return list(map(self._files.__contains__, keys))

    @property
    def is_late(self) -> bool:
        """Whether a read or write has been running for too long."""
        return time.monotonic() - min(self._begun_s) > LATE_S

    def write_behind(self, chains: Sequence[Chain]) -> None:
        for chain in chains:
            self.note_use(chain.keys, chain.object_bytes)

    def promote(self, chain: Chain, deadline_s: float) -> None:
        self.bring(chain.keys, chain.object_bytes, deadline_s)

    def touch(self, keys: Sequence[bytes]) -> None:
        """Does nothing: files are deleted in the order in which they were written."""

    def drop_epoch(self, epoch: int) -> None:
        """Does nothing: the files of an ended epoch are the oldest."""

    def stop_writing(self) -> None:
        self.is_read_only = True

    def note_use(self, keys: Sequence[bytes], object_bytes: int) -> None:
        """Queues objects for writing if the disk lacks them or will soon delete its copies."""
        if self.is_read_only:
            return
        wanted = [key for key in keys if not self._files.keeps(key)]
        if wanted and self._stores.qsize() < _STORES_WAITING_MAX:
            self._stores.put((wanted, object_bytes))
        else:
            self.count("objects_not_written", len(wanted))

    def bring(self, keys: Sequence[bytes], object_bytes: int, deadline_s: float) -> None:
        """Reads objects into host memory, as many as fit. Raises ``BackendError`` on failure."""
        if self.is_late or time.monotonic() > deadline_s:
            raise BackendError("the disk is late")
        step = _objects_per_call(object_bytes)
        pending: set[Future[None]] = set()
        for first in range(0, len(keys), step):
            future: Future[None] = Future()
            pending.add(future)
            self._reads.put((future, keys[first : first + step], object_bytes))
        try:
            while pending:
                done, pending = wait(pending, _LOOK_S, FIRST_COMPLETED)
                # Even if reads end all the time, they may be too slow for the deadline.
                if (not done and self.is_late) or (pending and time.monotonic() > deadline_s):
                    raise BackendError("the disk is late")
                for future in done:
                    future.result()
        finally:
            for future in pending:
                future.cancel()

    def take_evictions(self) -> list[bytes]:
        """Returns keys deleted from disk since the last call. The list may be incomplete."""
        return [self._gone.popleft() for _ in range(len(self._gone))]

    def count(self, name: str, number: int) -> None:
        """Adds ``number`` to one of the disk's counters."""
        with self._lock:
            self._counts[name] += number

    def counts(self) -> dict[str, int]:
        """Returns the disk's counters and gauges for metrics. See ``PoolStats.disk``."""
        return {
            **self._counts,
            "disk_used_bytes": self._files.used_bytes,
            "disk_objects": len(self._files),
        }

    def close(self, timeout_s: float) -> bool:
        """Writes objects that are still queued, for at most ``timeout_s``. May be called again.

        Returns whether every thread has ended. If not, a thread may still write to host memory.
        """
        self._is_closing.set()
        self._stores.put(None)
        for _ in range(_READERS):
            self._reads.put(None)
        has_ended = self._join(timeout_s)
        self._is_closed = True
        has_ended = has_ended or self._join(_RETRY_S)
        if has_ended:
            # Drop the reference, so that the system can free the memory.
            self._memory = memoryview(b"")
        return has_ended

    def _join(self, timeout_s: float) -> bool:
        give_up_s = time.monotonic() + timeout_s
        while any(thread.is_alive() for thread in self._threads):
            if self.is_late or time.monotonic() > give_up_s:
                return False
            time.sleep(0.005)
        return True

    def _write_all(self) -> None:
        """Opens the files, and writes queued objects until ``close``. Runs on the writer thread."""
        try:
            if self._open():
                while (store := self._stores.get()) is not None and not self._is_closed:
                    self._write(*store)
        except (OSError, RuntimeError) as error:
            logger.warning("the disk is off: %s", error)
        finally:
            self._has_started.set()
            self._files.close()

    def _open(self) -> bool:
        """Opens the files when no other engine uses them. Returns False if ``close`` came first."""
        while not self._files.lock():
            if not self._has_started.is_set():
                logger.warning(
                    "another engine uses option disk_path; this one uses host memory until the "
                    "other has ended; give each engine its own disk_path"
                )
                self._has_started.set()
            if self._is_closing.wait(_RETRY_S):
                return False
        self._files.read_index()
        self._has_started.set()
        return True

    def _write(self, keys: Sequence[bytes], object_bytes: int) -> None:
        step = _objects_per_call(object_bytes)
        for first in range(0, len(keys), step):
            if self._is_closed:
                return
            self._let_reads_end()
            wanted = [key for key in keys[first : first + step] if not self._files.keeps(key)]
            pins = self._index.pin_present([Chain(wanted, object_bytes)])
            found = [wanted[at] for at in pins.positions[0]]
            self.count("objects_not_written", len(wanted) - len(found))
            begun_s = self._begun_s[0] = time.monotonic()
            try:
                if found:
                    objects = [self._view(int(offset), object_bytes) for offset in pins.offsets[0]]
                    self._gone.extend(self._files.append(found, objects, object_bytes))
                    self.count("bytes_written_to_disk", object_bytes * len(found))
                    self._has_failed = False
            except OSError as error:
                self._note_failure(error)
            finally:
                self._begun_s[0] = math.inf
                self._index.complete_load(pins.ticket, is_use=False)
            pause_s = object_bytes * len(found) / self._write_bytes_per_s
            self._is_closing.wait(max(0.0, begun_s + pause_s - time.monotonic()))

    def _note_failure(self, error: OSError) -> None:
        """Logs only the first of several errors in a row. On a full disk, deletes old objects."""
        if not self._has_failed:
            logger.warning("objects cannot be written to disk: %s", error)
        self._has_failed = True
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            self._gone.extend(self._files.drop_oldest())
        self._is_closing.wait(_RETRY_S)

    def _let_reads_end(self) -> None:
        give_up_s = time.monotonic() + _LOADS_FIRST_S
        while min(self._begun_s[1:]) < math.inf and time.monotonic() < give_up_s:
            time.sleep(0.001)

    def _read_all(self, number: int) -> None:
        """Reads queued objects until ``close``. Each reading thread executes this."""
        while (read := self._reads.get()) is not None:
            future, keys, object_bytes = read
            if not future.set_running_or_notify_cancel():
                continue
            self._begun_s[number] = time.monotonic()
            try:
                self._read(keys, object_bytes)
                future.set_result(None)
            except Exception as error:  # ``bring`` raises it.
                future.set_exception(error)
            finally:
                self._begun_s[number] = math.inf

    def _read(self, keys: Sequence[bytes], object_bytes: int) -> None:
        room = self._index.prepare_store([Chain(keys, object_bytes)])
        try:
            for at, offset in zip(room.positions[0], room.offsets[0], strict=True):
                self._files.read(keys[at], object_bytes, self._view(int(offset), object_bytes))
        except BaseException:
            self._index.complete_store(room.ticket, is_written=False)
            raise
        self._index.complete_store(room.ticket)

    def _view(self, offset: int, object_bytes: int) -> memoryview:
        """Returns the pages of an object in host memory."""
        return self._memory[offset : offset + -(-object_bytes // PAGE_BYTES) * PAGE_BYTES]


def _objects_per_call(object_bytes: int) -> int:
    # Linux takes at most 1024 buffers in a call.
    return min(1024, max(1, _CALL_BYTES // object_bytes))
