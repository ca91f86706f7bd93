# SPDX-License-Identifier: Apache-2.0
"""Decides when the pool hears that a request needs its prefix."""

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

import attrs

from umbp.fsm.commands import Command, Occasion, RefreshPrefix
from umbp.fsm.hold_queue import HELD_MAX, HoldQueue, Order, Ticket
from umbp.fsm.limits import CoreLimits
from umbp.fsm.request import RequestContext

PER_STEP: Final = 4
"""Limits the holds that begin in one step, those that end early, and the refreshes of running
requests."""

KEYS_PER_STEP: Final = 32768
"""A step has one hold, one refresh of a running request and one renewal if they are due, and more
only while all of them together name fewer keys than this. A round must be short, because until it
has ended, an LRU pool evicts from the middle of the queue."""

ROUNDS_PER_TURNOVER: Final = 16
"""The holds are due this often while the engine stores as many blocks as they have, so an LRU pool
of this part of the queue has hits. A pool ages by blocks. The limits on the cost count keys."""

KEYS_PER_S: Final = 16384, 65536
"""The least and the most that an engine renews. Other engines may fill the pool, so time alone
leads to rounds. At the most, eight engines leave over half of a server's time to transfers."""

ROUND_GAP_S: Final = 1.0
"""Without stores, rounds are between this time and ``CoreLimits.refresh_s`` apart."""


@attrs.define
class Hold:
    """About how many blocks a held prefix has, and how many keys its next renewal names."""

    blocks: int
    keys: int
    order: Order


