# SPDX-License-Identifier: Apache-2.0
"""Moves the objects of a prefix to the end of MORI's order of eviction.

MORI evicts the object that was read least recently. Lookups and puts of existing objects do not
count, but a get of any length does. So umbp reads one byte of each object, the last object first.
"""

import collections
import contextlib
import itertools
import logging
import struct
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, InvalidStateError, wait
from typing import Final

from umbp.backends.base import Prefix, PrefixUse, WorkerSite
from umbp.backends.cache.manager import needed
from umbp.backends.mori.columns import GroupColumns
from umbp.failure_log import FailureLog
from umbp.keys import split_prefix
from umbp.threads import DaemonExecutor

logger = logging.getLogger(__name__)

QUEUE_KEYS: Final = 1 << 18
"""If more keys than this wait, umbp drops the oldest refreshes. That is about a second of work."""

LEASED_SHARE: Final = 0.25
"""How much of a pool an engine's refreshes may keep under the read lease."""

_CLOSE_S: Final = 1.0
_CATCH_UP_S: Final = 0.1


def names_to_refresh(prefix: Prefix, names: Sequence[str], present: Sequence[bool]) -> list[str]:
    """Returns the names of the objects that exist. A waiting request needs only its last states."""
    if prefix.tail_counts and prefix.use is PrefixUse.WAITING:
        present = needed(prefix, present)
    elif prefix.is_renewal:
        # MORI may evict a prompt's beginning first, and the blocks after a gap are useless.
        present = list(itertools.takewhile(bool, present))
    return list(itertools.compress(names, present))


class RefreshQueue:
    """Runs refreshes in order on a daemon thread, because calls to MORI may block.

    ``run`` refreshes objects, and returns which of them exist.
    """

    def __init__(self, run: Callable[[Prefix], Sequence[bool]]) -> None:
        self._run = run
        self._thread = DaemonExecutor(1, "umbp-refresh")
        self._lock = threading.RLock()  # The callbacks of futures run under it.
        # Not in the executor's queue, where a dropped refresh would stay while a call hangs.
        self._waiting = collections.deque[tuple[Prefix, Future[Sequence[bool]]]]()
        self._key_count = 0
        self._last_renewal: Future[Sequence[bool]] | None = None
        self._is_working = self._is_closed = False
        self._failures = FailureLog(logger, "KV in use cannot be refreshed, and may be evicted")

    def submit(self, prefix: Prefix) -> Future[Sequence[bool]]:
        """Queues a refresh. Its future is cancelled if the refresh is dropped or fails."""
        future: Future[Sequence[bool]] = Future()
        with self._lock:
            if not prefix.keys:
                future.set_result([])
            elif self._is_closed or not self._start_working():
                future.cancel()
            else:
                while self._key_count > QUEUE_KEYS:
                    self._take()[1].cancel()
                self._waiting.append((prefix, future))
                self._key_count += len(prefix.keys)
                if prefix.is_renewal:
                    self._last_renewal = future
        return future

    def catch_up(self) -> None:
        """Waits briefly for a round of renewals. A store in its middle evicts the wrong prompts."""
        if (last := self._last_renewal) is not None and not last.done():
            wait([last], _CATCH_UP_S)

    def close(self, timeout_s: float) -> bool:
        """Drops the refreshes that wait. Returns whether the thread has ended."""
        with self._lock:
            self._is_closed = True
            while self._waiting:
                self._take()[1].cancel()
        return self._thread.close(min(timeout_s, _CLOSE_S))

    def _start_working(self) -> bool:
        if not self._is_working:
            with contextlib.suppress(RuntimeError):  # The system allows no more threads.
                self._thread.submit(self._work)
                self._is_working = True
        return self._is_working

    def _take(self) -> tuple[Prefix, Future[Sequence[bool]]]:
        prefix, future = self._waiting.popleft()
        self._key_count -= len(prefix.keys)
        return prefix, future

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._is_working = False
                    return
                prefix, future = self._take()
            try:
                found = self._run(prefix)
            except Exception as error:  # Native code may raise anything.
                if not self._is_closed:
                    self._failures.note(error)
                future.cancel()
            else:
                with contextlib.suppress(InvalidStateError):  # The caller has cancelled it.
                    future.set_result(found)


class LeaseBudget:
    """Limits how many bytes of a shared pool are under the read lease because of refreshes.

    MORI cannot evict an object for ``lease_ms`` after a get. If all old objects are protected like
    this, it evicts the new ones instead. ``capacity_bytes`` is for all ranks together.
    """

    def __init__(
        self,
        capacity_bytes: int,
        lease_ms: int,
        site: WorkerSite,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._free_bytes = int(LEASED_SHARE * capacity_bytes)
        self._lease_s = lease_ms / 1000
        self._site = site
        self._clock = clock
        self._leases = collections.OrderedDict[bytes, tuple[float, int]]()
        """End of the lease and size of each object, earliest first."""

    def choose(
        self,
        prefix: Prefix,
        names: Sequence[str],
        present: Sequence[bool],
        columns: Mapping[int, GroupColumns],
    ) -> list[str]:
        """Acts like ``names_to_refresh``, but stays within the limit.

        A waiting request has no limit. Its prompt is meant to outlast the new objects.
        """
        chosen = names_to_refresh(prefix, names, present)
        if prefix.use is PrefixUse.WAITING:
            return chosen
        return chosen[: self.grant(list(itertools.compress(prefix.keys, present)), columns)]

    def grant(self, keys: Sequence[bytes], columns: Mapping[int, GroupColumns]) -> int:
        """Returns how many of the first keys may be refreshed. Renewing a lease is free."""
        now_s, leases = self._clock(), self._leases
        while leases and next(iter(leases.values()))[0] <= now_s:
            self._free_bytes += leases.popitem(last=False)[1][1]
        for count, key in enumerate(keys):
            if key in leases:
                size = leases.pop(key)[1]
            else:
                size = self._bytes_on_all_ranks(key, columns)
                if size > self._free_bytes:
                    return count
                self._free_bytes -= size
            leases[key] = now_s + self._lease_s, size
        return len(keys)

    def _bytes_on_all_ranks(self, key: bytes, columns: Mapping[int, GroupColumns]) -> int:
        try:
            _, group, _ = split_prefix(key)
            size, shards = columns[group].object_bytes, self._site.shards.get(group)
        except (KeyError, struct.error):  # The contract allows any bytes as a key.
            size, shards = max(one.object_bytes for one in columns.values()), None
        return size * (len(shards) if shards else self._site.rank_count)
