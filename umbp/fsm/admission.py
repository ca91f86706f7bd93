# SPDX-License-Identifier: Apache-2.0
"""Decides whether a request waits, computes or loads, and which loads a step must wait for.

The first functions are effects for ``table``. ``waits`` has the reasons to wait.
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from umbp.fsm import commands, events
from umbp.fsm.commands import NotePhase, Phase
from umbp.fsm.lease import LoadMode, TransferLease
from umbp.fsm.limits import PATIENCE_S
from umbp.fsm.request import (
    NO_STANDING,
    NOT_JOINED,
    Joined,
    ObjectPin,
    RequestContext,
    Standing,
    Wait,
)
from umbp.fsm.savings import Savings
from umbp.fsm.waits import SKIPS_MAX, WAITS, is_coming, wait_of

if TYPE_CHECKING:
    from umbp.fsm.core import Core

# Before Python 3.12, access to the members of an enum is slow.
_ROOM: Final = Wait.ROOM
_LOST_PREFIX: Final = Wait.LOST_PREFIX
_SHARED_LOAD: Final = Wait.SHARED_LOAD
_LOOKUP_LIMIT: Final = Wait.LOOKUP_LIMIT
_LORA_SLOT: Final = Wait.LORA_SLOT
_STORE: Final = Wait.STORE
_WAITING: Final = Phase.WAITING
_ADMITTED: Final = Phase.ADMITTED
_FOR_BLOCKS: Final = (Wait.RESERVED, Wait.STORE)


def enqueue(core: "Core", request: RequestContext, event: events.RequestArrived) -> None:
    """Marks a request as new, and records its LoRA adapter and its priority."""
    request.is_new, request.adapter, request.priority = True, event.adapter, event.priority
    core.queue.aside.newest_generation = request.generation
    core.emit(NotePhase(request, _WAITING, event.tokens, event.priority))


def note_miss(_core: "Core", request: RequestContext, event: events.PrefixMissed) -> None:
    """Records what a request has lost, and until when cached conversations may pass it."""
    request.standing = Standing(event.lost_tokens, event.until_s)


def decide(core: "Core", request: RequestContext, facts: events.AdmissionAsked) -> None:
    """Decides whether a request waits, computes or loads, and emits that command.

    For a load that may run within a step, it first asks the ranks to pin the objects.
    """
    _end_reservation(core, request)  # If it had a load, that has failed, and its blocks are gone.
    request.object_pin = None
    found = core.hit_tokens(request.request_id, facts.local_tokens, core.now_s)
    hit = found if isinstance(found, int) else None
    wait = wait_of(core, request, facts, hit)
    if facts.saved_s:
        request.standing = Standing(saved_s=facts.saved_s)
    if request.standing.until_s > -math.inf:
        _follow_aside(core, request, wait)
    if wait is not None:
        _wait(core, request, facts, wait)
        return
    may_promise = facts.hides_in_step and may_pin(request, facts.free_blocks)
    request.wait, request.keeps_turn = _ROOM, True
    request.load_begin_tokens = facts.local_tokens
    request.offered_free_blocks = max(request.offered_free_blocks, facts.free_blocks)
    if not hit:
        core.emit(commands.Compute(request))
    elif facts.is_synchronous:
        core.emit(commands.Load(request, hit, LoadMode.SYNC))
    elif may_promise:
        core.emit(commands.PinObjects(request, LoadMode.IN_STEP))
    else:
        core.emit(commands.Load(request, hit, LoadMode.BETWEEN_STEPS))


def _follow_aside(core: "Core", request: RequestContext, wait: Wait | None) -> None:
    """Sets a request aside when it first gives way, and takes it back when its turn has come."""
    if wait is None or WAITS[wait].needs_lookup:  # It may yet lack room.
        if request in core.aside:
            tokens = request.hit_end_tokens + request.standing.lost_tokens
            core.emit(NotePhase(request, _WAITING, tokens))
            core.savings.pause(core.now_s)
        _end_aside(core, request)
    elif wait is _LOST_PREFIX:
        core.savings.spend(core.now_s)
        if request not in core.aside:
            core.aside.add(request)
            core.counters.requests_set_aside += 1
            core.emit(NotePhase(request, Phase.SET_ASIDE))
    if request in core.aside:
        request.answered_s = -math.inf  # Its hit has no hold, so it needs a new lookup.


def _end_aside(core: "Core", request: RequestContext) -> None:
    core.aside.discard(request)
    request.standing = Standing(request.standing.lost_tokens)
    if not core.aside:
        core.savings = Savings()


def _wait(core: "Core", request: RequestContext, facts: events.AdmissionAsked, wait: Wait) -> None:
    row = WAITS[wait]
    if wait is not request.wait and row.limit is not None:
        request.wait_deadline_s = core.now_s + getattr(core.limits, row.limit)
    request.wait = wait
    if wait is _SHARED_LOAD and not is_coming(request.joined.load):
        request.joined = Joined(core.parked_loads.get(facts.shared_job_id), facts.local_tokens)
        core.counters.loads_shared += 1
    elif wait is _LOOKUP_LIMIT:
        core.counters.lookups_put_off += 1
    elif wait in _FOR_BLOCKS:
        request.keeps_turn |= not row.may_pass
        core.store_waits += wait is _STORE
        core.counters.admissions_put_off += 1
    looks_ahead = row.looks_ahead or facts.is_behind_lookup
    gives_way = row.may_pass or (row.yields_if_slow and facts.has_slow_load)
    gives_way &= not (facts.spares_pass and wait is _LOST_PREFIX)
    # Without a slot, it has no use for room. The engine itself passes over such a request, too.
    keeps_turn = request.keeps_turn and wait is not _LORA_SLOT
    skips = (gives_way or looks_ahead) and not keeps_turn and facts.skipped < SKIPS_MAX
    may_pass = skips and gives_way
    # Behind a parked request, the engine has others that it must start to free their reserve.
    stops = not (skips or request.is_parked or facts.is_idle)
    request.is_parked = False
    core.emit(commands.Delay(request, wait, may_pass, stops))


def promise_load(core: "Core", request: RequestContext, event: events.ObjectsPinned) -> None:
    """Offers the engine a load, which runs within a step if all ranks have pinned its objects.

    Otherwise, the load runs between steps.
    """
    request.object_pin = _pin_of(event, in_step=True)
    mode = LoadMode.BETWEEN_STEPS if request.object_pin is None else LoadMode.IN_STEP
    core.emit(commands.Load(request, request.hit_end_tokens - request.load_begin_tokens, mode))


def start_ahead(core: "Core", request: RequestContext, event: events.ObjectsPinned) -> None:
    """Emits ``StartLoad``. If all ranks have pinned its objects, the load may overlap a step."""
    assert request.load_job_id is not None
    lease = core.leases[request.load_job_id]
    lease.object_pin = _pin_of(event, in_step=False)
    core.counters.loads_head_start += lease.object_pin is not None
    core.emit(commands.StartLoad(lease))


def _pin_of(event: events.ObjectsPinned, *, in_step: bool) -> ObjectPin | None:
    return ObjectPin(event.pin_id, event.copy_s, event.hide_s, in_step) if event.pin_id else None


def grant_blocks(core: "Core", request: RequestContext, _: object = None) -> None:
    """Takes a request that has got blocks out of the queue."""
    if saved_s := request.standing.saved_s:
        core.savings.add(saved_s, core.now_s)
    leave_queue(core, request)
    core.emit(NotePhase(request, _ADMITTED))


def leave_queue(core: "Core", request: RequestContext) -> None:
    """Ends a request's wait and its reservation of free blocks."""
    _end_reservation(core, request)
    request.wait = request.object_pin = None
    request.joined = NOT_JOINED
    request.is_parked = False
    request.offered_free_blocks = -1
    if request.standing is not NO_STANDING:
        _end_aside(core, request)


