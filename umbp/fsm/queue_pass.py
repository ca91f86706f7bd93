# SPDX-License-Identifier: Apache-2.0
"""Follows the engine through its queue, and says which facts the table of waits needs.

Facts cost time, and some cost a lookup. So the connector does not gather them all. It gives this
module a function for each ``Fact``, and knows nothing of the rows that read them. A fact is
gathered if it *may matter* in the core's present state, and if no row above its own holds.

This happens before ``Core.step``, because a lookup has events of its own. The decision then depends
on ``AdmissionAsked`` alone, so a trace can replay it.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs

from umbp.fsm import waits
from umbp.fsm.admission import may_pin
from umbp.fsm.commands import Delay
from umbp.fsm.core import Core
from umbp.fsm.events import AdmissionAsked
from umbp.fsm.request import RequestContext, Wait
from umbp.fsm.waits import WAITS, Fact

# Before Python 3.12, access to the members of an enum is slow.
_ROOM: Final = Wait.ROOM
_OVERLAP: Final = Fact.OVERLAP

_WHILE_WAITING: Final = frozenset({Fact.ADAPTER})
"""vLLM uses an adapter's hashes only in the step after they are set, so that begins at once."""
_AHEAD: Final = _WHILE_WAITING | {Fact.OPEN_LOADS, Fact.HIT}
"""All that a lookup needs, and nothing that builds on its answer."""
_AFTER_MISS: Final = frozenset(Fact) - {Fact.GPU_BLOCKS, Fact.SHARED_LOAD, Fact.OVERLAP}


@attrs.define(eq=False)
class Inquiry:
    """What the gatherers of one question read and fill in.

    Attributes:
        source: The engine's request object. The core does not read it.
        whole_tokens: The engine's own hit in all groups. ``facts.local_tokens`` may grow beyond it.
        hit: How many tokens can be loaded, or None if that is unknown.
    """

    request: RequestContext
    source: Any
    facts: AdmissionAsked
    whole_tokens: int
    hit: int | None = None


class QueuePass:
    """The engine's way through its queue, in the step that it is planning.

    A fact without a gatherer keeps its default.

    Attributes:
        is_closed: No request may start in this step.
        delayed: The requests that the core has made wait in the last step.
    """

    def __init__(self, core: Core, gatherers: Mapping[Fact, Callable[[Inquiry], None]]) -> None:
        self._core, self._gatherers = core, gatherers
        self._offered = frozenset(gatherers)
        rows = [row for _, row, _ in waits.TESTED_ROWS]
        self._repeats_offers = all(row.needs for row in rows)
        # The facts of the rows that do more than save work.
        self._vital = {
            fact for row in rows if not row.is_optional for fact in (*row.facts, row.confirmed_by)
        }
        self.is_closed = False
        self.delayed: set[RequestContext] = set()
        self._delaying: set[RequestContext] = set()
        # The request that no later one may pass.
        self._first: RequestContext | None = None
        self._looks_ahead = False
        self._skipped = 0
        # The lookup that was open before the present question.
        self._question_id: int | None = None

    def _may_matter(self, request: RequestContext, has_unstored: bool) -> set[Fact]:
        """Returns the facts, apart from the hit, that can now make a request wait."""
        core = self._core
        facts: set[Fact] = set()
        if self.is_closed or (self._first is not None and self._first is not request):
            facts.add(Fact.QUEUE)
        if request.adapter is not None:
            facts.add(Fact.ADAPTER)
        if core.loads:
            facts.add(Fact.OPEN_LOADS)
        if core.parked_loads:
            facts.update((Fact.SHARED_LOAD, Fact.BATCH))
        if core.other_loads:
            facts.add(Fact.BATCH)
        if core.reserved_blocks or request.is_parked:
            facts.update((Fact.BLOCKS, Fact.BLOCKS_IN_USE))
        if has_unstored:
            facts.add(Fact.UNSTORED)
        return facts

    def standing_offer(
        self,
        request: RequestContext,
        local_tokens: int,
        free_blocks: int,
        has_unstored: bool,
        now_s: float,
    ) -> int | None:
        """Returns the tokens to load if the core would repeat its last offer, and change nothing.

        A full engine asks about its first request in every step. No row can hold while no fact may
        matter, so that question needs no event. ``has_unstored``: some stores are deferred.
        """
        if (
            request.wait is not _ROOM
            or local_tokens != request.load_begin_tokens
            or free_blocks > request.offered_free_blocks
            or request.object_pin is not None
            or not self._repeats_offers
            or self._may_matter(request, has_unstored)
        ):
            return None
        found = self._core.hit_tokens(request.request_id, local_tokens, now_s)
        return found if isinstance(found, int) else None

    def gather(self, inquiry: Inquiry, *, has_unstored: bool) -> None:
        """Goes down the table, and completes ``inquiry.facts`` as far as the decision needs."""
        core, request, facts = self._core, inquiry.request, inquiry.facts
        possible = self._may_matter(request, has_unstored)
        facts.skipped, self._question_id = self._skipped, request.question_id
        if possible and Fact.QUEUE in possible:
            facts.is_behind = True
            facts.is_behind_lookup = self._looks_ahead and not self.is_closed
        possible.update(waits.LOOKUP_FACTS)
        if _OVERLAP in self._offered and may_pin(request, facts.free_blocks):
            possible.add(_OVERLAP)
        wanted = possible & self._offered
        for wait, row, condition in waits.TESTED_ROWS:
            if row.needs and possible.isdisjoint(row.needs):
                continue
            for fact in row.facts:
                if fact in wanted:
                    wanted.remove(fact)
                    self._gatherers[fact](inquiry)
                    if fact in waits.LOOKUP_FACTS and not inquiry.hit:
                        wanted &= _WHILE_WAITING if inquiry.hit is None else _AFTER_MISS
            if not wanted:
                return
            holds = condition(core, request, facts, inquiry.hit)
            if holds and row.confirmed_by in wanted:
                self._gatherers[row.confirmed_by](inquiry)
                holds = condition(core, request, facts, inquiry.hit)
            if not holds:
                continue
            if not row.is_optional:
                wanted &= _AHEAD if facts.is_behind_lookup and wait is Wait.TURN else _WHILE_WAITING
            elif not waits.is_overdue(request, wait, core.now_s):
                # It may be overdue when the core decides. The rows below then need their facts.
                wanted &= self._vital
        # If the stores of its blocks are overdue, no prediction of a copy's time can be trusted.
        if _OVERLAP in wanted and not facts.unstored_depth:
            self._gatherers[_OVERLAP](inquiry)

    def note(self, delay: Delay) -> None:
        """Notes that the core has made the request of the present question wait."""
        request = delay.request
        self._delaying.add(request)
        self._skipped += request.question_id in (None, self._question_id)
        if not delay.may_pass and self._first is None:
            self._first, self._looks_ahead = request, WAITS[delay.wait].looks_ahead

    def end(self) -> None:
        """Notes that the engine asks about no more requests in this step."""
        self._first, self._looks_ahead, self._skipped, self.is_closed = None, False, 0, False
        self.delayed, self._delaying = self._delaying, set()
