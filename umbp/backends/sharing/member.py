# SPDX-License-Identifier: Apache-2.0
"""Keeps a rank in its server, on a thread of its own: polls it, and joins the next one."""

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec

from umbp.backends.cache.base import EVICTIONS_KEPT_MAX
from umbp.backends.shared_epoch import EpochStart
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.link import ServerLink
from umbp.backends.sharing.messages import POLL_S, Join, Place, Poll
from umbp.backends.sharing.probe import refuse_old_server
from umbp.backends.sharing.session import Session
from umbp.backends.sharing.tally import PoolTally
from umbp.errors import BackendUnavailable
from umbp.utils.failure_log import FailureLog
from umbp.utils.threads import Thread

if TYPE_CHECKING:
    from umbp.backends.copying.page_locks import Pause

logger = logging.getLogger(__name__)

T = TypeVar("T")

START_S: Final = 10.0
"""How long an engine that starts waits for a server that hangs. Then it begins without a pool."""

_LOOK_S: Final = 0.05
_RETRY_S_MAX: Final = 5.0
_NOTICES_MAX: Final = 64
_MEANWHILE: Final = "this engine recomputes KV meanwhile"


class Member:
    """Joins a rank to its server, polls the server on a thread, and joins again after a restart.

    No method but the constructor and ``close`` waits. The constructor raises ``ConfigError`` if the
    server cannot start, or refuses this rank.

    Args:
        start_server: Starts a server if none runs. None: the engine waits for one.
        open_session: Maps a pool. It runs on the caller's thread at first, and later on another.
            The model may run then, so it gets a ``Pause``.

    Attributes:
        session: None while the rank has no server.
    """

    def __init__(
        self,
        address: Address,
        start_server: Callable[[], None] | None,
        join: Join,
        open_session: Callable[[Place, "Pause | None"], Session],
        tally: PoolTally,
    ) -> None:
        self.session: Session | None = None
        self._address = address
        self._start_server = start_server
        self._join = join
        self._open_session = open_session
        self._tally = tally
        self._link: ServerLink | None = None
        self._entered: deque[EpochStart] = deque(maxlen=_NOTICES_MAX)
        self._left: deque[int] = deque(maxlen=_NOTICES_MAX)
        self._epoch: EpochStart | None = None
        self._evictions: deque[bytes] = deque(maxlen=EVICTIONS_KEPT_MAX)
        self._wants_evictions = False
        self._has_news = threading.Event()
        self._is_closed = threading.Event()
        self._close_by_s = 0.0
        self._failures = FailureLog(logger, "this engine has no pool yet")
        self._enter_first()
        self._thread = Thread(self._run, f"umbp-shared-{join.rank}")
        self._thread.start()

    @property
    def working_session(self) -> Session | None:
        """This rank's use of its server's pool, or None if the server is gone or known to hang."""
        session = self.session
        return None if session is None or session.client.is_silent else session

    def enter_epoch(self, start: EpochStart) -> None:
        self._epoch = start
        self._entered.append(start)
        self._has_news.set()

    def drop_epoch(self, epoch: int) -> None:
        if epoch not in tuple(self._left):
            self._left.append(epoch)
        self._has_news.set()

    def poll_soon(self) -> None:
        self._has_news.set()

    def take_evictions(self) -> list[bytes]:
        self._wants_evictions = True
        return _taken(self._evictions)

    def close(self, timeout_s: float) -> None:
        """Leaves the server. Waits for running copies, and for it to end if no rank is left."""
        self._close_by_s = time.monotonic() + timeout_s
        self._is_closed.set()
        self._has_news.set()
        if (session := self.session) is not None:
            session.stop()
        self._thread.join(timeout_s)

    def _enter_first(self) -> None:
        give_up_s = time.monotonic() + START_S
        while True:
            try:
                self._enter(START_S, None)
                return
            except (OSError, BackendUnavailable) as error:
                # A server that is ending hangs up, and the next attempt starts another.
                if time.monotonic() > give_up_s:
                    self._log(logging.WARNING, f"cannot be joined: {error}; {_MEANWHILE}")
                    return
            time.sleep(_LOOK_S)

    def _enter(self, patience_s: float, pause: "Pause | None") -> None:
        if self._start_server is not None and self._address.listener() is None:
            self._start_server()
        self._link = ServerLink(self._address, self._is_closed)
        try:
            place = self._link.join(self._join, patience_s)
            refuse_old_server(self._address)
            self._poll(patience_s)
            self.session = self._open_session(place, pause)
        except BaseException:
            self._leave(0.0)
            raise

    def _run(self) -> None:
        pause_s = _LOOK_S
        while not self._is_closed.is_set():
            if self.session is not None:
                self._follow(self.session)
                pause_s = _LOOK_S
                continue
            try:
                self._enter(math.inf, self._is_closed.wait)
            except Exception as error:  # A GPU's driver may raise anything.
                is_missing = isinstance(error, FileNotFoundError | ConnectionRefusedError)
                if not (is_missing or self._is_closed.is_set()):
                    self._failures.note(error)
                # Looking for a server costs nothing, but starting one or page-locking does.
                pause_s = min(2 * pause_s, POLL_S if is_missing else _RETRY_S_MAX)
                self._is_closed.wait(pause_s)
            else:
                self._log(logging.INFO, "is back, and this engine uses its new pool")
        if self.session is not None:
            self._follow(self.session)

    def _follow(self, session: Session) -> None:
        """Polls until the server or this rank ends. Then unmaps the pool, and leaves the server."""
        try:
            while not (self._is_closed.is_set() or session.client.is_cut_off):
                self._has_news.wait(POLL_S)
                self._has_news.clear()
                self._poll(math.inf)
        except (OSError, BackendUnavailable, msgspec.MsgspecError):
            pass
        self.session = None
        if not self._is_closed.is_set():
            then = "starts another" if self._start_server else "waits for the next one"
            self._log(logging.WARNING, f"has ended; this engine recomputes KV while it {then}")
        while not session.end(_LOOK_S, self._is_closed.wait):
            if self._is_closed.is_set() and time.monotonic() > self._close_by_s:
                logger.warning("a transfer still runs; its pool memory stays allocated")
                break
            time.sleep(_LOOK_S)
        is_last_word = self._is_closed.is_set() and not session.client.is_silent
        self._leave(max(0.0, self._close_by_s - time.monotonic()) if is_last_word else 0.0)

    def _poll(self, patience_s: float) -> None:
        assert self._link is not None
        entered, left = _taken(self._entered), _taken(self._left)
        tally = self._tally
        report = time.monotonic() - tally.reported_s, tally.shown
        poll = Poll(entered, left, self._wants_evictions, tally.reads.take_share(), *report)
        status = self._link.poll(poll, self._note_silence, patience_s)
        if (session := self.session) is not None and session.client.is_silent:
            session.client.is_silent = False
            self._log(logging.INFO, "answers again")
        tally.other_readers, tally.shown_elsewhere = status.other_readers, status.shown
        tally.note(status.stats, is_reporter=status.is_reporter)
        self._evictions += status.evictions
        for level, line in status.log:
            logger.log(level, "the pool's server: %s", line)

    def _note_silence(self) -> None:
        if (session := self.session) is not None and not session.client.is_silent:
            session.client.is_silent = True
            self._log(logging.WARNING, f"does not answer; {_MEANWHILE}")

    def _leave(self, timeout_s: float) -> None:
        link, self._link = self._link, None
        self._tally.lose_server()
        if link is not None:
            link.close(timeout_s)
        if self._epoch is not None and not self._entered:
            # The next server must know which KV on its disk is in use.
            self._entered.append(self._epoch._replace(is_reset=False))

    def _log(self, level: int, what: str) -> None:
        # Each rank has a pool of its own, which may fail alone.
        rank = f" (rank {self._join.rank})" if self._join.layout.rank_count > 1 else ""
        logger.log(level, "the server at %s %s%s", self._address, what, rank)


def _taken(items: deque[T]) -> list[T]:
    return [items.popleft() for _ in range(len(items))]
