# SPDX-License-Identifier: Apache-2.0
"""Follows a namespace's epoch in a store, on a thread, and confirms the resets of other hosts."""

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from umbp.backends.cache.store import epochs
from umbp.backends.cache.store.epochs import ALL, LATE_S, POLL_S, Record, Reset, Tokens
from umbp.backends.cache.store.objects import Objects
from umbp.backends.own_epoch import FollowedEpoch, OwnEpoch, random_epoch
from umbp.errors import BackendError, BackendUnavailable
from umbp.utils.failure_log import FailureLog
from umbp.utils.threads import Thread
from umbp.utils.timeouts import bounded_call

logger = logging.getLogger(__name__)

RESET_S: Final = 5.0
"""How long a program's reset waits for the store and for other hosts."""

_LAST_POLL_S: Final = 0.3
"""The time left for a reset's last poll, so that a failure names the engine and not the store."""

_RENEW_S: Final = 60.0
_CLOSE_S: Final = 1.0
_SILENT: Final = "the store has not answered"


class EpochUser(Protocol):
    """The engines that a poller serves. It calls one method at a time."""

    def take_reset(self) -> bool:
        """Returns whether they have begun an epoch of their own since the last call."""

    def enter(self, tokens: Tokens) -> None:
        """Makes them use the store's epoch, unless ``take_reset`` would return True."""

    def keeps_kv(self, tokens: Tokens) -> bool | None:
        """Returns ``Record.keeps_kv``, or None while some are not in this epoch."""


class EpochPoller:
    """Passes epochs between a store and a ``user``. The constructor waits up to ``LATE_S``."""

    def __init__(self, objects: Objects, namespace: bytes, user: EpochUser) -> None:
        self._objects, self._namespace, self._user = objects, namespace, user
        self._path = epochs.new_record_path(namespace)
        self._lock = threading.Lock()
        self._tokens = Tokens("", "")
        self._ended = {""}
        self._must_reset = self._is_closed = False
        self._has_doubted = True
        self._reset: Reset | None = None
        self._record: Record | None = None
        self._renewed_s = -math.inf
        self._has_tried = threading.Event()
        self._failures = FailureLog(logger, "resets may not pass between this host and the store")
        Thread(self._run, "umbp-store-epoch").start()
        self._has_tried.wait(LATE_S)

    def pass_reset_on(self, give_up_s: float) -> None:
        """Writes the user's last reset to the store, and waits until the other hosts have it.

        Raises ``BackendError``. The poller then keeps trying to write it.
        """

        def work() -> None:
            with self._lock:
                self._follow()
                reset = self._reset
            if reset is not None:
                reset.await_engines(give_up_s - _LAST_POLL_S, self._path)
            if self._reset is reset:
                self._reset = None

        try:
            bounded_call(work, give_up_s - time.monotonic(), _SILENT)
        except OSError as error:
            raise BackendUnavailable(error.strerror or str(error)) from error

    def close(self) -> None:
        """Removes the record, so that no reset waits for this process."""

        def leave() -> None:
            with self._lock:
                self._objects.delete([self._path])

        self._is_closed = True
        with contextlib.suppress(OSError, BackendError):
            bounded_call(leave, _CLOSE_S, _SILENT)

    def _run(self) -> None:
        while not self._is_closed:
            try:
                with self._lock:
                    if not self._is_closed:
                        self._follow()
                        self._confirm()
            except OSError as error:
                self._failures.note(error.strerror or error)
            self._has_tried.set()
            time.sleep(POLL_S)

    def _follow(self) -> None:
        objects, own = self._objects, self._namespace.hex()
        self._must_reset |= self._user.take_reset()
        if self._must_reset:
            self._ended.add(self._tokens.of_namespace)
            self._reset, self._must_reset = Reset(objects, own), False
        tokens = Tokens.read(objects, self._namespace)
        # A token that is gone or back might uncover KV from before a reset, so it gets replaced.
        if self._has_doubted and not self._ended.isdisjoint(tokens):
            for name, token in zip((ALL, own), tokens, strict=True):
                if token in self._ended:
                    Reset(objects, name)
            tokens = Tokens.read(objects, self._namespace)
        self._has_doubted = not self._ended.isdisjoint(tokens)
        if not self._has_doubted:
            self._ended |= set(self._tokens) - set(tokens)
            self._tokens = tokens
            self._user.enter(tokens)

    def _confirm(self) -> None:
        # Until its engines have confirmed an epoch, a reset must wait for this process.
        record = self._record or Record.own(Tokens("", ""), keeps_kv=False)
        keeps_kv = self._user.keeps_kv(self._tokens)
        if keeps_kv is not None:
            record = Record.own(self._tokens, keeps_kv=keeps_kv)
        is_due = time.monotonic() > self._renewed_s + _RENEW_S
        if is_due or record != self._record:
            self._objects.put(self._path, msgspec.json.encode(record))
            self._record, self._renewed_s = record, time.monotonic()


class StoreEpoch(OwnEpoch, FollowedEpoch):
    """The epoch of an engine whose pool uses a store. Only the scheduler uses this source.

    Until the store has answered, and after a reset that has not reached it, the engine has an
    epoch of its own.
    """

    def __init__(self, open_objects: Callable[[], Objects], namespace: bytes) -> None:
        super().__init__()
        self._open_objects, self._namespace = open_objects, namespace
        self._poller: EpochPoller | None = None
        self._lock = threading.Lock()
        self._common_epoch = 0
        self._keeps_kv = False

    def current(self) -> int:
        if self._epoch is None:
            self._epoch = random_epoch()
            self._poller = EpochPoller(self._open_objects(), self._namespace, self)
        return self._epoch

    def advance(self) -> int:
        self.current()
        assert self._poller is not None
        with self._lock:
            self._epoch, self._was_reset = random_epoch(), True
        self._poller.pass_reset_on(time.monotonic() + RESET_S)
        return self.current()

    def follow(self, *, keeps_kv: bool) -> None:
        self._keeps_kv = keeps_kv

    def common_epoch(self) -> int:
        return self._common_epoch

    def close(self) -> None:
        if self._poller is not None:
            self._poller.close()

    def take_reset(self) -> bool:
        with self._lock:
            was_reset, self._was_reset = self._was_reset, False
        return was_reset

    def enter(self, tokens: Tokens) -> None:
        with self._lock:
            if not self._was_reset:
                self._epoch, self._common_epoch = tokens.epoch, tokens.common_epoch

    def keeps_kv(self, tokens: Tokens) -> bool:
        return self._keeps_kv
