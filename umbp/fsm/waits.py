# SPDX-License-Identifier: Apache-2.0
"""Why a request does not compute yet, as a table. Every wait is a row here.

In each step, the engine asks about its waiting requests in its own order. The first row whose
condition holds is a request's wait. The engine then goes on to the next request if that may pass,
and otherwise stops there. Two rules narrow who may pass:

* No request passes one that has ever waited for room, or has had blocks.
* A step passes over at most ``SKIPS_MAX`` requests, so the length of the queue costs nothing.

One rule lets more pass: if the engine is idle behind a slow load, a request with nothing to load
passes all others. That request begins no load, so the loads that the others wait for still end.

Each row names the facts that it reads. From these, ``queue_pass`` tells the connector what to
gather. So a row can move, or a new one can read these facts, without a change in the connector.
"""

import enum
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

import attrs

from umbp.fsm.events import AdmissionAsked
from umbp.fsm.lease import LeaseState, TransferLease
from umbp.fsm.request import RequestContext, RequestState, Wait

if TYPE_CHECKING:
    from umbp.fsm.core import Core

# Before Python 3.12, access to the members of an enum is slow.
_ASKING: Final = RequestState.ASKING
_STALLED: Final = LeaseState.STALLED

SKIPS_MAX: Final = 32
"""The most waiting requests that one step passes over. A request whose lookup begins in the step
does not count, because open lookups have their own limit. So have those that are set aside."""

ASIDE_MAX: Final = 128
"""While this many requests are set aside, none gives way. That bounds the cost of a step."""

STORE_WAITS_MAX: Final = 256
"""The most steps in which requests wait for deferred stores while no such store ends. Otherwise, a
store that hangs would make each request of the queue wait until its own deadline."""

SEQ_SLOTS_PER_LEAD: Final = 8
"""Sequence slots for each request that may load beyond the free slots, so that its copy overlaps
with the running requests. The number of these requests, the *lead*, is rounded up: with a
``max_num_seqs`` of 20, three requests may load while the batch is full."""

SEQ_SLOTS_PER_LEAD_BY_PRIORITY: Final = 16
"""Replaces ``SEQ_SLOTS_PER_LEAD`` with priority scheduling. This lead is smaller, and rounded down,
because an urgent request must wait until the loading requests have started."""

LEAD_STEPS: Final = 4
"""With priority scheduling, no load begins while the prompts of the loading requests, without the
longest, will take this many steps to compute."""


class Fact(enum.Enum):
    """Something that the connector finds out about a request, to decide whether it must wait.

    Each value names the fields of ``AdmissionAsked`` that carry the fact.
    """

    QUEUE = (
        "is_behind, is_behind_lookup, awaits_weights, awaits_epoch, awaits_pins, is_behind_aside, "
        "asked_s, left_generation, spares_pass"
    )
    ADAPTER = "lacks_adapter"
    OPEN_LOADS = "hits_open_load"
    HIT = "none: the core has the lookup's answer"
    LOSS = "saved_s, or the core gets PrefixMissed"
    GPU_BLOCKS = "local_tokens, raised by the blocks of the hit that the GPU still has"
    SHARED_LOAD = "shared_job_id, joined_is_gone"
    BATCH = "batch, lapsed_blocks"
    BLOCKS = "needed_blocks"
    BLOCKS_IN_USE = "needed_blocks, lowered by the blocks that it shares with running requests"
    UNSTORED = "unstored_depth"
    OVERLAP = "hides_in_step, which no row reads: it chooses the mode of a load"

    __hash__ = object.__hash__


_BEFORE_LOOKUP: Final = frozenset({Fact.QUEUE, Fact.ADAPTER, Fact.OPEN_LOADS})

Condition: TypeAlias = Callable[["Core", RequestContext, AdmissionAsked, int | None], bool]
"""Tests whether a wait applies to a request. The last argument is how many tokens can be loaded, or
None if that is unknown."""


