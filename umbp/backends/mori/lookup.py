# SPDX-License-Identifier: Apache-2.0
"""Asks a shared MORI pool which blocks every rank has stored.

If the server hangs, a call to it never returns and cannot be interrupted. So a daemon thread makes
the calls, one at a time. The scheduler only exchanges questions and answers with this thread. If a
call takes longer than ``lookup_timeout_ms``, a circuit breaker opens: until the call returns, every
lookup fails immediately and counts as a miss.
"""

import logging
import operator
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from itertools import compress
from typing import Final, TypeAlias

import numpy as np

from umbp.backends.base import LookupAnswer, LookupClient, LookupQuestion, SchedulerSite
from umbp.backends.lookup.local import Mask, join_ranks
from umbp.backends.mori.client import shared_names
from umbp.backends.mori.link import Link
from umbp.errors import BackendError, UsageError
from umbp.keys import KeySpace
from umbp.utils.text import one_line
from umbp.utils.threads import DaemonExecutor

logger = logging.getLogger(__name__)

QUEUE_LIMIT: Final = 256
"""Maximum number of lookups without an answer. Further lookups fail at once."""

NAMES_PER_CALL: Final = 4096
"""Maximum number of names in one call to MORI. Such a call takes about 7 ms, so a busy server does
not look silent."""

_Shards: TypeAlias = Sequence[Sequence[int]]
"""For each cache group of a lookup, the ranks that store objects of their own."""
_Masks: TypeAlias = Iterator[tuple[int, int, Mask]]
"""Triples: a rank, the index of a cache group in a lookup, and which blocks the rank has."""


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
        """Starts to time a call to the server. Only one such call may run at a time."""
        with self._lock:
            self._begun_s = self._clock()

    def end(self) -> None:
        """Stops timing the call, and closes the breaker, so that lookups use the server again."""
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
        self._open: dict[int, LookupQuestion] = {}
        self._ready: list[LookupAnswer] = []
        self._is_closed = False
        self._thread = DaemonExecutor(1, "umbp-lookup")

    def ask(self, question: LookupQuestion) -> LookupAnswer | None:
        """Queues a lookup and returns None, or returns a failed answer.

        It fails if the server hangs, the queue is full, or this client is closed.
        """
        is_silent = self._breaker.is_open
        with self._changed:
            if question.question_id in self._open:
                raise UsageError(f"question {question.question_id} is open already")
            if self._is_closed:
                refusal = "client is closed"
            elif is_silent:
                refusal = self._silent
            elif len(self._open) >= self._queue_limit:
                refusal = f"{len(self._open)} questions are open already"
            else:
                try:
                    self._thread.submit(self._work, question.question_id)
                except RuntimeError as error:
                    refusal = str(error)
                else:
                    self._open[question.question_id] = question
                    return None
            return LookupAnswer(question.question_id, None, refusal)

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
            self._ready = [answer for answer in self._ready if answer.question_id != question_id]

    def counters(self) -> dict[str, int]:
        return {
            "lookup_breaker_open": int(self._breaker.is_open),
            "lookup_breaker_opened": self._breaker.opened_count,
        }

    def close(self) -> None:
        """Drops all lookups, and closes the connection. Does not wait for a running call."""
        with self._changed:
            self._is_closed = True
            self._open.clear()
            self._ready.clear()
            self._changed.notify_all()
        self._thread.shutdown(wait=False)
        self._link.close()

    def _fail_all(self, reason: str) -> None:
        self._ready.extend(LookupAnswer(question_id, None, reason) for question_id in self._open)
        self._open.clear()

    def _work(self, question_id: int) -> None:
        """Makes one queued lookup and keeps its answer, unless it has failed or was dropped."""
        with self._changed:
            question = self._open.get(question_id)
        if question is None:
            return
        answer = self._look_up(question)
        with self._changed:
            if self._open.get(question_id) is question:
                del self._open[question_id]
                self._ready.append(answer)
            self._changed.notify_all()

    def _look_up(self, question: LookupQuestion) -> LookupAnswer:
        try:
            return self._answer(question)
        except (BackendError, ValueError) as error:
            reason = str(error)
        except Exception as error:  # Native code may raise anything.
            reason = f"{type(error).__name__}: {error}"
        return LookupAnswer(question.question_id, None, one_line(reason))

    def _answer(self, question: LookupQuestion) -> LookupAnswer:
        ranks = range(self._rank_count)
        shards = [self._shards.get(part.group_index, ranks) for part in question.parts]
        sizes = [len(part.hashes) for part in question.parts]
        is_short = sum(map(operator.mul, sizes, map(len, shards))) <= NAMES_PER_CALL
        # A rank without an object of its own lacks none.
        whole: list[Mask] = [np.ones(size, np.bool_) for size in sizes]
        masks = [list(whole) for _ in ranks]
        find = self._find_at_once if is_short else self._find_in_turn
        for rank, at, mask in find(question, shards):
            masks[rank][at] = mask
        return join_ranks(question.question_id, masks)

    def _find_at_once(self, question: LookupQuestion, shards: _Shards) -> _Masks:
        names: list[str] = []
        spans = []
        for at, part in enumerate(question.parts):
            for rank in shards[at]:
                spans.append((rank, at, slice(len(names), len(names) + len(part.hashes))))
                names += self._names(part.hashes, question.epoch, part.group_index, rank)
        found = np.array(self._found(names) if names else (), np.bool_)
        return ((rank, at, found[span]) for rank, at, span in spans)

    def _find_in_turn(self, question: LookupQuestion, shards: _Shards) -> _Masks:
        """Looks up blocks rank by rank, and skips those that an earlier rank lacks.

        Yields the rank, the index in ``question.parts``, and which blocks all ranks so far have.
        """
        for at, part in enumerate(question.parts):
            hashes, mask = part.hashes, np.ones(len(part.hashes), np.bool_)
            for rank in sorted(shards[at]):
                found: list[bool] = []
                for begin in range(0, len(hashes), NAMES_PER_CALL):
                    if question.question_id not in self._open:
                        raise BackendError("the scheduler has dropped this lookup")
                    some = hashes[begin : begin + NAMES_PER_CALL]
                    found += self._found(self._names(some, question.epoch, part.group_index, rank))
                hashes, asked, mask = list(compress(hashes, found)), mask, np.zeros_like(mask)
                mask[asked] = found
                yield rank, at, mask

    def _names(self, hashes: Sequence[bytes], epoch: int, group: int, rank: int) -> list[str]:
        keys = self._keyspace.keys(hashes, epoch=epoch, group_index=group, rank=rank)
        return shared_names(keys, self._owner)

    def _found(self, names: list[str]) -> list[bool]:
        self._breaker.begin()
        with self._changed:
            self._changed.notify_all()  # ``answers`` must wait only until the breaker opens.
        try:
            linked = self._link.client()
            found = linked.client.contains(names)
        finally:
            self._breaker.end()
        if not any(found):
            # A client also finds nothing if its server is gone. Then the next question fails.
            self._link.check_server(linked)
        return found
