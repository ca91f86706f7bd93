# SPDX-License-Identifier: Apache-2.0
"""Follows an epoch file on a thread of its own, so that no step waits for its volume."""

import logging
import math
import time
from concurrent.futures import Future, wait
from typing import Final

import attrs

from umbp.backends.base import EpochSource, LookupAnswer
from umbp.backends.shared_epoch import SharedEpoch
from umbp.connector.start.config import ConnectorConfig
from umbp.errors import BackendError, ConfigError
from umbp.utils.threads import DaemonExecutor

logger = logging.getLogger(__name__)

LATE_S: Final = 0.5
"""After a read of the epoch file that takes longer, the epoch is unknown until one is quick."""

_FRESH_S: Final = 0.1
"""The age of the last read of the epoch file at which ``current`` begins another."""

_RESET_S: Final = 5.0
"""How long a reset waits for the epoch file. ``SharedEpoch`` gives up a little earlier."""

_WITNESS_S: Final = 0.1
"""How long a lookup waits for the *witness*, a second file that shows this host's last reset.

It is read while the epoch file fails or is slow. While that read hangs, no other lookup waits.
"""

_START_S: Final = 60.0


class EpochWatch(EpochSource):
    """Reads and advances a namespace's epoch file on a thread, and keeps the last epoch read.

    While the file fails or is slow, ``screened`` hides hits. With ``has_own_memory``, it hides only
    those from disk: the pool's memory then has only KV of this engine, or of engines whose resets
    also show in a second file, ``file.witness``. An idle engine reads nothing.
    """

    def __init__(self, file: SharedEpoch, namespace: bytes, *, has_own_memory: bool) -> None:
        self._file = file
        self._has_own_memory = has_own_memory
        self._thread = DaemonExecutor(1, "umbp-epoch")
        self._witness_thread = DaemonExecutor(1, "umbp-epoch-witness")
        self._witness_read: Future[bytes | None] | None = None
        self._has_warned = False
        # Only the thread writes these.
        self._epoch = 0
        self._begun_s = math.inf
        self._was_late = False
        self._error = ""
        self._last_reset: bytes | None = None
        file.narrow_to(namespace)
        self._asked_s = time.monotonic()
        self._last_read = self._thread.submit(self._read, math.inf)
        if not wait([self._last_read], _START_S).done or not self._epoch:
            raise ConfigError(f"{self._problem()}; check its volume")

    def current(self) -> int:
        """Returns the epoch as it was last read. Starts a new read if that is old, but never waits.

        Another engine's reset shows some calls later, or after ``read_again``.
        """
        if time.monotonic() > self._asked_s + _FRESH_S:
            self.read_again()
        return self._epoch

    def common_epoch(self) -> int:
        """Like ``current``, for the epoch that only a reset of all namespaces ends."""
        self.current()
        return self._file.common_epoch

    def read_again(self) -> Future[None]:
        """Queues a read of the epoch file, unless one is still queued. Returns its future."""
        self._asked_s = time.monotonic()
        if self._last_read.running() or self._last_read.done():
            self._last_read = self._thread.submit(self._read, self._asked_s)
        return self._last_read

    def is_late(self) -> bool:
        """Returns whether the last or the running access to the epoch file exceeds ``LATE_S``."""
        return self._was_late or time.monotonic() > self._begun_s + LATE_S

    def screened(self, answer: LookupAnswer) -> LookupAnswer:
        """Returns ``answer``, without other engines' KV while the epoch file fails or is slow.

        Their reset could go unnoticed then. With ``has_own_memory``, the answer loses its hits on
        disk. Without that, or if the witness file shows a reset or is slow, too, the lookup fails.
        """
        if answer.present is None or not (self._error or self.is_late()):
            return answer
        if not self._has_own_memory or self._may_have_missed_a_reset():
            return LookupAnswer(answer.question_id, None, "the epoch is unknown")
        if answer.from_disk is None:
            return answer
        masks = zip(answer.present, answer.from_disk, strict=True)
        own = tuple(present & ~from_disk for present, from_disk in masks)
        return attrs.evolve(answer, present=own, from_disk=None, only_on_disk=None)

    def _may_have_missed_a_reset(self) -> bool:
        if self._file.witness is None:
            return False
        if self._witness_read is not None and not self._witness_read.done():
            return True
        self._witness_read = read = self._witness_thread.submit(self._file.last_reset)
        return not wait([read], _WITNESS_S).done or read.result() != self._last_reset

    def log_changes(self) -> None:
        """Says once that the epoch is unknown, and once that it is known again."""
        if self._has_warned != bool(self._error or self.is_late()):
            self._has_warned = not self._has_warned
            source = "the disk" if self._has_own_memory else "the pool"
            if self._has_warned:
                logger.warning("%s; umbp restores nothing from %s", self._problem(), source)
            else:
                logger.info("epoch file %s is back, and so is %s", self._file.path, source)

    def advance(self) -> int:
        reset = self._thread.submit(self._advance)
        # Behind a read that hangs, the reset would not even begin.
        is_stuck = time.monotonic() > self._begun_s + _RESET_S
        if not wait([reset], 0 if is_stuck else _RESET_S).done:
            reset.cancel()
            raise BackendError(self._problem())
        return reset.result()

    def _problem(self) -> str:
        return f"epoch file {self._file.path} {self._error or 'does not answer'}"

    def _advance(self) -> int:
        self._begun_s = time.monotonic()
        try:
            self._epoch = self._file.advance()
        finally:
            self._begun_s = math.inf
        return self._epoch

    def _read(self, asked_s: float) -> None:
        # The second read finds out whether a stall is over, also in an idle engine.
        for _ in range(2):
            begun_s = self._begun_s = time.monotonic()
            try:
                last_reset, epoch = self._file.last_reset(), self._file.peek()
                # A late read makes no file, because the folder's deletion may be under way.
                if epoch is None and time.monotonic() < asked_s + LATE_S:
                    epoch = self._file.read()
                self._epoch, self._error = epoch or self._epoch, "" if epoch else "is gone"
                self._last_reset = last_reset if epoch else self._last_reset
            except OSError as error:
                self._error = f"cannot be read: {error.strerror or error}"
            self._was_late = time.monotonic() > begun_s + LATE_S
            self._begun_s = math.inf
            if not self._was_late:
                return


def open_epoch(config: ConnectorConfig, namespace: bytes) -> EpochSource | None:
    """Returns the backend's source of epochs, or None if it has none.

    An epoch file is wrapped in an ``EpochWatch``, so that no step waits for a read.
    """
    backend, options = config.backend, config.backend_options
    source = backend.open_epoch(options)
    # A subclass may mean something else by its methods.
    if type(source) is not SharedEpoch:
        return source
    is_alone = not backend.pool_in_server or source.witness is not None
    has_own_memory = is_alone and backend.has_disk(options)
    return EpochWatch(source, namespace, has_own_memory=has_own_memory)