def park(core: "Core", request: RequestContext, event: events.OtherLoadAdmitted) -> None:
    """Lets a request wait for another connector's load, and records the blocks that it lacks."""
    request.wait, request.is_parked = Wait.OTHER_LOAD, True
    request.wait_deadline_s = core.now_s + PATIENCE_S
    core.other_loads[request] = event.missing_blocks


def reserve(core: "Core", request: RequestContext, load: TransferLease, blocks: int) -> None:
    """Lets a request wait for its load, and reserves the ``blocks`` that it then needs to start."""
    request.wait, request.is_parked = Wait.LOAD, True
    request.wait_deadline_s = core.now_s + PATIENCE_S
    request.load, load.reserved_blocks = load, blocks
    core.parked_loads[load.job_id] = load
    core.reserved_blocks += blocks


def _end_reservation(core: "Core", request: RequestContext) -> None:
    if core.other_loads:
        core.other_loads.pop(request, None)
    if request.load is not None:
        del core.parked_loads[request.load.job_id]
        core.reserved_blocks -= request.reserved_blocks
        request.load = None


def may_pin(request: RequestContext, free_blocks: int) -> bool:
    """Returns whether to pin a hit's objects: only with more free blocks than at earlier offers.

    Otherwise, the engine would refuse the load again, and the pins would be in vain.
    """
    return free_blocks > request.offered_free_blocks


def unread_loads(
    core: "Core", stores: Sequence[TransferLease], *, starts_requests: bool
) -> list[int]:
    """Returns the job ids of the open asynchronous loads that a step need not wait for.

    A step can be the first to read a load's blocks only after every rank has reported, and only if
    it ``starts_requests`` or its ``stores`` read these blocks. Later steps run after that one,
    which waits for the whole load.
    """
    return [
        job_id
        for job_id, load in core.loads.items()
        if not load.synchronous
        if load.ranks_silent or not (starts_requests or (stores and _overlap(load, stores)))
    ]


def _overlap(load: TransferLease, stores: Sequence[TransferLease]) -> bool:
    loaded = {block_id for part in load.parts for block_id in part.block_ids}
    return any(not loaded.isdisjoint(part.block_ids) for store in stores for part in store.parts)
