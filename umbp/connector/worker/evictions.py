# SPDX-License-Identifier: Apache-2.0
"""Finds the objects that a worker's pool has evicted, for vLLM's KV events."""

import itertools
import logging
from collections import deque
from collections.abc import Callable, Container
from typing import Final

from umbp.backends.base import WorkerPool
from umbp.errors import BackendError
from umbp.utils.failure_log import FailureLog

logger = logging.getLogger(__name__)

_RECENT_STEPS: Final = 32
"""How many steps' evictions a worker keeps, to repeat them after a failed step. It hears of a
failure within this many steps, even in a long pipeline."""


class EvictionWatch:
    """Collects the keys that the pool has evicted and that are not stored again.

    ``being_stored`` returns the keys of all open stores.
    """

    def __init__(self, pool: WorkerPool, being_stored: Callable[[], Container[bytes]]) -> None:
        self._pool = pool
        self._being_stored = being_stored
        self._undecided: list[bytes] = []
        self._recent: deque[list[bytes]] = deque([[]], maxlen=_RECENT_STEPS)
        self._failures = FailureLog(logger, "KV events may withdraw blocks that the pool has")

    def begin_step(self, *, after_failure: bool) -> None:
        """Begins a step's record of evictions. ``after_failure``, ``take`` repeats the recent ones.

        A failed step may have dropped their reports.
        """
        if after_failure:
            self._undecided += itertools.chain(*self._recent)
        self._recent.append([])

    def take(self) -> list[bytes]:
        """Returns the keys of evicted objects, unless they are stored again or being stored."""
        evicted = list(dict.fromkeys([*self._undecided, *self._pool.take_evictions()]))
        self._undecided = []
        if not evicted:
            return []
        try:
            present = self._pool.contains(evicted)
        except BackendError as error:
            self._failures.note(error)
            present = [False] * len(evicted)
        # If an object exists, it was stored again. If it is being stored, the eviction may have
        # come before or after the store, so check again next time.
        gone = [key for key, is_there in zip(evicted, present, strict=True) if not is_there]
        storing = self._being_stored()
        self._undecided = [key for key in gone if key in storing]
        reported = [key for key in gone if key not in storing]
        self._recent[-1] += reported
        return reported