@attrs.frozen
class WaitRow:
    """One reason why a request waits: when it applies, who may pass, and what ends it.

    Attributes:
        condition: Tests whether the wait applies. None: the wait begins after the core's verdict.
        ends_when: What ends the wait, for the manual.
        needs: The facts that the condition reads. The condition must be false while none of them
            may matter. A row without facts may apply at any time, so it rules out
            ``QueuePass.standing_offer``.
        confirmed_by: A costly fact that is gathered only if the condition is true without it.
        may_pass: Whether later requests may get blocks meanwhile.
        yields_if_slow: Later requests may pass while a load is slow. Those with a hit still wait,
            because the condition is true for them, too.
        looks_ahead: Later requests may begin their lookups, although they may not pass.
        limit: The field of ``CoreLimits`` with the longest time of the wait.
        other_limit: What else bounds the wait, for the manual.
        ends_because: Why a wait without a limit ends even if other requests never stop coming.
        is_optional: The wait only saves work, so the request just goes on at the deadline.
    """

    condition: Condition | None
    ends_when: str
    needs: tuple[Fact, ...] = attrs.field(default=(), kw_only=True)
    confirmed_by: Fact | None = attrs.field(default=None, kw_only=True)
    may_pass: bool = attrs.field(kw_only=True)
    yields_if_slow: bool = attrs.field(default=False, kw_only=True)
    looks_ahead: bool = attrs.field(default=False, kw_only=True)
    limit: str | None = attrs.field(default=None, kw_only=True)
    other_limit: str = attrs.field(default="", kw_only=True)
    ends_because: str = attrs.field(default="", kw_only=True)
    is_optional: bool = attrs.field(default=False, kw_only=True)

    @property
    def needs_lookup(self) -> bool:
        return not _BEFORE_LOOKUP.issuperset(self.needs)


def is_coming(load: TransferLease | None) -> bool:
    """Returns whether a load has not failed or stalled, and its request waits to start with it.

    The engine will then soon put the load's blocks into its own cache.
    """
    return (
        load is not None
        and not load.failed
        and load.state is not _STALLED
        and load.request is not None
        and load.request.load is load
        and load.request.is_admitted
    )


def _gives_way(
    core: "Core", request: RequestContext, facts: AdmissionAsked, _hit: int | None
) -> bool:
    """Returns whether a request without its prefix lets cached conversations pass.

    If more conversations are active than the GPU and the pool hold, each prefill of a lost prefix
    evicts another one. The first such request decides, and those behind it keep their order.
    It gives way once to see who waits, and then only for the time that hits from the pool save.
    """
    if facts.asked_s >= request.standing.until_s or facts.is_idle or len(core.aside) >= ASIDE_MAX:
        return False
    if facts.is_behind_aside or not request.standing.lost_tokens:
        return facts.is_behind_aside
    is_paid = request not in core.aside or core.savings.are_left(facts.asked_s)
    return any(
        request.generation < one.generation <= facts.left_generation
        and one.priority == request.priority
        and (is_paid or one.standing.saved_s)
        and _may_take_turn(core, one)
        for one in core.requests.values()
    )


def _may_take_turn(core: "Core", request: RequestContext) -> bool:
    """Returns whether a request may be cached, and could start in the place of an earlier one."""
    if (
        request.wait is None
        or request.is_parked
        or request.standing.lost_tokens
        or request in core.aside
    ):
        return False
    return request.state is _ASKING or not WAITS[request.wait].may_pass


def _shares_load(
    _: "Core", request: RequestContext, facts: AdmissionAsked, hit: int | None
) -> bool:
    """Returns whether a request with a hit should wait for another one's load of that prefix."""
    joined, joined_tokens = request.joined
    if not hit or is_coming(joined):
        return bool(hit)
    # After a wait that brought nothing, requests must not queue up behind each other again.
    may_join = joined is None or joined.is_orphan or facts.local_tokens > joined_tokens
    may_join |= facts.joined_is_gone
    return may_join and bool(facts.shared_job_id)


def _lacks_lora_slot(
    _core: "Core", _: RequestContext, facts: AdmissionAsked, hit: int | None
) -> bool:
    """Returns whether a request must wait because its LoRA adapter has no slot."""
    batch = facts.batch
    return batch is not None and batch.lacks_lora_slot and (bool(hit) or not facts.is_idle)


