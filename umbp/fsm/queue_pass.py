# SPDX-License-Identifier: Apache-2.0
"""Follows the engine through its queue, and says which facts the table of waits needs.

Facts cost time, so the connector does not gather them all. It gives this module a function for
each ``Fact``, and knows nothing of the rows that read them. There are two rules:

* A fact is gathered only if it *may matter* in the core's present state.
* A costly one is gathered only if no row holds above the first that needs it. For the others, that
  test would take longer than it saves.

This happens before ``Core.step``, because a lookup has events of its own. The decision then depends
on ``AdmissionAsked`` alone, so a trace can replay it.
"""

import itertools
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import attrs

from umbp.fsm.admission import may_pin
from umbp.fsm.aside_pass import AsidePass
from umbp.fsm.commands import Delay
from umbp.fsm.events import AdmissionAsked
from umbp.fsm.limits import PATIENCE_S
from umbp.fsm.lora_slots import LoraSlots
from umbp.fsm.request import RequestContext, Wait
from umbp.fsm.waits import TESTED_ROWS, WAITS, Fact, reserve_of, wait_of
from umbp.fsm.weight_checks import WeightChecks

if TYPE_CHECKING:
    from umbp.fsm.core import Core

# Before Python 3.12, access to the members of an enum is slow.
_ROOM: Final = Wait.ROOM
_LOST_PREFIX: Final = Wait.LOST_PREFIX
_FOR_LOAD: Final = (Wait.LOAD, Wait.OTHER_LOAD)
_KEEP_A_SEQ_SLOT: Final = (Wait.LOOKUP, Wait.SHARED_LOAD, Wait.GPU_HIT)
_IN_QUEUE: Final = Fact.QUEUE
_HIT: Final = Fact.HIT
_LOSS: Final = Fact.LOSS
_GPU_BLOCKS: Final = Fact.GPU_BLOCKS
_UNSTORED: Final = Fact.UNSTORED
_OVERLAP: Final = Fact.OVERLAP

Facts: TypeAlias = tuple[Fact, ...]

_QUEUE: Final = (Fact.QUEUE,)
_ADAPTER: Final = (Fact.ADAPTER,)
_OPEN_LOADS: Final = (Fact.OPEN_LOADS,)
_PARKED_LOADS: Final = (Fact.SHARED_LOAD, Fact.BATCH)
_OTHER_LOADS: Final = (Fact.BATCH,)
_RESERVE: Final = (Fact.BLOCKS,)
_NOTHING: Final = ((), ())


@attrs.define(eq=False)
class Inquiry:
    """The facts about a waiting request, gathered in one call of ``get_num_new_matched_tokens``.

    Attributes:
        source: The engine's request object. The core does not read it.
        whole_tokens: The engine's own hit in all groups. ``facts.local_tokens`` may grow beyond it.
        now_s: When the engine asks.
        hit: How many tokens can be loaded, or None if that is unknown.
    """

    request: RequestContext
    source: Any
    facts: AdmissionAsked
    whole_tokens: int
    now_s: float
    hit: int | None = None


Gatherers: TypeAlias = Mapping[Fact, Callable[[Inquiry], None]]
"""The connector's function for each fact but ``QUEUE``. It may lack ``LOSS``, ``GPU_BLOCKS`` and
``OVERLAP``."""


