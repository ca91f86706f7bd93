# SPDX-License-Identifier: Apache-2.0
"""Asks a shared MORI pool which blocks every rank has stored.

If the server hangs, a call to it never returns and cannot be interrupted. So a daemon thread makes
the calls, one at a time. The scheduler only exchanges questions and answers with this thread. If a
call takes longer than ``lookup_timeout_ms``, a circuit breaker opens: until the call returns, every
lookup fails immediately and counts as a miss.
"""

import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt

from umbp.backends.base import LookupAnswer, LookupClient, LookupQuestion, SchedulerSite
from umbp.backends.lookup.local import Mask, join_ranks
from umbp.backends.mori.client import shared_names
from umbp.backends.mori.link import Link
from umbp.errors import BackendError, UsageError
from umbp.keys import KeySpace
from umbp.threads import Thread

logger = logging.getLogger(__name__)

QUEUE_LIMIT: Final = 256
"""Maximum number of questions without an answer."""

NAMES_PER_CALL: Final = 16_384
"""Maximum number of names in one call to MORI. A call with so many names takes about 25 ms."""


class Breaker:
    """A circuit breaker that opens when a call to the server takes too long. Thread-safe."""

    def __init__(
        self, name: str, timeout_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.opened_count = 0
        self._name = name
        self._timeout_s = timeout_s
        self._clock = clock
        self._lock = threading.Lock()
        self._begun_s: float | None = None
        self._is_open = False

    def begin(self) -> None:
        """Notes that a call to the server begins. Only one such call may run at a time."""
        with self._lock:
            self._begun_s = self._clock()

    def end(self) -> None:
        """Notes that the call to the server has ended, so that lookups may use the server again."""
        with self._lock:
            begun_s, self._begun_s = self._begun_s, None
            was_open, self._is_open = self._is_open, False
        if was_open and begun_s is not None:
            silent_s = self._clock() - begun_s
            logger.warning("%s answers again, after %.1f s", self._name, silent_s)

    def remaining_s(self) -> float | None:
        """Returns how long the server may still take to answer, or None if no call is running."""
        with self._lock:
            if self._begun_s is None:
                return None
            return max(0.0, self._begun_s + self._timeout_s - self._clock())

    @property
    def is_open(self) -> bool:
        """Whether umbp should ask the server nothing, because an earlier call still hangs."""
        with self._lock:
            if self._is_open:
                return True
            if self._begun_s is None or self._clock() - self._begun_s < self._timeout_s:
                return False
            self._is_open = True
            self.opened_count += 1
        logger.warning(
            "%s has been silent for %.0f ms; lookups miss until it answers",
            self._name,
            self._timeout_s * 1000,
        )
        return True


class MoriLookup(LookupClient):
    """A ``LookupClient`` for a shared MORI pool. Not thread-safe.

    ``asked`` is the server's name in log messages. ``owner`` is a prefix for object names.
    """

    def __init__(  # noqa: PLR0913 - all but two are named
        self,
        link: Link,
        site: SchedulerSite,
        *,
        asked: str = "the server",
        owner: str = "",
        queue_limit: int = QUEUE_LIMIT,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._link = link
        self._owner = owner
        self._keyspace = KeySpace(site.namespace)
        self._rank_count = site.rank_count
        self._shards = site.shards
        self._queue_limit = queue_limit
        self._clock = clock
        self._breaker = Breaker(asked, site.lookup_timeout_ms / 1000, clock)
        self._silent = f"{asked} does not answer"
        self._changed = threading.Condition()
        # Questions without an answer. Those that the thread has not taken yet are also in _waiting.
        self._open: dict[int, LookupQuestion] = {}
        self._waiting: OrderedDict[int, LookupQuestion] = OrderedDict()
        self._ready: list[LookupAnswer] = []
        self._is_closed = False
        self._thread: Thread | None = None

    def ask(self, question: LookupQuestion) -> LookupAnswer | None:
        """Queues a question. Returns None, or a failed answer if the question cannot be queued."""
        is_silent = self._breaker.is_open
        with self._changed:
            if question.question_id in self._open:
                raise UsageError(f"question {question.question_id} is open already")
            refusal = None
            if self._is_closed:
                refusal = "client is closed"
            elif is_silent:
                refusal = self._silent
            elif len(self._open) >= self._queue_limit:
                refusal = f"{len(self._open)} questions are open already"
            elif not self._has_thread():
                refusal = "no thread could be started"
            if refusal is not None:
                return LookupAnswer(question.question_id, None, refusal)
            self._open[question.question_id] = question
            self._waiting[question.question_id] = question
            self._changed.notify_all()
            return None

    def answers(self, wait_s: float = 0.0) -> list[LookupAnswer]:
        give_up_s = self._clock() + wait_s
        while True:
            is_silent = self._breaker.is_open
            with self._changed:
                if is_silent:
                    self._fail_all(self._silent)
                wait_s = give_up_s - self._clock()
                if self._ready or not self._open or wait_s <= 0:
                    ready, self._ready = self._ready, []
                    return ready
                silence_s = self._breaker.remaining_s()
                self._changed.wait(wait_s if silence_s is None else min(wait_s, silence_s))

    def forget(self, question_id: int) -> None:
        with self._changed:
            self._open.pop(question_id, None)
            self._waiting.pop(question_id, None)
            self._ready = [answer for answer in self._ready if answer.question_id != question_id]

    def counters(self) -> dict[str, int]:
        return {
            "lookup_breaker_open": int(self._breaker.is_open),
            "lookup_breaker_opened": self._breaker.opened_count,
        }

    def close(self) -> None:
        """Drops all questions. The lookup thread ends after its current call to the server."""
        with self._changed:
            self._is_closed = True
            self._open.clear()
            self._waiting.clear()
            self._ready.clear()
            self._changed.notify_all()
        self._link.close()

    def _has_thread(self) -> bool:
        """Starts the lookup thread if needed. Returns False if the thread cannot start."""
        if self._thread is not None:
            return True
        thread = Thread(self._work, "umbp-lookup")
        try:
            thread.start()
        except RuntimeError:
            return False
        self._thread = thread
        return True

    def _fail_all(self, reason: str) -> None:
        self._ready.extend(LookupAnswer(question_id, None, reason) for question_id in self._open)
        self._open.clear()
        self._waiting.clear()

    def _work(self) -> None:
        """Answers questions until the client is closed. The lookup thread executes this."""
        while True:
            with self._changed:
                while not (self._waiting or self._is_closed):
                    self._changed.wait()
                if self._is_closed:
                    return
                question = self._waiting.popitem(last=False)[1]
            answer = self._look_up(question)
            with self._changed:
                # If the question is no longer open, it has failed or was dropped.
                if self._open.pop(question.question_id, None) is not None:
                    self._ready.append(answer)
                self._changed.notify_all()

    def _look_up(self, question: LookupQuestion) -> LookupAnswer:
        try:
            return self._answer(question)
        except (BackendError, ValueError) as error:
            reason = str(error)
        except Exception as error:  # Native code may raise anything.
            reason = f"{type(error).__name__}: {error}"
        return LookupAnswer(question.question_id, None, " ".join(reason.split()))

    def _answer(self, question: LookupQuestion) -> LookupAnswer:
        names: list[str] = []
        ranks = range(self._rank_count)
        places = {}
        for at, part in enumerate(question.parts):
            for rank in self._shards.get(part.group_index, ranks):
                keys = self._keyspace.keys(
                    part.hashes, epoch=question.epoch, group_index=part.group_index, rank=rank
                )
                places[rank, at] = slice(len(names), len(names) + len(keys))
                names += shared_names(keys, self._owner)
        found = self._found(names)
        # A rank without an object of its own lacks none.
        whole: list[Mask] = [np.ones(len(part.hashes), np.bool_) for part in question.parts]
        masks = [list(whole) for _ in ranks]
        for (rank, at), place in places.items():
            masks[rank][at] = found[place]
        return join_ranks(question.question_id, masks)

    def _found(self, names: list[str]) -> npt.NDArray[np.bool_]:
        found: list[bool] = []
        for begin in range(0, len(names), NAMES_PER_CALL):
            self._breaker.begin()
            with self._changed:
                self._changed.notify_all()  # ``answers`` must wait only until the breaker opens.
            try:
                linked = self._link.client()
                batch = linked.client.contains(names[begin : begin + NAMES_PER_CALL])
            finally:
                self._breaker.end()
            if not any(batch):
                # A client also finds nothing if its server is gone. Then the next question fails.
                self._link.doubt(linked)
            found += batch
        return np.array(found, dtype=np.bool_)
