# SPDX-License-Identifier: Apache-2.0
"""Writes, lists, reads and deletes a few packs in a store, and measures how fast that is.

The packs have a scope that no engine has. If the doctor is killed, engines evict them as any other.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.packs import FOLDER, SCOPE_BYTES, SUM_BYTES, Pack, path_at
from umbp.backends.cache.store.sampling import sample_rate
from umbp.backends.cache.store.writer import WRITERS
from umbp.utils.threads import DaemonExecutor

T = TypeVar("T")

STEP_S: Final = 20.0
"""A step that takes longer hangs."""

LISTING_S: Final = 10.0
"""How long a listing gets to show a pack."""

_RANK: Final = 65535
_FIRST_BYTES, _PACK_BYTES, _MOST_BYTES = 2 << 20, 8 << 20, 512 << 20
"""The last round has a pack for each read of a sample, so that none reads from a cache."""

_GROWTH: Final = 4
_ROUND_S: Final = 1.0
"""Rounds of writes grow until one takes this long, so that a slow store does not seem to hang."""

_CAPACITY_SHARE: Final = 1 / 64
"""Engines evict their own KV for these packs, so a round takes at most this share of the store."""

_POLL_S: Final = 0.5


class TrialFailed(Exception):
    """The store could not ``work``. Without a ``cause``, it has not answered."""

    def __init__(self, work: str, cause: OSError | None = None) -> None:
        super().__init__(work)
        self.work, self.cause = work, cause


class Measured(NamedTuple):
    """``listed_after_s`` is 0 if the first listing had a new pack, and None if none had it."""

    write_bytes_per_s: int
    read_bytes_per_s: int
    listed_after_s: float | None


class Trial:
    """One visit to a store. No method hangs, and each raises ``TrialFailed``."""

    def __init__(self, objects: Objects, progress: Callable[[str], None]) -> None:
        self._objects, self._progress = objects, progress
        self._scope = os.urandom(SCOPE_BYTES)
        self._paths: list[str] = []
        self._is_over = threading.Event()

    def step(self, work: str, call: Callable[[], T]) -> T:
        """Returns the result of a call that may hang. ``work`` follows "cannot" in a message."""
        thread, begun_s = DaemonExecutor(1, "umbp-doctor-store"), time.monotonic()
        future = thread.submit(call)
        while not thread.close(min(_POLL_S, STEP_S)):
            if (waited_s := time.monotonic() - begun_s) >= STEP_S:
                raise TrialFailed(work)
            self._progress(f"trying the store: {work}, {waited_s:.0f} s")
        try:
            return future.result()
        except OSError as error:
            raise TrialFailed(work, error) from None

    def measure(self, capacity_bytes: int) -> Measured:
        """Deletes its packs, also after a failure or Ctrl-C."""
        try:
            measured = self._measure(min(_MOST_BYTES, int(capacity_bytes * _CAPACITY_SHARE)))
        except BaseException:
            with contextlib.suppress(TrialFailed):
                self._clean_up()
            raise
        self._clean_up()
        return measured

    def _measure(self, most_bytes: int) -> Measured:
        # As an engine does, it lists before the write. A cache of listings then has an old one.
        after = path_at(_now_ms() - 1)
        self.step("list", lambda: next(self._objects.paths(FOLDER, after), None))
        size_bytes = min(_FIRST_BYTES, most_bytes)
        data = memoryview(os.urandom(min(_PACK_BYTES, most_bytes)))
        packs, took_s = self._write(data, size_bytes)
        listed_after_s = self._await_listing(packs[0], after)
        self.step("read", lambda: self._compare(packs[0], data))
        while took_s < _ROUND_S and size_bytes < most_bytes:
            self._delete()
            size_bytes = min(size_bytes * _GROWTH, most_bytes)
            packs, took_s = self._write(data, size_bytes)
        read_rate = self.step("read", lambda: sample_rate(self._objects, packs))
        written_bytes = sum(pack.size_bytes for pack in packs)
        return Measured(int(written_bytes / took_s), read_rate, listed_after_s)

    def _write(self, data: memoryview, size_bytes: int) -> tuple[list[Pack], float]:
        """Returns new packs of about this size in all, and the seconds that their writes took."""
        each = min(size_bytes, len(data))
        packs = [
            Pack.of([self._scope + os.urandom(16)], each - SUM_BYTES, _RANK, _now_ms())
            for _ in range(size_bytes // each)
        ]
        self._paths += (pack.path for pack in packs)

        def put(pack: Pack) -> None:
            if not self._is_over.is_set():
                # A durable write is on the storage, so that no read comes from this host's cache.
                self._objects.put(pack.path, data[:each], is_durable=True)
                if self._is_over.is_set():  # It has ended after the others were deleted.
                    self._objects.delete([pack.path])

        def put_all() -> float:
            begun_s = time.perf_counter()
            with DaemonExecutor(WRITERS, "umbp-doctor-write") as writers:
                futures = [writers.submit(put, pack) for pack in packs]
            for future in futures:
                future.result()
            return time.perf_counter() - begun_s

        return packs, self.step("write", put_all)

    def _await_listing(self, pack: Pack, after: str) -> float | None:
        begun_s, waited_s = time.monotonic(), 0.0
        while not self.step("list", lambda: pack.path in self._objects.paths(FOLDER, after)):
            if waited_s >= LISTING_S:
                return None
            self._progress(f"trying the store: waiting for its listing, {waited_s:.0f} s")
            time.sleep(_POLL_S)
            waited_s = time.monotonic() - begun_s
        return waited_s

    def _compare(self, pack: Pack, data: memoryview) -> None:
        pieces = self._objects.read(pack.path, range(pack.size_bytes), 1, is_sample=True)
        if b"".join(map(bytes, pieces)) != data[: pack.size_bytes]:
            raise OSError(errno.EIO, "it returns other bytes than it got")

    def _delete(self) -> None:
        paths = self._paths
        self.step("delete", lambda: self._objects.delete(paths))
        self._paths = []

    def _clean_up(self) -> None:
        self._is_over.set()
        if self._paths:
            self._delete()


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