class QueuePass:
    """Follows a step's pass through the waiting queue, and gathers facts about each request.

    A wait that concerns the whole engine *closes* the queue: no request starts in the rest of the
    step.

    Attributes:
        weight_checks: When the workers check their weights.
        delayed: The requests that the core has made wait in the last step.
        passed: Those that the engine has passed over in this step for a lookup or for another
            request's load. They need a sequence slot as soon as that ends.
        slots: Who may use the engine's LoRA slots.
        aside: How the engine fares behind the requests that are set aside.
    """

    def __init__(self, core: "Core") -> None:
        self._core = core
        self.weight_checks = WeightChecks(core.steps)
        rows = [row for _, row, _ in TESTED_ROWS]
        # A row without facts may hold at any time, so then something always matters.
        self._always: Facts = () if all(row.needs for row in rows) else _QUEUE
        # Indexes of rows in the table.
        self._lookup_at = min(at for at, row in enumerate(rows) if row.needs_lookup)
        self._unstored_at = min(at for at, row in enumerate(rows) if _UNSTORED in row.needs)
        self._confirmed = [
            (at, row.confirmed_by) for at, row in enumerate(rows) if row.confirmed_by
        ]
        self._closed_by: Wait | None = None
        self.delayed: set[RequestContext] = set()
        self._delaying: set[RequestContext] = set()
        self.passed: list[RequestContext] = []
        # The request that no later one may pass.
        self._first: RequestContext | None = None
        self._looks_ahead = False
        self._skipped = 0
        # The lookup that was open before the engine asked about the present request.
        self._question_id: int | None = None
        self.slots = LoraSlots()
        self.aside = AsidePass(core)
        # See ``AdmissionAsked``. Both hold for a whole step.
        self._has_slow_load = self._is_idle = False
        # When a way through the whole queue last found no request to start.
        self._searched_s = -math.inf
        # The circumstances in which a costly fact last confirmed a wait, and the free blocks then.
        self._confirmed_in: tuple[object, int] = (None, 0)

    def await_weights(self, *, are_watched: bool) -> bool:
        """Closes the queue if the workers must check their weights first, and returns whether.

        Call this whenever the engine asks about a request. Workers without a model check nothing,
        and then ``are_watched`` is False.
        """
        if must_wait := self.weight_checks.must_wait() and are_watched:
            self._closed_by = Wait.WEIGHTS
        return must_wait

    def await_epoch(self) -> None:
        """Closes the queue, because a hit may be from before a reset by another engine."""
        self._closed_by = Wait.EPOCH

    def await_pins(self) -> None:
        """Closes the queue, so that a running request gets the blocks that a transfer frees."""
        self._closed_by = Wait.PINS

    def _may_matter(self, request: RequestContext) -> tuple[Facts, Facts]:
        """Returns two tuples of facts that may make a request wait: before and after its lookup."""
        core, before = self._core, self._always
        after: Facts = ()
        first = self._first
        if self._closed_by or core.aside or (first is not None and first is not request):
            before = _QUEUE
        if request.adapter is not None:
            before += _ADAPTER
        if core.loads:
            for load in core.loads.values():
                if load.may_be_read_early:
                    before += _OPEN_LOADS
                    break
        if core.parked_loads:
            after = _PARKED_LOADS
        elif core.other_loads or request.adapter is not None or self.slots.closed or self.passed:
            after = _OTHER_LOADS
        if core.reserved_blocks or core.other_loads or request.is_parked:
            after += _RESERVE
        return before, after

    def standing_offer(
        self, request: RequestContext, local_tokens: int, free_blocks: int, now_s: float
    ) -> int | None:
        """Returns the tokens to load, maybe 0, if the last offer to a request still stands.

        None: the core must decide again. A full engine asks about its first request in every step,
        and this saves an event while nothing can make it wait. Do not ask while stores are
        deferred.
        """
        if (
            request.wait is not _ROOM
            or local_tokens != request.load_begin_tokens
            or free_blocks > request.offered_free_blocks
            or request.object_pin is not None
            or self._may_matter(request) != _NOTHING
        ):
            return None
        found = self._core.hit_tokens(request.request_id, local_tokens, now_s)
        return found if isinstance(found, int) else None

    def gather(self, inquiry: Inquiry, gatherers: Gatherers, *, has_unstored: bool) -> None:
        """Fills ``inquiry`` with the facts that decide if its request waits, computes or loads.

        It may start a lookup, and skips facts that cannot matter. With ``has_unstored``, it also
        checks whether the request would overwrite free blocks that are not stored yet.
        """
        core, rows = self._core, TESTED_ROWS
        request, facts = inquiry.request, inquiry.facts
        facts.skipped, self._question_id = self._skipped, request.question_id
        if self._has_slow_load:
            facts.has_slow_load, facts.is_idle = True, self._is_idle and self._closed_by is None
        before, after = self._may_matter(request)
        if before:
            for fact in before:
                (self._gather_queue if fact is _IN_QUEUE else gatherers[fact])(inquiry)
            wait = wait_of(core, request, facts, None, rows[: self._lookup_at])
            # A request that may look ahead counts as behind only from here on.
            facts.is_behind |= facts.is_behind_lookup
            if wait is not None:
                return
        gatherers[_HIT](inquiry)
        if facts.is_behind_lookup:
            if not facts.is_idle or inquiry.hit != 0:
                return
            facts.is_behind = facts.is_behind_lookup = False
        is_judged = request.keeps_turn or request.standing.lost_tokens or request in core.aside
        if _LOSS in gatherers and not is_judged:
            gatherers[_LOSS](inquiry)
            if request.standing.until_s > inquiry.now_s:
                self.aside.gather(request, facts, inquiry.now_s)
                if wait_of(core, request, facts, None, rows[: self._lookup_at]):
                    return
        if inquiry.hit and _GPU_BLOCKS in gatherers:
            gatherers[_GPU_BLOCKS](inquiry)
        hit, tested = inquiry.hit, 0
        if hit is None:
            return
        if after:
            for fact in after:
                gatherers[fact](inquiry)
            for at, fact in self._confirmed:
                wait, _, condition = rows[at]
                if condition(core, request, facts, hit) and not self._is_confirmed(inquiry, wait):
                    gatherers[fact](inquiry)
            if hit and request.is_parked and request.wait is _ROOM:
                # The engine has refused its last offer, as it does for the reserve of another
                # connector's loads. It would stop here for ever, and never start these.
                facts.needed_blocks = max(facts.needed_blocks, facts.free_blocks + 1)
        if has_unstored:
            tested = self._unstored_at
            if wait_of(core, request, facts, hit, rows[:tested]):
                return
            gatherers[_UNSTORED](inquiry)
        if (
            hit
            and _OVERLAP in gatherers
            and may_pin(request, facts.free_blocks)
            # If the stores of its blocks are overdue, no prediction of a copy's time holds.
            and not facts.unstored_depth
            and not wait_of(core, request, facts, hit, rows[tested:])
        ):
            gatherers[_OVERLAP](inquiry)

    def _is_confirmed(self, inquiry: Inquiry, wait: Wait) -> bool:
        """Returns whether a request has this wait already, and nothing has made room since.

        It compares the free and reserved blocks with those of the last call, and records them.
        """
        request, facts = inquiry.request, inquiry.facts
        reserved = reserve_of(self._core, request, facts, inquiry.hit)
        now = request, facts.local_tokens, inquiry.whole_tokens, reserved
        then, free_blocks = self._confirmed_in
        self._confirmed_in = now, facts.free_blocks
        return request.wait is wait and now == then and facts.free_blocks <= free_blocks

    def _gather_queue(self, inquiry: Inquiry) -> None:
        facts = inquiry.facts
        if (closed_by := self._closed_by) is not None:
            facts.awaits_weights = closed_by is Wait.WEIGHTS
            facts.awaits_epoch = closed_by is Wait.EPOCH
            facts.awaits_pins = closed_by is Wait.PINS
        elif self._first not in (None, inquiry.request):
            looks_ahead = self._looks_ahead or self._is_idle
            facts.is_behind, facts.is_behind_lookup = not looks_ahead, looks_ahead
        elif self._core.aside:
            self.aside.gather(inquiry.request, facts, inquiry.now_s)

    def note(self, delay: Delay) -> None:
        """Records that a request waits in this step, and whether later requests may pass it."""
        request = delay.request
        self._delaying.add(request)
        self.aside.note(delay)
        if delay.wait is not _LOST_PREFIX:
            self._skipped += request.question_id in (None, self._question_id)
        if delay.wait in _KEEP_A_SEQ_SLOT:
            self.passed.append(request)
        if not delay.may_pass and self._first is None:
            self._first, self._looks_ahead = request, WAITS[delay.wait].looks_ahead

    def end(self) -> None:
        """Ends this step's pass: publishes its waiting requests in ``delayed``, and starts anew."""
        self._first, self._looks_ahead, self._skipped, self._closed_by = None, False, 0, None
        self.aside.end(self.passed)
        if self.delayed or self._delaying:
            self.delayed, self._delaying, self.passed = self._delaying, set(), []

    def watch_loads(self, now_s: float, *, runs_requests: bool) -> None:
        """Records whether a load is slow, and whether the engine is idle behind it.

        Call this after ``end``. A load is slow if it was due before the time up to which all
        results are known. With ``runs_requests``, the engine is not idle.
        """
        core, heard_s = self._core, self._core.steps.heard_s
        if self._is_idle and not runs_requests and not core.asked_blocks:
            # The whole queue costs time, which the threads that copy may need.
            self._searched_s = now_s
        own = (load.request for load in core.parked_loads.values())
        self._has_slow_load = any(
            one is not None and one.wait in _FOR_LOAD and one.wait_deadline_s < heard_s
            for one in itertools.chain(own, core.other_loads)
        )
        self._is_idle = (
            self._has_slow_load and not runs_requests and self._searched_s + PATIENCE_S < now_s
        )

    @property
    def minds_loads(self) -> bool:
        """Whether ``watch_loads`` is needed: a request waits with blocks, or a load was slow."""
        return bool(self._core.parked_loads or self._core.other_loads or self._has_slow_load)
