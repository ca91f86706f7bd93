# SPDX-License-Identifier: Apache-2.0
"""Keeps the waiting requests in the order in which they will start, and chooses which get holds.

A *hold* makes the pool evict a waiting request's prefix after the prompts of all idle
conversations. That is right if the request starts before these conversations come back, as every
request does in a queue without priorities. It is wrong for a request that more urgent ones keep
passing.

As in vLLM, a lower priority value is more urgent. This module reads no clock: it measures time in
arrivals, or in *ends*, which count the requests that have run and ended.
"""

import bisect
import math
import operator
from collections import deque
from typing import Final, NamedTuple

from umbp.retention.engine import Request
from umbp.retention.records import Order, Record

HELD_MAX: Final = 64
"""The most waiting requests that have a hold. These are the first ones of the queue."""

_STUCK_RATIO: Final = 4
"""A waiting request is *stuck* after this many times the arrivals that another request saw from its
own arrival to its end. If one has ended within 10 arrivals, those that have waited for over 40 are
stuck. After a shorter wait, a hold costs other requests less than it saves."""

_CLASS_ENDS: Final = 4
"""How many requests must end with one priority until that priority counts as a *class* of requests,
and not as one request's deadline."""

_NEW_ROOM, _REUSE_ROOM = 2, 16
"""The room that an urgent request needs, in times its tokens, or in times those that it has reused.
Its next turn hits only if the pool also has room for what ends meanwhile. A new prompt gets little,
because it may never come back."""

_order_of: Final = operator.attrgetter("order")


class _Arrival(NamedTuple):
    """A recent arrival of a request, which may take the holds from less urgent waiting requests.

    Attributes:
        priority: The priority of the request that has arrived.
        ends: How many requests had ended by then.
        stuck_number: The requests with lower arrival numbers had waited far longer by then than
            another request took to end. See ``_STUCK_RATIO``.
        ended_priority: The least urgent priority among the requests that had ended lately.
        is_class: ``priority`` is that of a class of requests, and not one request's deadline: at
            least ``_CLASS_ENDS`` requests had ended with it.
    """

    priority: int
    ends: int
    stuck_number: int
    ended_priority: int
    is_class: bool

    def passes(self, order: Order) -> bool:
        """Returns whether requests like this arrival will keep overtaking the one at ``order``.

        Being more urgent is not enough. With deadlines as priorities, a request is passed for a
        while, and then starts before all later arrivals. So the request must also be stuck, or the
        priorities must not rise with time: the arrival's priority is a class, or a request has
        ended that was no more urgent than the waiting one.
        """
        priority, number = order
        will_last = number < self.stuck_number or self.is_class or priority <= self.ended_priority
        return self.priority < priority and will_last


class _Need(NamedTuple):
    """The room, in ``tokens``, that a request with ``priority`` has needed after ``ends`` ends."""

    priority: int
    ends: int
    tokens: int


