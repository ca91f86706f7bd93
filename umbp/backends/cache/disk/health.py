# SPDX-License-Identifier: Apache-2.0
"""Says in which state a disk is, and logs when it stalls. Nothing here touches the disk."""

import errno
import logging
import math
import threading
import time
from collections.abc import Callable, Mapping
from typing import Final

from umbp.backends.cache.disk.folder import FULL
from umbp.backends.cache.disk.writer import Writer
from umbp.backends.disk_state import DiskState
from umbp.utils.threads import Thread

logger = logging.getLogger(__name__)

_LOOK_S: Final = 0.25

_ERROR_S: Final = 5.0
"""How long an error affects the state. A retry or the probe meets a lasting error again by then."""

_STALL_S: Final = 3.0
"""The time without a late call after which a stall ends, so that a series of them is one stall."""

_SLOW_S: Final = 15.0
"""How long a disk counts as slow after a prompt has waited for its write in vain."""

_FULL_SHARE: Final = 0.8
"""The share of its capacity above which a disk that opens may have evicted before."""

_TURNOVERS, _DAY_S = 4, 24 * 3600
"""How many times the disk's size must be written, or how many seconds must pass, until KV from
before a start stops to matter."""

_READ_ONLY: Final = (errno.EROFS, errno.EACCES, errno.EPERM)

_GAUGES: Final = {state: {one.gauge: int(one is state) for one in DiskState} for state in DiskState}


class Health:
    """Derives a disk's ``DiskState`` and gauges from its writer. Thread-safe.

    A thread of its own looks for stalls, because all others may be stuck.
    """

    def __init__(self, writer: Writer, is_late: Callable[[], bool]) -> None:
        self._writer = writer
        self._is_late = is_late
        self._is_stalled = False
        self._skipped_s = -math.inf
        self._is_closed = threading.Event()
        Thread(self._watch, "umbp-disk-health").start()

    @property
    def state(self) -> DiskState:
        writer = self._writer
        if writer.is_off and not self._is_closed.is_set():
            return DiskState.OFF
        if self._is_stalled:
            return DiskState.STALLED
        if codes := writer.errors.codes_within(_ERROR_S):
            return state_of_errors(codes)
        if not writer.is_open:
            return DiskState.HELD if writer.claim.is_refused else DiskState.OPENING
        return self._state_of_open_disk()

    def gauges(self) -> dict[str, int]:
        """Returns gauges by name: the disk's state, capacity, used bytes and number of objects.

        The last three are 0 while the disk cannot serve. One more says whether it may have evicted
        KV from before its opening.
        """
        writer, state = self._writer, self.state
        is_away = state in (DiskState.OFF, DiskState.STALLED)
        serves = writer.is_open and writer.probe.can_read and not is_away
        object_count = writer.store.index.object_count - len(writer.checker.unverified)
        return {
            "disk_capacity_bytes": writer.store.capacity_bytes if serves else 0,
            "disk_used_bytes": writer.store.used_bytes if serves else 0,
            "disk_objects": max(0, object_count) if serves else 0,
            "disk_has_unseen_misses": int(self._has_unseen_misses()),
            **state_gauges(state),
        }

    def _has_unseen_misses(self) -> bool:
        """Returns whether the disk may have evicted KV from before a recent opening.

        The history of requests begins with the process, so it cannot explain such misses.
        """
        store, opening = self._writer.store, self._writer.opening
        written_bytes = self._writer.written_bytes - opening.written_bytes
        has_evicted = store.evicted_count or opening.used_bytes > _FULL_SHARE * store.capacity_bytes
        is_young = time.monotonic() < opening.at_s + _DAY_S
        is_recent = is_young and written_bytes < _TURNOVERS * store.capacity_bytes
        return bool(opening.used_bytes and has_evicted and is_recent)

    def close(self) -> None:
        self._is_closed.set()

    def _state_of_open_disk(self) -> DiskState:
        if self._writer.checker.is_failing:
            return DiskState.FAILING
        if self._writer.space.is_full:
            return DiskState.FULL
        if self._writer.budget.is_spent:
            return DiskState.BUDGET_SPENT
        return DiskState.SLOW if time.monotonic() < self._skipped_s + _SLOW_S else DiskState.OK

    def _watch(self) -> None:
        writer, overdue_count = self._writer, 0
        first_late_s = last_late_s = 0.0
        while not self._is_closed.wait(_LOOK_S):
            now_s = time.monotonic()
            before, overdue_count = overdue_count, writer.backlog.overdue_count
            if overdue_count > before and self.state in (DiskState.OK, DiskState.SLOW):
                self._skipped_s = now_s
            if self._is_late():
                last_late_s = now_s
                if not self._is_stalled:
                    self._is_stalled, first_late_s = True, now_s
                    logger.warning(
                        "the disk has stalled: %s does not answer; until it does, umbp finds no KV "
                        "there",
                        writer.path,
                    )
            elif self._is_stalled and now_s > last_late_s + _STALL_S:
                self._is_stalled = False
                logger.warning(
                    "the disk answers again: %s was late for %.0f s",
                    writer.path,
                    last_late_s - first_late_s,
                )


def state_gauges(state: DiskState) -> Mapping[str, int]:
    return _GAUGES[state]


def state_of_errors(codes: set[int | None]) -> DiskState:
    if codes.issubset(FULL):
        return DiskState.FULL
    return DiskState.READ_ONLY if codes.issubset(FULL + _READ_ONLY) else DiskState.FAILING
