# SPDX-License-Identifier: Apache-2.0
"""Keeps the waiting requests in the order in which they will start, and chooses those to hold.

A hold puts a prompt above all idle ones. That is right if its request starts before their next
turns, as every request does in a queue without priorities. It is wrong for a request that more
urgent ones keep passing.
"""

import bisect
import operator
from collections import deque
from typing import Final, NamedTuple, TypeAlias

import attrs

from umbp.fsm.request import RequestContext

HELD_MAX: Final = 64
"""The pool keeps the prefixes of at most this many waiting requests, the first ones."""

_STUCK_RATIO: Final = 4
"""A request is *stuck* once it has waited this many times as long as another took from its arrival
to its end. Times count arrivals. With less, holding it costs others less than it saves."""

_CLASS_ENDS: Final = 4
"""A priority stands for a *class* of requests once this many have ended with it."""

Order: TypeAlias = tuple[int, int]
"""A request's priority, and the number of its arrival. The lowest starts first."""

History: TypeAlias = tuple[list[tuple[int, int]], list[tuple[int, int, int, bool]]]
"""The ends of each priority, and the arrivals with their ages in ends."""

_order_of: Final = operator.attrgetter("order")


@attrs.define(eq=False)
class Ticket:
    """A request's position in the queue. It lasts through preemptions.

    Attributes:
        is_urgent: When it arrived, a less urgent request had already ended.
    """

    request: RequestContext
    order: Order
    is_urgent: bool
    tokens: int = 0
    is_waiting: bool = False


class _Arrival(NamedTuple):
    """A request of this priority has arrived after ``ends`` others had ended.

    The requests with numbers below ``stuck_number`` were stuck by then. The least urgent of those
    that had ended lately had ``ended_priority``. With ``is_class``, its own priority is a class.
    """

    priority: int
    ends: int
    stuck_number: int
    ended_priority: int
    is_class: bool

    def passes(self, order: Order) -> bool:
        """Returns whether such arrivals are likely to keep passing a request.

        Being more urgent is not enough. With deadlines as priorities, a request is passed for a
        while, and then starts before all that come. So the request must also be stuck, or the
        priorities must not rise: the arrival's is a class, or one like the request's has ended.
        """
        priority, number = order
        will_last = number < self.stuck_number or self.is_class or priority <= self.ended_priority
        return self.priority < priority and will_last


class HoldQueue:
    """The requests that wait for blocks.

    A request with fewer than ``unit_tokens`` has no block, so it costs no other request its hold.
    Say that jobs have the priority 10, and chats 0. Once a job has ended, each chat that arrives or
    ends takes the holds from all jobs. They get them back when no chat has done so for as many ends
    as requests wait. By then, LRU would have dropped the chats, or the pool has room for both.
    """

    def __init__(self, unit_tokens: int) -> None:
        self._unit_tokens = unit_tokens
        self._count = 0
        self._tickets: dict[RequestContext, Ticket] = {}
        self._waiting: list[Ticket] = []
        self._wanted: dict[RequestContext, Ticket] | None = {}
        self._ends, self._stuck_number = 0, -1
        # How many requests have ended with each of the last priorities, and the highest of these.
        self._ended_priorities: dict[int, int] = {}
        self._ended_priority: int | None = None
        # Each is less urgent than the one before it, because it would replace that otherwise.
        self._arrivals: deque[_Arrival] = deque()

    def __contains__(self, request: RequestContext) -> bool:
        return request in self._tickets and self._tickets[request].is_waiting

    def is_urgent(self, request: RequestContext) -> bool:
        """See ``Ticket.is_urgent``."""
        return request in self._tickets and self._tickets[request].is_urgent

    def add(self, request: RequestContext, tokens: int, priority: int = 0) -> None:
        """Adds a request that arrives, or one that was preempted and has kept its ticket."""
        self.remove(request)
        if (ticket := self._tickets.get(request)) is None:
            is_urgent = self._ended_priority is not None and priority < self._ended_priority
            order, self._count = (priority, self._count), self._count + 1
            ticket = self._tickets[request] = Ticket(request, order, is_urgent)
            if tokens >= self._unit_tokens:
                self._arrive(priority)
        ticket.tokens, ticket.is_waiting, self._wanted = tokens, True, None
        bisect.insort(self._waiting, ticket, key=_order_of)

    def remove(self, request: RequestContext) -> None:
        """Takes a request out of the queue, if it is there."""
        ticket = self._tickets.get(request)
        if ticket is not None and ticket.is_waiting:
            ticket.is_waiting, self._wanted = False, None
            del self._waiting[bisect.bisect_left(self._waiting, ticket.order, key=_order_of)]

    def forget(self, request: RequestContext, *, has_run: bool) -> None:
        """Drops the ticket of a request that ends."""
        self.remove(request)
        ticket = self._tickets.pop(request, None)
        if ticket is None or not has_run or ticket.tokens < self._unit_tokens:
            return
        priority, number = ticket.order
        self._ends += 1
        stuck_number = self._count - _STUCK_RATIO * (self._count - number)
        self._stuck_number, self._wanted = max(self._stuck_number, stuck_number), None
        ended = self._ended_priorities
        ended[priority] = ended.get(priority, 0) + 1
        if ended[priority] == 1:
            if len(ended) > HELD_MAX:
                del ended[next(iter(ended))]
            self._ended_priority = max(ended)
        if ticket.is_urgent:  # Its next turn is still to come, however long it has run.
            self._arrive(priority)

    def wanted(self) -> dict[RequestContext, Ticket]:
        """Returns the requests to hold, in their order. The result is new only after a change."""
        if self._wanted is None:
            first = self._waiting[:HELD_MAX]
            for arrival in self._arrivals:
                is_recent = self._ends - arrival.ends <= len(self._waiting)
                if is_recent and first and arrival.priority < first[-1].order[0]:
                    first = [one for one in first if not arrival.passes(one.order)]
            self._wanted = {one.request: one for one in first}
        return self._wanted

    def history(self) -> History:
        """Returns all that an empty queue remembers, for the beginning of a trace."""
        ages = [
            (one.priority, self._ends - one.ends, one.ended_priority, one.is_class)
            for one in self._arrivals
        ]
        return list(self._ended_priorities.items()), ages

    def restore(self, history: History) -> None:
        """Lets a new queue go on from the history of an empty one."""
        ended, ages = history
        self._ended_priorities = dict(ended)
        self._ended_priority = max(self._ended_priorities, default=None)
        self._arrivals = deque(
            _Arrival(priority, -age, -1, highest, is_class)
            for priority, age, highest, is_class in ages
        )

    def _arrive(self, priority: int) -> None:
        if self._ended_priority is None:
            return
        arrivals = self._arrivals
        while arrivals and arrivals[-1].priority >= priority:
            arrivals.pop()
        is_class = self._ended_priorities.get(priority, 0) >= _CLASS_ENDS
        arrivals.append(
            _Arrival(priority, self._ends, self._stuck_number, self._ended_priority, is_class)
        )
        while self._ends - arrivals[0].ends > HELD_MAX:
            arrivals.popleft()