class Refreshes:
    """Holds the prefixes of waiting requests, and keeps those of running requests from aging.

    An LRU pool takes a hold as one use, and would evict each prompt just before its turn. So the
    holds are renewed in *rounds*, from the end of the queue to its front. A pool with real holds
    learns from a renewal that the engine lives, and which objects have come since. It
    evicts the newest hold first, so a request that will start before older ones is *advanced*.

    Attributes:
        queue: The requests that wait for blocks.
        held: The requests whose prefixes the pool holds, in the order in which they will start.
        moved_blocks: Blocks of all transfers but refills. Each makes the other objects older.
    """

    def __init__(self, limits: CoreLimits, emit: Callable[[Command], None]) -> None:
        self._limits = limits
        self._emit = emit
        self.queue = HoldQueue(limits.hash_tokens)
        # Holds to begin and to end. They follow from this result of ``HoldQueue.wanted``.
        self._wanted = self.queue.wanted()
        self._unheld: list[Ticket] = []
        self._unwanted: list[RequestContext] = []
        self.held: dict[RequestContext, Hold] = {}
        self._held_blocks = self._held_keys = 0
        # What is left of the present round, and what has happened since it began.
        self._round: list[RequestContext] = []
        self._stored_blocks = 0
        self._round_s = 0.0
        # The pool has the holds up to this one in the wrong order, so a round must advance them.
        self._misordered: Order | None = None
        self._advances: Order | None = None
        self.moved_blocks = 0
        # At which ``moved_blocks``, and at the latest when, each is due. The earliest comes first.
        self._running: OrderedDict[RequestContext, tuple[int, float]] = OrderedDict()

    def enqueue(self, request: RequestContext, tokens: int, priority: int = 0) -> None:
        self._running.pop(request, None)
        if self._limits.refreshes:
            self.queue.add(request, tokens, priority)

    def dequeue(self, request: RequestContext) -> None:
        """Notes that a request has blocks. Its hold lasts until its load has ended."""
        self.queue.remove(request)

    def forget(self, request: RequestContext, *, has_run: bool) -> None:
        """Drops a request's position in the queue."""
        self.queue.forget(request, has_run=has_run)

    def release(self, request: RequestContext) -> None:
        """Ends the hold and the refreshes of a request."""
        self._running.pop(request, None)
        if (hold := self.held.pop(request, None)) is not None:
            self._count(hold, -1)
            if request in self._round:
                self._round.remove(request)
            self._emit(RefreshPrefix(request, Occasion.RELEASED))

    def refresh(self, request: RequestContext, occasion: Occasion, now_s: float) -> None:
        """Refreshes the prefix of a running request now, and plans the next time."""
        limits = self._limits
        self._running[request] = self.moved_blocks + limits.refresh_blocks, now_s + limits.refresh_s
        self._emit(RefreshPrefix(request, occasion))

    def count_keys(self, request: RequestContext, keys: int) -> None:
        """Notes how many keys the next renewal of a hold names."""
        hold = self.held[request]
        self._held_keys += keys - hold.keys
        hold.keys = keys

    def count_store(self, block_count: int) -> None:
        """Notes a store that has ended. Only stores evict."""
        self._stored_blocks += block_count

    def end_epoch(self) -> None:
        self._running.clear()

    def are_due(self, now_s: float) -> bool:
        self._follow_queue()
        if self._unwanted or self._may_hold() or self._may_renew(now_s):
            return True
        return self._has_aged(now_s)

    def give_due(self, now_s: float, keys_per_unit: float, *, has_transfers: bool = True) -> None:
        """Without transfers, this engine evicts nothing, so one request of a kind is enough."""
        self._follow_queue()
        for _ in self._unwanted[-PER_STEP:]:
            self.release(self._unwanted.pop())
        if not self.held:
            self._stored_blocks, self._round_s, self._misordered = 0, now_s, None
        elif not self._round and self._may_renew(now_s):
            self._stored_blocks, self._round_s, self._round = 0, now_s, list(self.held)
            self._advances, self._misordered = self._misordered, None
        room_keys = KEYS_PER_STEP
        for turn in range(PER_STEP):
            if self._may_hold():
                keys = self._keys(self._unheld[-1].tokens, keys_per_unit)
                if not turn or keys < room_keys:
                    room_keys -= keys
                    self._hold(self._unheld.pop(), keys)
            if (has_transfers or not turn) and self._has_aged(now_s):
                request = next(iter(self._running))
                keys = self._keys(request.planned_tokens, keys_per_unit)
                if not turn or keys < room_keys:
                    room_keys -= keys
                    del self._running[request]
                    self.refresh(request, Occasion.RUNNING, now_s)
        if self._round and not self._unwanted:
            self._renew(room_keys if has_transfers else 0)

    def _keys(self, tokens: int, keys_per_unit: float) -> int:
        return math.ceil(tokens // self._limits.hash_tokens * keys_per_unit)

    def _follow_queue(self) -> None:
        wanted, held = self.queue.wanted(), self.held
        if wanted is self._wanted:
            return
        self._wanted = wanted
        self._unheld = [
            ticket
            for request, ticket in reversed(wanted.items())
            if request not in held or held[request].order != ticket.order
        ]
        self._unwanted = [one for one in held if one not in wanted and one in self.queue]

    def _hold(self, ticket: Ticket, keys: int) -> None:
        request, order, held = ticket.request, ticket.order, self.held
        blocks = int(ticket.tokens // self._limits.hash_tokens * self._limits.blocks_per_unit)
        if request in held:
            self._count(held[request], -1)
        # Traces before 0.14 count no keys, and their renewals count blocks instead.
        held[request] = Hold(blocks, keys or blocks, order)
        self._count(held[request], 1)
        waiting = [one for other, one in held.items() if other in self._wanted]
        behind = sum(one.order > order for one in waiting)
        ahead = len(waiting) - 1 - behind
        if behind:
            self.held = dict(sorted(held.items(), key=lambda one: one[1].order))
        if behind and ahead:
            self._misordered = max(order, self._misordered or order)
        # A pool can put a hold only first or last, so the nearer end must do until the next round.
        occasion = Occasion.ADVANCED if behind > ahead else Occasion.WAITING
        self._emit(RefreshPrefix(request, occasion))

    def _count(self, hold: Hold, sign: int) -> None:
        self._held_blocks += sign * hold.blocks
        self._held_keys += sign * hold.keys

    def _renew(self, room_keys: int) -> None:
        while True:
            request = self._round.pop()
            advances = self._advances is not None and self.held[request].order <= self._advances
            self._emit(RefreshPrefix(request, Occasion.ADVANCED if advances else Occasion.RENEWED))
            room_keys -= self.held[request].keys
            if not self._round or self.held[self._round[-1]].keys >= room_keys:
                return

    def _may_hold(self) -> bool:
        return bool(self._unheld) and len(self.held) < HELD_MAX

    def _may_renew(self, now_s: float) -> bool:
        if not (self.held and self._limits.renews_holds):
            return False
        limits, keys, (least, most) = self._limits, self._held_keys, KEYS_PER_S
        gap_s = min(limits.refresh_s, max(ROUND_GAP_S, keys / least))
        # A request that only waits for its lookup or its load needs no renewal.
        if ROUNDS_PER_TURNOVER * self._stored_blocks >= max(
            self._held_blocks, limits.refresh_blocks
        ):
            gap_s = min(gap_s, keys / most)
        return bool(self._round) or now_s >= self._round_s + gap_s

    def _has_aged(self, now_s: float) -> bool:
        for due_blocks, due_s in self._running.values():
            return self.moved_blocks >= due_blocks or now_s >= due_s
        return False