class HoldQueue:
    """Orders the waiting requests, and chooses those whose prefixes the pool should evict last.

    The first ``HELD_MAX`` requests get such a *hold*, unless more urgent requests keep passing
    them and need the room. Say that batch requests have the priority 10, and chats 0. Once a batch
    request has ended, each chat that arrives or ends takes holds from the last batch requests: the
    same share of them as it needs of the pool. They get these back when as many requests have ended
    since that chat as are waiting. By then, LRU would have dropped the chat, or the pool has room
    for both.

    ``unit_tokens`` is the size of a hash block. A shorter request has nothing to store.

    Attributes:
        pool_tokens: About how many tokens the pool holds.
    """

    def __init__(self, unit_tokens: int) -> None:
        self._unit_tokens = unit_tokens
        self._count = 0
        self._waiting: list[Record] = []
        self._wanted: dict[Record, None] | None = {}
        self._ends, self._stuck_number = 0, -1
        # How many requests have ended with each recent priority, and the least urgent of these.
        self._ended_priorities: dict[int, int] = {}
        self._ended_priority: int | None = None
        # The oldest is the most urgent, because an arrival replaces all that are no more urgent.
        self._arrivals: deque[_Arrival] = deque()
        self._needs: deque[_Need] = deque(maxlen=2 * HELD_MAX)
        self.pool_tokens = math.inf

    def arrive(self, request: Request, tokens: int, priority: int, now_s: float = 0.0) -> Record:
        """Returns the record of a new request, with its turn by priority and arrival.

        A request with at least one hash block of ``tokens`` may cost less urgent ones their holds.
        """
        is_urgent = self._ended_priority is not None and priority < self._ended_priority
        order, self._count = (priority, self._count), self._count + 1
        if tokens >= self._unit_tokens:
            self._arrive(priority, _NEW_ROOM * tokens)
        return Record(request, order, is_urgent, arrived_s=now_s)

    def add(self, record: Record, tokens: int) -> None:
        """Queues a new or preempted request at its turn."""
        self.remove(record)
        record.tokens, record.is_waiting, self._wanted = tokens, True, None
        bisect.insort(self._waiting, record, key=_order_of)

    def remove(self, record: Record) -> None:
        """Takes a request out of the queue, if it is there. The request keeps its turn."""
        if record.is_waiting:
            record.is_waiting, self._wanted = False, None
            del self._waiting[bisect.bisect_left(self._waiting, record.order, key=_order_of)]

    def forget(self, record: Record, *, has_run: bool) -> None:
        """Removes an ended request from the queue.

        If it ``has_run``, its end and its priority count in the choice of who gets a hold.
        """
        self.remove(record)
        if not has_run or record.tokens < self._unit_tokens:
            return
        priority, number = record.order
        self._ends += 1
        stuck_number = self._count - _STUCK_RATIO * (self._count - number)
        self._stuck_number, self._wanted = max(self._stuck_number, stuck_number), None
        ended = self._ended_priorities
        ended[priority] = ended.get(priority, 0) + 1
        if ended[priority] == 1:
            if len(ended) > HELD_MAX:
                del ended[next(iter(ended))]
            self._ended_priority = max(ended)
        needed = _REUSE_ROOM * record.reused_tokens
        if record.is_urgent:  # Its conversation will come back, however long this request has run.
            self._arrive(priority, max(needed, _NEW_ROOM * record.tokens))
        elif needed:
            self._needs.append(_Need(priority, self._ends, needed))

    def wanted(self) -> dict[Record, None]:
        """Returns the requests that should have holds, in the order in which they will start.

        Returns the same dictionary object until the queue changes.
        """
        if self._wanted is None:
            kept = first = self._waiting[:HELD_MAX]
            since = self._ends - len(self._waiting)
            for arrival in self._arrivals:
                if arrival.ends >= since and kept and arrival.priority < kept[-1].order[0]:
                    kept = [one for one in kept if not arrival.passes(one.order)]
            self._wanted = dict.fromkeys(first)
            if len(kept) < len(first):
                passed = sorted(self._wanted.keys() - kept, key=_order_of, reverse=True)
                for one in passed[: int(len(passed) * self._needed_share(passed, since))]:
                    del self._wanted[one]
        return self._wanted

    def _needed_share(self, passed: list[Record], since: int) -> float:
        """Returns the share of these requests' room that more urgent ones have needed lately."""
        priority = passed[0].order[0]
        needs = (one.tokens for one in self._needs if one.ends >= since and one.priority < priority)
        return sum(needs) / max(1, min(self.pool_tokens, sum(one.tokens for one in passed)))

    def _arrive(self, priority: int, needed_tokens: int) -> None:
        """Records a request's arrival, and drops those that are no more urgent or too old.

        Does nothing until a request has ended.
        """
        if self._ended_priority is None:
            return
        self._needs.append(_Need(priority, self._ends, needed_tokens))
        arrivals = self._arrivals
        while arrivals and arrivals[-1].priority >= priority:
            arrivals.pop()
        is_class = self._ended_priorities.get(priority, 0) >= _CLASS_ENDS
        arrivals.append(
            _Arrival(priority, self._ends, self._stuck_number, self._ended_priority, is_class)
        )
        while self._ends - arrivals[0].ends > HELD_MAX:
            arrivals.popleft()
