# SPDX-License-Identifier: Apache-2.0
"""Decides when the pool hears that a request needs its prefix."""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from umbp.fsm.commands import Command, Occasion, RefreshPrefix
from umbp.fsm.limits import CoreLimits
from umbp.fsm.request import RequestContext

HELD_MAX: Final = 64
"""The pool keeps the prefixes of at most this many waiting requests, the oldest ones."""

PER_STEP: Final = 4
"""Limits the holds, and the refreshes of running requests, that a burst adds to one step."""


class Refreshes:
    """Holds the prefixes of waiting requests, and keeps those of running requests from aging.

    Attributes:
        held: The requests whose prefixes the pool holds.
        moved_blocks: Blocks of all transfers but refills. Each makes the other objects older.
    """

    def __init__(self, limits: CoreLimits, emit: Callable[[Command], None]) -> None:
        self._limits = limits
        self._emit = emit
        self._unheld: OrderedDict[RequestContext, None] = OrderedDict()
        self.held: dict[RequestContext, None] = {}
        self.moved_blocks = 0
        # At which ``moved_blocks``, and at the latest when, each is due. The earliest comes first.
        self._running: OrderedDict[RequestContext, tuple[int, float]] = OrderedDict()

    def enqueue(self, request: RequestContext) -> None:
        self._running.pop(request, None)
        if self._limits.refreshes:
            self._unheld[request] = None

    def dequeue(self, request: RequestContext) -> None:
        """Notes that a request has blocks. Its hold lasts until its load has ended."""
        self._unheld.pop(request, None)

    def release(self, request: RequestContext) -> None:
        """Ends the hold and the refreshes of a request."""
        self._running.pop(request, None)
        if request in self.held:
            del self.held[request]
            self._emit(RefreshPrefix(request, Occasion.RELEASED))

    def refresh(self, request: RequestContext, occasion: Occasion, now_s: float) -> None:
        """Refreshes the prefix of a running request now, and plans the next time."""
        limits = self._limits
        self._running[request] = self.moved_blocks + limits.refresh_blocks, now_s + limits.refresh_s
        self._emit(RefreshPrefix(request, occasion))

    def end_epoch(self) -> None:
        self._running.clear()

    def are_due(self, now_s: float) -> bool:
        return self._may_hold() or self._has_aged(now_s)

    def give_due(self, now_s: float, *, has_transfers: bool = True) -> None:
        """Without transfers, this engine evicts nothing, so one running request is enough."""
        for turn in range(PER_STEP):
            if self._may_hold():
                request, _ = self._unheld.popitem(last=False)
                self.held[request] = None
                self._emit(RefreshPrefix(request, Occasion.WAITING))
            if (has_transfers or not turn) and self._has_aged(now_s):
                self.refresh(self._running.popitem(last=False)[0], Occasion.RUNNING, now_s)

    def _may_hold(self) -> bool:
        return bool(self._unheld) and len(self.held) < HELD_MAX

    def _has_aged(self, now_s: float) -> bool:
        for due_blocks, due_s in self._running.values():
            return self.moved_blocks >= due_blocks or now_s >= due_s
        return False
