# SPDX-License-Identifier: Apache-2.0
"""Says in which state a store is, and logs its changes. Nothing here touches the store."""

import logging
import math
from collections.abc import Callable
from typing import Final

from umbp.backends.base import DISK_READ_RATE, DISK_RELIABLE_BYTES
from umbp.backends.cache.disk.health import state_gauges, state_of_errors
from umbp.backends.cache.store.epochs import LATE_S
from umbp.backends.cache.store.parts import Parts
from umbp.backends.cache.store.reader import Reader
from umbp.backends.cache.store.writer import Writer
from umbp.backends.disk_state import DiskState
from umbp.backends.records import DISK_IS_STORE, DISK_PREFILL_RATE
from umbp.options import format_size

logger = logging.getLogger(__name__)

_CALM_S: Final = 3.0
"""The time without a late call after which a stall ends, so that a series of them is one stall."""


class Health:
    """Derives a store's ``DiskState`` and gauges. One thread calls ``look``.

    Attributes:
        state: As of the last ``look``.
    """

    def __init__(
        self, name: str, parts: Parts, reader: Reader, writer: Writer, clock: Callable[[], float]
    ) -> None:
        self.state = DiskState.OPENING
        self._name, self._parts, self._clock = name, parts, clock
        self._reader, self._writer = reader, writer
        self._opened_s, self._late_s = clock(), -math.inf
        self._was_too_slow = False

    @property
    def is_readable(self) -> bool:
        return not (self._parts.keeper.is_late or self._reader.is_late)

    def look(self) -> None:
        before, self.state = self.state, self._state()
        if self.state is DiskState.STALLED and before is not self.state:
            logger.warning(
                "the store has stalled: %s does not answer; until it does, umbp finds no KV there",
                self._name,
            )
        elif self.state is DiskState.OK and before in (DiskState.STALLED, DiskState.FAILING):
            logger.warning("the store %s works again", self._name)
        pace = self._parts.pace
        if self._was_too_slow != pace.is_too_slow and pace.prefill is not None:
            self._was_too_slow = pace.is_too_slow
            logger.warning(
                "the store %s reads %s/s, and the engine prefills %s/s of KV, so umbp %s",
                self._name,
                format_size(pace.reads.bytes_per_s),
                format_size(pace.prefill.bytes_per_s),
                "stops using it; it needs a faster store or network"
                if pace.is_too_slow
                else "uses it again",
            )

    def gauges(self, *, takes_kv: bool) -> dict[str, int]:
        """Returns the gauges of a disk. Those of its size are 0 while the store cannot serve."""
        listing, pace = self._parts.listing, self._parts.pace
        capacity_bytes = listing.capacity_bytes if self.is_readable else 0
        is_reliable = takes_kv and self.state is DiskState.OK and not pace.is_too_slow
        return {
            "disk_capacity_bytes": capacity_bytes,
            "disk_used_bytes": listing.used_bytes if capacity_bytes else 0,
            "disk_objects": listing.index.block_count if capacity_bytes else 0,
            # This engine's history lacks the requests of other hosts.
            "disk_has_unseen_misses": int(listing.evicted_count > 0),
            "objects_evicted_from_disk": listing.evicted_count,
            DISK_IS_STORE: 1,
            DISK_READ_RATE: pace.reads.bytes_per_s,
            DISK_RELIABLE_BYTES: int(capacity_bytes * self._parts.share) if is_reliable else 0,
            DISK_PREFILL_RATE: pace.expected.tokens_per_s if pace.expected else 0,
            **state_gauges(self.state),
        }

    def _state(self) -> DiskState:
        parts, now_s = self._parts, self._clock()
        if codes := parts.errors.codes():
            return state_of_errors(codes)
        if (not self.is_readable and now_s > self._opened_s + LATE_S) or self._writer.is_late:
            self._late_s = now_s
        if now_s < self._late_s + _CALM_S:
            return DiskState.STALLED
        if not parts.keeper.is_listed:
            return DiskState.OPENING
        if parts.pace.is_too_slow:
            return DiskState.TOO_SLOW
        if not parts.listing.capacity_bytes:
            return DiskState.FULL
        return DiskState.SLOW if self._writer.is_behind else DiskState.OK