def _lacks_seq_slot(
    _core: "Core", _: RequestContext, facts: AdmissionAsked, hit: int | None
) -> bool:
    """Returns whether a request must leave the free sequence slots to loading or urgent ones.

    The engine starts loaded requests first, so each load fixes the order of its queue early.
    """
    batch = facts.batch
    if batch is None:
        return False
    if not hit:
        # The request can start at once, so it leaves a slot empty only for a more urgent one.
        is_first = facts.is_idle and batch.free_places == batch.places
        return 0 < batch.urgent >= batch.free_places and not is_first
    if batch.has_priorities:
        lead = batch.places // SEQ_SLOTS_PER_LEAD_BY_PRIORITY
    else:
        lead = -(-batch.places // SEQ_SLOTS_PER_LEAD)
    return batch.loading >= batch.free_places + lead or batch.backlog_steps >= LEAD_STEPS


def reserve_of(core: "Core", request: RequestContext, facts: AdmissionAsked, hit: object) -> int:
    """Returns how many free blocks a request must leave, so that loading requests can start.

    The engine may reserve too few blocks for another connector's loads. Their blocks count only
    beside a load of umbp, which could keep them from starting. Otherwise, all goes as without umbp.
    """
    blocks = core.reserved_blocks - request.reserved_blocks - facts.lapsed_blocks
    if core.parked_loads or (hit and not facts.is_synchronous):
        blocks += facts.others_blocks
    return blocks


def _takes_reserve(
    core: "Core", request: RequestContext, facts: AdmissionAsked, hit: object
) -> bool:
    """Returns whether a request would take free blocks that loading requests need to start.

    A loading request has only the blocks of its load, and the engine cannot preempt it. If such
    requests took all blocks, none could start, and the engine would hang. The engine would also
    hang at a request whose load has failed and that has no room, with other parked requests behind
    it. So a parked request without room waits here, too.
    """
    reserved = reserve_of(core, request, facts, hit)
    return (
        bool(reserved or request.is_parked) and facts.needed_blocks + reserved > facts.free_blocks
    )


WAITS: Final = {
    # The first three close the queue for the rest of a step. See ``QueuePass``.
    Wait.WEIGHTS: WaitRow(
        lambda _core, _request, facts, _hit: facts.awaits_weights,
        "The workers have checked their weights, at the start or after a reset.",
        may_pass=False,
        needs=(Fact.QUEUE,),
        ends_because="The check takes one step, in which no request starts.",
    ),
    Wait.EPOCH: WaitRow(
        lambda _core, _request, facts, _hit: facts.awaits_epoch,
        "The epoch file is read, and the engine has followed any reset by another one.",
        may_pass=False,
        needs=(Fact.QUEUE,),
        ends_because="No request waits for a read beyond one second. A reset takes one step.",
    ),
    Wait.PINS: WaitRow(
        lambda _core, _request, facts, _hit: facts.awaits_pins,
        "The running requests have room, or no transfer will soon free a block for them.",
        may_pass=False,
        needs=(Fact.QUEUE,),
        ends_because="A transfer no longer counts after `timeout_ms`.",
    ),
    Wait.TURN: WaitRow(
        lambda _core, _request, facts, _hit: facts.is_behind,
        "vLLM reaches the request in its queue.",
        may_pass=False,
        needs=(Fact.QUEUE,),
        ends_because="The waits of the earlier requests end.",
    ),
    Wait.LOST_PREFIX: WaitRow(
        _gives_way,
        "A step leaves no cached request of its priority waiting, or their hits from the pool save "
        "less time than they take.",
        may_pass=True,
        needs=(Fact.QUEUE,),
        ends_because=(
            "It has a deadline: at most `lost_prefix_wait_percent` of the time to prefill what "
            "the earlier requests reuse."
        ),
    ),
    # Keep this row above all that need the lookup, which would ask for another model's KV.
    Wait.ADAPTER: WaitRow(
        lambda _core, _request, facts, _hit: facts.lacks_adapter,
        "Its block hashes have the content of its LoRA adapter.",
        may_pass=True,
        limit="transfer_timeout_s",
        needs=(Fact.ADAPTER,),
    ),
    Wait.GPU_HIT: WaitRow(
        lambda _core, _request, facts, _hit: facts.hits_open_load,
        "Another request's load has filled the blocks of its hit in vLLM's cache.",
        may_pass=True,
        limit="transfer_timeout_s",
        needs=(Fact.OPEN_LOADS,),
    ),
    Wait.LOOKUP_AGAIN: WaitRow(
        lambda _core, request, _facts, _hit: request.is_asked_again and request.state is _ASKING,
        "The backend has answered again, because its last answer was outdated.",
        may_pass=False,
        # The next answers are often as old. Their lookups must not take one step each.
        looks_ahead=True,
        limit="lookup_timeout_s",
        needs=(Fact.HIT,),
    ),
    Wait.LOOKUP: WaitRow(
        lambda _core, request, _facts, _hit: request.state is _ASKING,
        "The backend has answered.",
        may_pass=True,
        limit="lookup_timeout_s",
        needs=(Fact.HIT,),
    ),
    Wait.LOOKUP_LIMIT: WaitRow(
        lambda _core, _request, _facts, hit: hit is None,
        "Fewer lookups are open.",
        may_pass=False,
        limit="lookup_timeout_s",
        needs=(Fact.HIT,),
    ),
    Wait.SHARED_LOAD: WaitRow(
        _shares_load,
        "The request that loads the same prefix has started, or its load has failed.",
        may_pass=True,
        limit="transfer_timeout_s",
        is_optional=True,
        needs=(Fact.SHARED_LOAD,),
    ),
    Wait.LORA_SLOT: WaitRow(
        _lacks_lora_slot,
        "Its adapter fits into `--max-loras` beside those of the running and loading requests.",
        may_pass=True,
        needs=(Fact.BATCH,),
        ends_because="Once a LoRA slot is owed to it, no later request gets blocks for that slot.",
    ),
    Wait.PLACE: WaitRow(
        _lacks_seq_slot,
        "The loading requests have started, or the batch has enough free sequence slots.",
        may_pass=False,
        yields_if_slow=True,
        needs=(Fact.BATCH,),
        ends_because="No later request begins a load, so only the open loads must end.",
    ),
    Wait.RESERVED: WaitRow(
        _takes_reserve,
        "The loading requests have started, or enough blocks are free for all.",
        may_pass=False,
        needs=(Fact.BLOCKS, Fact.BATCH),
        confirmed_by=Fact.BLOCKS_IN_USE,
        ends_because="As for `place`.",
    ),
    Wait.STORE: WaitRow(
        lambda core, _, facts, _hit: (
            facts.unstored_depth > 0 and core.store_waits < STORE_WAITS_MAX
        ),
        "The free blocks that it would overwrite are stored.",
        may_pass=False,
        limit="store_wait_s",
        is_optional=True,
        other_limit=(
            "at a time, and only while a deferred store runs. No request waits after "
            f"{STORE_WAITS_MAX} steps without the end of one."
        ),
        needs=(Fact.UNSTORED,),
    ),
    Wait.ROOM: WaitRow(
        None,
        "vLLM has room for it.",
        may_pass=False,
        ends_because="No later request gets blocks, and running requests and stores free theirs.",
    ),
    Wait.LOAD: WaitRow(None, "Its load has ended.", may_pass=True, limit="transfer_timeout_s"),
    Wait.OTHER_LOAD: WaitRow(
        None,
        "Another connector's load has ended.",
        may_pass=True,
        ends_because="That connector must limit it.",
    ),
}

TESTED_ROWS: Final = [(wait, row, row.condition) for wait, row in WAITS.items() if row.condition]


def wait_of(
    core: "Core",
    request: RequestContext,
    facts: AdmissionAsked,
    hit: int | None,
    rows: Sequence[tuple[Wait, WaitRow, Condition]] = TESTED_ROWS,
) -> Wait | None:
    """Returns the first wait in ``rows`` that applies to a request, or None if it may start."""
    for wait, row, condition in rows:
        if condition(core, request, facts, hit) and not (
            row.is_optional and is_overdue(request, wait, core.now_s)
        ):
            return wait
    return None


def present_wait(request: RequestContext, *, is_reached: bool) -> Wait | None:
    """Returns the wait that metrics show for a request, or None if the request does not wait.

    ``is_reached`` says whether the engine has asked about the request in the last step. If not, the
    last test of a condition is outdated, and the request just waits for its turn.
    """
    wait = request.wait
    return wait if is_reached or wait is None or WAITS[wait].condition is None else Wait.TURN


def waits_for_capacity(request: RequestContext, *, is_reached: bool) -> bool:
    """Returns whether a request without blocks would start if the engine had more capacity."""
    wait = None if request.is_parked else present_wait(request, is_reached=is_reached)
    return wait is not None and (wait is Wait.LOST_PREFIX or not WAITS[wait].may_pass)


def is_late(request: RequestContext, fact: Fact, now_s: float) -> bool:
    """Returns whether a request's present wait depends on ``fact`` and is past its time limit."""
    if request.wait is None:
        return False
    row = WAITS[request.wait]
    return fact in row.needs and row.limit is not None and now_s > request.wait_deadline_s


def is_overdue(request: RequestContext, wait: Wait, now_s: float) -> bool:
    return request.wait is wait and now_s > request.wait_deadline_s
