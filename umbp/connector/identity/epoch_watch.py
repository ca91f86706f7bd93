# SPDX-License-Identifier: Apache-2.0
"""Follows an epoch file on a thread of its own, so that no step waits for its volume."""

import logging
import math
import time
from concurrent.futures import Future, wait
from functools import partial
from typing import Final

import attrs

from umbp.backends.base import EpochSource, LookupAnswer
from umbp.backends.epoch_followers import FollowerLock, await_followers
from umbp.backends.own_epoch import FollowedEpoch, OwnEpoch, RecordsResets
from umbp.backends.shared_epoch import SharedEpoch
from umbp.connector.identity.epoch_follower import EpochFollower
from umbp.connector.start.config import ConnectorConfig
from umbp.errors import BackendError, ConfigError
from umbp.utils.threads import DaemonExecutor
from umbp.utils.timeouts import bounded_call

logger = logging.getLogger(__name__)

LATE_S: Final = 0.5
"""After a read of the epoch file that takes longer, the epoch is unknown until one is quick."""

_FRESH_S: Final = 0.1
"""The age of the last read of the epoch file at which ``current`` begins another."""

_RESET_S: Final = 5.0
"""How long a reset waits for the epoch file and for other engines."""

_START_S: Final = 60.0


class EpochWatch(FollowedEpoch):
    """Reads and advances a namespace's epoch file on a thread, and keeps the last epoch read.

    While the file fails or is slow, ``screened`` hides hits. With ``has_own_memory``, it hides only
    those from disk: the pool's memory then has only KV of this engine. That KV, and vLLM's own, is
    safe to use because resets wait for an engine that has called ``follow``.
    """

    def __init__(self, file: SharedEpoch, namespace: bytes, *, has_own_memory: bool) -> None:
        self._file = file
        self._has_own_memory = has_own_memory
        self._thread = DaemonExecutor(1, "umbp-epoch")
        self._namespace = namespace
        self._follower: EpochFollower | None = None
        self._has_warned = False
        # Only the thread writes these.
        self._epoch = 0
        self._begun_s = math.inf
        self._was_late = False
        self._error = ""
        file.narrow_to(namespace)
        self._asked_s = time.monotonic()
        self._last_read = self._thread.submit(self._read, math.inf)
        if not wait([self._last_read], _START_S).done or not self._epoch:
            raise ConfigError(f"{self._problem()}; check its volume")

    def follow(self, *, keeps_kv: bool) -> None:
        """From now on, resets wait for this engine, which so reads the file even while idle.

        ``keeps_kv`` says that the engine cannot always empty vLLM's own cache.
        """
        lock = FollowerLock(self._file.path, self._namespace, keeps_kv=keeps_kv)
        self._follower = EpochFollower(lock, self._file.path, self._poll, lambda: self._asked_s)

    def close(self) -> None:
        if self._follower is not None:
            self._follower.close()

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

    def read_again(self) -> Future[int | None]:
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
        disk. Without that, the lookup fails.
        """
        if answer.present is None or not self._is_unknown():
            return answer
        if not self._has_own_memory:
            return LookupAnswer(answer.question_id, None, "the epoch is unknown")
        if answer.from_disk is None:
            return answer
        masks = zip(answer.present, answer.from_disk, strict=True)
        own = tuple(present & ~from_disk for present, from_disk in masks)
        return attrs.evolve(answer, present=own, from_disk=None, only_on_disk=None)

    def may_miss_a_reset(self) -> bool:
        """Returns whether the epoch is unknown, and a reset might not wait for this engine."""
        is_awaited = self._follower is not None and self._follower.is_awaited()
        return not is_awaited and self._is_unknown()

    def _is_unknown(self) -> bool:
        return bool(self._error) or self.is_late()

    def log_changes(self) -> None:
        """Says once that the epoch is unknown, and once that it is known again."""
        if self._has_warned != self._is_unknown():
            self._has_warned = not self._has_warned
            source = "the disk" if self._has_own_memory else "the pool"
            if self._has_warned:
                logger.warning("%s; umbp restores nothing from %s", self._problem(), source)
            else:
                logger.info("epoch file %s is back, and so is %s", self._file.path, source)

    def advance(self) -> int:
        """Also waits until the equal engines know. It raises ``BackendError`` if one does not."""
        give_up_s = time.monotonic() + _RESET_S
        reset = self._thread.submit(self._advance)
        # Behind a read that hangs, the reset would not even begin.
        is_stuck = time.monotonic() > self._begun_s + _RESET_S
        if not wait([reset], 0 if is_stuck else _RESET_S).done:
            reset.cancel()
            raise BackendError(self._problem())
        epoch = reset.result()
        if self._file.await_hosts is not None:
            self._file.await_hosts(self._namespace)
            # A server has replaced the epoch by that of its store.
            wait([self.read_again()], LATE_S)
            epoch, give_up_s = self._epoch, max(give_up_s, time.monotonic() + 2 * LATE_S)
        if self._follower is not None:
            self._follower.wake()
        confirm = partial(await_followers, self._file.path, give_up_s, self._namespace)
        try:
            bounded_call(confirm, give_up_s + LATE_S - time.monotonic(), self._problem())
        except OSError as error:
            raise BackendError(f"other engines may not know of the reset: {error}") from error
        return epoch

    def _problem(self) -> str:
        return f"epoch file {self._file.path} {self._error or 'does not answer'}"

    def _advance(self) -> int:
        self._begun_s = time.monotonic()
        try:
            self._epoch = self._file.advance()
        finally:
            self._begun_s = math.inf
        return self._epoch

    def _poll(self) -> int | None:
        """Reads the file for the follower. Returns its number, 0 if it is gone, or else None."""
        return self._thread.submit(self._read, None).result()

    def _read(self, asked_s: float | None) -> int | None:
        """Reads the epoch, and returns the file's number. Without ``asked_s``, nobody has asked."""
        # The second read finds out whether a stall is over, also in an idle engine.
        for _ in range(2):
            begun_s = self._begun_s = time.monotonic()
            number = None
            try:
                epoch = self._file.peek()
                number = self._file.number if epoch else 0
                # A late read makes no file, because the folder's deletion may be under way.
                if epoch is None and asked_s is not None and time.monotonic() < asked_s + LATE_S:
                    epoch = self._file.read()
                if epoch or asked_s is not None:
                    self._epoch, self._error = epoch or self._epoch, "" if epoch else "is gone"
            except OSError as error:
                self._error = f"cannot be read: {error.strerror or error}"
            self._was_late = time.monotonic() > begun_s + LATE_S
            self._begun_s = math.inf
            if not self._was_late:
                break
        return number


def open_epoch(config: ConnectorConfig, namespace: bytes) -> EpochSource | None:
    """Returns the source of an engine's epochs, or None if its pool has no other engines.

    An epoch file is wrapped in an ``EpochWatch``, so that no step waits for a read.
    """
    backend, options = config.backend, config.backend_options
    source = backend.open_epoch(options)
    if source is None and issubclass(backend, RecordsResets):
        return backend.record_resets(options, namespace)
    if source is None and not backend.pool_in_worker:
        return OwnEpoch()
    # A subclass may mean something else by its methods.
    if type(source) is not SharedEpoch:
        return source
    has_own_memory = not backend.pool_in_server and backend.has_disk(options)
    return EpochWatch(source, namespace, has_own_memory=has_own_memory)
