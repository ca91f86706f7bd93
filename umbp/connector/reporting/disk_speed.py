# SPDX-License-Identifier: Apache-2.0
"""Warns once if a worker loads KV from its disk more slowly than it computes KV."""

import logging
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from umbp.options import format_size

logger = logging.getLogger(__name__)

_STEPS_KEPT: Final = 8
_READING_US_MIN: Final = 1_000_000
"""Shorter reads say little about a disk, and have cost little."""


class DiskSpeedWatch:
    """Compares the two rates.

    ``token_bytes`` is how much a load reads for each token. ``counts`` returns ``PoolStats.disk``.
    """

    def __init__(
        self,
        token_bytes: float,
        counts: Callable[[], Mapping[str, int]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._counts = counts
        self._token_bytes = token_bytes
        self._clock = clock
        self._is_watching = "disk_reading_us" in counts()
        # When each of the last steps began, and how many tokens all steps before it had.
        self._steps: deque[tuple[float, int]] = deque(maxlen=_STEPS_KEPT)
        self._token_count = 0
        self._computed_per_s = 0.0
        self._judged = (0, 0)

    def note_step(self, token_count: int) -> None:
        """Notes that a step begins. Keeps the best rate that the worker has surely reached."""
        if not self._is_watching:
            return
        now_s = self._clock()
        for begun_s, before in self._steps:
            # With asynchronous scheduling, the last step may still run, but no earlier one.
            if (ended := self._steps[-1][1] - before) and now_s > begun_s:
                self._computed_per_s = max(self._computed_per_s, ended / (now_s - begun_s))
        self._steps.append((now_s, self._token_count))
        self._token_count += token_count
        if self._computed_per_s:
            self._judge(self._counts())

    def _judge(self, counts: Mapping[str, int]) -> None:
        """Judges the reads since the last judgement."""
        totals = counts["bytes_read_from_disk"], counts["disk_reading_us"]
        read_bytes, reading_us = totals[0] - self._judged[0], totals[1] - self._judged[1]
        if reading_us < _READING_US_MIN:
            return
        self._judged = totals
        bytes_per_s = read_bytes * 1_000_000 // reading_us
        if bytes_per_s < self._computed_per_s * self._token_bytes:
            self._is_watching = False
            logger.warning(
                "loading from disk is slower than computing: %d tokens/s (%s/s) against up to %d "
                "tokens/s; use a faster disk or more host memory, or remove option disk_path",
                bytes_per_s / self._token_bytes,
                format_size(bytes_per_s),
                self._computed_per_s,
            )
