# SPDX-License-Identifier: Apache-2.0
"""Tells the operator of copies that are late. On ROCm, it names their likely cause."""

import logging
import os
from typing import Final

import attrs

from umbp.errors import BackendUnavailable
from umbp.machine.gpu_pauses import Evicted, read_evicted
from umbp.machine.rocm import is_rocm
from umbp.utils.timeouts import bounded_call

logger = logging.getLogger(__name__)

_READ_S: Final = 0.1
"""The most seconds that a step waits to read how long ROCm's driver has paused the GPU."""

_PAUSE_MS: Final = 1000
"""For how many milliseconds ROCm's driver must have paused the GPU since the last warning, to be
worth another. The driver also pauses a healthy process, for a few milliseconds at a time."""


@attrs.define(eq=False)
class StallLog:
    """Logs warnings about late copies. On ROCm, adds how long the driver has paused the GPU.

    The driver counts a pause when it ends, so only the line about a copy's end has the whole pause.
    """

    _shown_ms: int = attrs.field(default=0, init=False)

    def note_stall(self, reason: str) -> None:
        self._warn(f"{reason}; no request waits for it, but its blocks stay in use until it ends")

    def note_wait(self, job_id: int, seconds: float) -> None:
        self._warn(f"load job {job_id} has not ended after {seconds:.1f} s; its request waits")

    def note_end(self, job_id: int, seconds: float, *, was_logged: bool) -> None:
        """Warns that a late job has ended, if it ``was_logged`` or ROCm's driver paused the GPU.

        The pauses must add up to ``_PAUSE_MS`` since the last warning. Otherwise, the job may only
        seem late because a step was slow.
        """
        evicted = self._evicted()
        has_paused = evicted is not None and evicted.ms >= self._shown_ms + _PAUSE_MS
        if was_logged or has_paused:
            self._warn(f"job {job_id} has ended after {seconds:.1f} s")

    def note_stop(self) -> None:
        if is_rocm():
            self._warn("umbp stops the engine")

    def _warn(self, line: str) -> None:
        if is_rocm():
            evicted = self._evicted()
            self._shown_ms = evicted.ms if evicted is not None else self._shown_ms
            line += (
                "; on ROCm, the driver pauses the GPU when Linux moves a page of the pool "
                f"({evicted or 'evicted_ms is unknown'}); reserved huge pages prevent that, with "
                "option use_hugepages"
            )
        logger.warning("%s", line)

    def _evicted(self) -> Evicted | None:
        if not is_rocm():
            return None
        try:
            return bounded_call(lambda: read_evicted(os.getpid()), _READ_S, "no figure")
        except BackendUnavailable:
            return None
