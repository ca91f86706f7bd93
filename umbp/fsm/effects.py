# SPDX-License-Identifier: Apache-2.0
"""The effects of transitions: functions that write fields and emit commands, used by ``table``.

Every effect checks the event before it writes, so a refused event changes nothing. When the effect
has returned, ``Core`` writes the state and the deadline from the table.
"""

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from umbp.errors import UsageError
from umbp.fsm import admission, commands, events
from umbp.fsm.commands import NotePhase, NoteTransfer, Phase
from umbp.fsm.lease import LeaseKind, LeasePart, LoadMode, PostponedStore, TransferLease
from umbp.fsm.request import NOT_ADMITTED, RequestContext, RequestState, Wait
from umbp.fsm.store_rules import POSTPONED_MAX

if TYPE_CHECKING:
    from umbp.fsm.core import Core

# Every lifecycle reads these members, and before Python 3.12 reading an enum's member is slow.
_LOADING: Final = RequestState.LOADING
_RUNNING: Final = RequestState.RUNNING
_LOAD: Final = LeaseKind.LOAD
_STORE: Final = LeaseKind.STORE
_STARTED: Final = Phase.STARTED
_ENDED: Final = Phase.ENDED
_DRAINED: Final = Phase.DRAINED
_LOOKUP_WAITS: Final = (Wait.LOOKUP, Wait.LOOKUP_AGAIN)


def ask_lookup(core: "Core", request: RequestContext, event: events.LookupAsked) -> None:
    """Emits a lookup of the request's tokens beyond those in the engine's own cache.

    It replaces an open lookup. A request that was running or loading counts as preempted.
    """
    unit = core.limits.hash_tokens
    end = event.limit_tokens - event.limit_tokens % unit
    if event.local_tokens % unit or end <= event.local_tokens:
        raise UsageError(
            f"{request.identity}: nothing to look up from {event.local_tokens} to "
            f"{event.limit_tokens} in units of {unit}"
        )
    if request.skips_lookups:
        raise UsageError(f"{request.identity}: a load failed; give LookupSkipped")
    _begin_lookup(core, request, event)
    request.question_id = core.next_id()
    request.is_asked_again, request.asked_blocks = event.is_repeated, event.asked_blocks
    core.asked_blocks += event.asked_blocks
    extra_s = core.asked_blocks * core.limits.lookup_block_s - core.limits.lookup_timeout_s
    request.lookup_extra_s = extra_s if extra_s > 0 else 0.0
    core.counters.lookups += 1
    core.emit(commands.StartLookup(request, event.local_tokens, end))


def skip_lookup(core: "Core", request: RequestContext, event: events.LookupSkipped) -> None:
    """Records a miss without asking the backend. An admitted request counts as preempted."""
    _begin_lookup(core, request, event)
    request.hit_end_tokens = event.local_tokens
    request.answered_s = math.inf


def _begin_lookup(core: "Core", request: RequestContext, event: events.LookupAsked) -> None:
    if request.state in NOT_ADMITTED:
        _drop_lookup(core, request)
    else:
        if request.state is _RUNNING or request.state is _LOADING:
            preempt(core, request, event)
        # A new generation. Results of the old one's transfers must not affect it.
        request.generation = core.next_id()
        request.skips_stores = False
        request.planned_tokens = 0
    request.hit = None
    request.epoch = core.epoch
    request.is_new = False
    request.source = event.source
    request.local_tokens = event.local_tokens
    request.store_end_tokens = event.store_end_tokens


def _drop_lookup(core: "Core", request: RequestContext) -> None:
    if request.question_id is not None:
        core.emit(commands.DropLookup(request.question_id))
        _end_lookup(core, request)


def _end_lookup(core: "Core", request: RequestContext) -> None:
    core.asked_blocks -= request.asked_blocks
    request.question_id, request.asked_blocks, request.lookup_extra_s = None, 0, 0.0
    if request.wait in _LOOKUP_WAITS:
        request.wait = Wait.TURN


def take_answer(core: "Core", request: RequestContext, event: events.LookupAnswered) -> None:
    """Ends a request's lookup, records its hit, and counts it as a hit or a miss."""
    _end_lookup(core, request)
    request.hit_end_tokens = event.hit_end_tokens
    request.hit = event.hit
    request.answered_s = core.now_s
    if event.hit_end_tokens > request.local_tokens:
        core.counters.lookup_hits += 1
    else:
        core.counters.lookup_misses += 1


def expire_lookup(core: "Core", request: RequestContext, _: events.LookupExpired) -> None:
    """Records a miss, because the backend did not answer in time."""
    _drop_lookup(core, request)
    request.hit_end_tokens = request.local_tokens
    request.answered_s = core.now_s
    core.counters.lookups_expired += 1


def restart_lookup(core: "Core", request: RequestContext, _: events.EpochRaised) -> None:
    """Forgets a lookup from before a reset, and moves the request to the new epoch.

    If the request already has blocks for another connector's load, it will store nothing.
    """
    _drop_lookup(core, request)
    if request.wait is Wait.OTHER_LOAD:
        request.skips_stores = True  # It has blocks from before the reset.
    request.hit = None
    request.epoch = core.epoch


def start_load(core: "Core", request: RequestContext, event: events.LoadAdmitted) -> None:
    """Opens a load's transfer, takes the request out of the queue, and emits ``StartLoad``.

    For a load between steps, it reserves the blocks that the request needs to start. If that load
    may overlap with computing, it emits ``PinObjects`` instead.
    """
    found_tokens = request.hit_end_tokens
    if not request.local_tokens <= event.begin_tokens < event.end_tokens <= found_tokens:
        raise UsageError(
            f"{request.identity}: load of tokens {event.begin_tokens} to {event.end_tokens}, but "
            f"{request.local_tokens} to {found_tokens} were found"
        )
    lease = _open_lease(core, request, _LOAD, event)
    lease.synchronous, lease.object_pin = event.synchronous, request.object_pin
    core.loads[lease.job_id] = lease
    admission.grant_blocks(core, request)
    request.load_job_id = lease.job_id
    request.hit = None
    request.planned_tokens = event.end_tokens
    _skip_stores_if_stale(core, request, event.begin_tokens)
    core.counters.loads_started += 1
    core.counters.loads_in_step += lease.object_pin is not None
    if event.missing_blocks is not None and lease.mode is LoadMode.BETWEEN_STEPS:
        admission.reserve(core, request, lease, event.missing_blocks)
    if event.may_overlap and request.is_parked:
        core.emit(commands.PinObjects(request, LoadMode.HEAD_START))
    else:
        core.emit(commands.StartLoad(lease))
    if event.synchronous:
        core.sync_loads += 1
        core.note_filling(request)


def refuse_load(core: "Core", request: RequestContext, event: events.LoadRefused) -> None:
    """Gives up a load that cannot begin, so the request is computed and never looked up again.

    The request is marked as *parked*: vLLM keeps it waiting until it hears of the failure.
    """
    give_up_load(core, request, event)
    request.is_parked = True


def _open_lease(
    core: "Core",
    request: RequestContext,
    kind: LeaseKind,
    event: "events.LoadAdmitted | events.BlocksFilled | events.BoundaryOffered",
) -> TransferLease:
    """Checks an event's tokens and blocks, and returns a new open load or store of them."""
    begin, end = event.begin_tokens, event.end_tokens
    if (end - begin) % core.limits.hash_tokens:
        raise UsageError(
            f"{request.identity}: tokens {begin} to {end} are not a whole number of units of "
            f"{core.limits.hash_tokens}"
        )
    return core.open_lease(request, kind, event, _count_blocks(event.parts, request))


def _start_store(core: "Core", lease: TransferLease) -> None:
    _pin_blocks(core, lease)
    core.counters.stores_started += 1
    core.emit(commands.StartStore(lease))


def _pin_blocks(core: "Core", lease: TransferLease) -> None:
    lease.pins_blocks = True
    core.pinned_blocks += lease.block_count


def _count_blocks(parts: Sequence[LeasePart], owner: RequestContext | TransferLease) -> int:
    count = 0
    for part in parts:
        blocks = len(part.block_ids)
        if not blocks or blocks != len(part.block_hashes):
            raise UsageError(
                f"{owner.identity}: {blocks} blocks and {len(part.block_hashes)} hashes of group "
                f"{part.group_index}"
            )
        count += blocks
    if not count:
        raise UsageError(f"{owner.identity}: no blocks")
    return count


def start_compute(core: "Core", request: RequestContext, event: events.ComputeAdmitted) -> None:
    """Records that the engine computes a request, and sets the token range that it may store.

    It drops an open lookup.
    """
    _drop_lookup(core, request)
    request.hit = None
    # If this generation begins inside a block, it completes the block and stores it.
    known_tokens = event.computed_tokens - event.unstored_tokens
    known_tokens -= known_tokens % core.limits.hash_tokens
    request.planned_tokens = max(request.planned_tokens, known_tokens)
    request.store_end_tokens = max(request.store_end_tokens, event.store_end_tokens)
    if event.reusable_tokens is not None:
        request.store_end_tokens = min(request.store_end_tokens, event.reusable_tokens)
    if request.state is not _RUNNING:
        # In state RUNNING, these tokens come from the request's own load.
        _skip_stores_if_stale(core, request, event.computed_tokens)
        _note_started(core, request)
    core.note_filling(request)


def reject_kv(core: "Core", request: RequestContext, event: events.KvRejected) -> None:
    """Rewinds a request's stores to where it recomputes, or stops them if it keeps bad KV."""
    if event.resume_tokens is None:
        request.skips_stores = True
        core.counters.declined_barred += 1
    else:
        request.planned_tokens = min(request.planned_tokens, event.resume_tokens)
    if request.state is _RUNNING or request.skips_stores:
        core.note_filling(request)


def _note_started(core: "Core", request: RequestContext) -> None:
    core.emit(NotePhase(request, _STARTED if request.epoch == core.epoch else Phase.OUTDATED))


def note_drained(core: "Core", request: RequestContext, _: events.LeasesDrained) -> None:
    """Tells retention that an ended request's stores have ended, unless a reset has hidden them."""
    if request.epoch == core.epoch:
        core.emit(NotePhase(request, _DRAINED))


def _skip_stores_if_stale(core: "Core", request: RequestContext, local_tokens: int) -> None:
    if local_tokens and core.local_cache_is_stale and not request.skips_stores:
        # These tokens may be from before a reset that could not empty the engine's own cache.
        request.skips_stores = True
        core.counters.declined_barred += 1


def start_store(core: "Core", request: RequestContext, event: events.BlocksFilled) -> None:
    """Stores the blocks that this step fills, if any, and advances ``planned_tokens``."""
    _check_span(request, event)
    if event.parts:
        _start_store(core, _open_lease(core, request, _STORE, event))
    request.planned_tokens = event.end_tokens
    core.note_filling(request)


def _check_span(
    request: RequestContext,
    event: "events.BlocksFilled | events.BlocksDeferred | events.StorePostponed",
) -> None:
    """Raises ``UsageError`` unless a token range follows the last store and may be stored."""
    begin, end = event.begin_tokens, event.end_tokens
    if not begin == request.planned_tokens < end <= request.store_end_tokens:
        raise UsageError(
            f"{request.identity}: tokens {begin} to {end} cannot be stored after "
            f"{request.planned_tokens}, up to {request.store_end_tokens}"
        )


def defer_store(core: "Core", request: RequestContext, event: events.BlocksDeferred) -> None:
    """Advances ``planned_tokens`` without a store, which waits until vLLM reuses the blocks."""
    _check_span(request, event)
    request.planned_tokens = event.end_tokens
    core.counters.tokens_deferred += event.end_tokens - event.begin_tokens
    core.note_filling(request)


def store_boundary(core: "Core", request: RequestContext, event: events.BoundaryOffered) -> None:
    """Pins and stores the blocks, such as a recurrent state, from which a request can resume."""
    _start_store(core, _open_lease(core, request, _STORE, event))


def postpone_store(core: "Core", request: RequestContext, event: events.StorePostponed) -> None:
    """Queues a throttled store in ``core.postponed``, without pinning its blocks."""
    count = _count_blocks(event.parts, request)
    if event.begin_tokens != event.end_tokens:
        _check_span(request, event)
        request.planned_tokens = event.end_tokens
        core.note_filling(request)
    request.postponed_stores += 1
    core.postponed.append(
        PostponedStore(request, event.begin_tokens, event.end_tokens, event.parts, count)
    )


def resume_store(core: "Core", lease: TransferLease, event: events.StoreResumed) -> None:
    """Pins and stores blocks of the oldest store that waits for room, on behalf of its request."""
    lease.block_count = _count_blocks(event.parts, lease)
    store = core.postponed[0]
    lease.request, lease.generation = store.request, store.request.generation
    store.request.open_leases += 1
    store.blocks_left -= lease.block_count
    # The tokens count as stored with the last of their blocks.
    lease.begin_tokens = store.begin_tokens
    lease.end_tokens = store.begin_tokens if store.blocks_left else store.end_tokens
    _start_store(core, lease)


def finish_load(core: "Core", request: RequestContext, event: events.LoadSettled) -> None:
    """Closes a request's successful load, and lets the request run."""
    request.open_leases -= 1
    run_ahead(core, request, event)


def run_ahead(core: "Core", request: RequestContext, _: Any) -> None:
    """Ends a request's wait for its load, whose last bytes may still arrive. It may now store."""
    request.load_job_id = None
    core.note_filling(request)
    request.wait = Wait.ROOM if request.is_parked else None
    _note_started(core, request)


def fail_load(core: "Core", request: RequestContext, event: events.LoadFailed) -> None:
    """Closes a failed load. The request waits to be computed, and is never looked up again."""
    request.open_leases -= 1
    give_up_load(core, request, event)


def give_up_load(_core: "Core", request: RequestContext, _: Any) -> None:
    """Ends the wait for a load. The request waits to be computed, and is never looked up again."""
    request.load_job_id = None
    request.skips_lookups = True
    request.planned_tokens = 0
    request.hit = None
    request.wait = Wait.TURN


def fail_sync_load(_core: "Core", request: RequestContext, _: events.SyncLoadFailed) -> None:
    """Closes a request's failed synchronous load. The request is never looked up again."""
    request.skips_lookups = True
    request.load_job_id = None
    request.open_leases -= 1


def preempt(core: "Core", request: RequestContext, event: Any) -> None:
    """Ends a preempted request's run. Open transfers continue."""
    request.load_job_id = None
    request.wait = Wait.TURN
    tokens = event.tokens if isinstance(event, events.Preempted) else 0
    core.emit(NotePhase(request, Phase.WAITING, tokens or request.planned_tokens))
    core.filling.pop(request.request_id, None)
    core.counters.preemptions += 1


def close_lease(_core: "Core", request: RequestContext, _: events.LeaseClosed) -> None:
    """Lowers a request's count of open transfers, after one that it did not wait for."""
    request.open_leases -= 1


def finish_request(core: "Core", request: RequestContext, event: events.RequestFinished) -> None:
    """Drops an ended request with its lookup and reservation. Open transfers continue.

    If ``event.source`` is set, they use it instead of the engine's request object.
    """
    if event.source is not None:
        for lease in core.leases.values():
            if lease.refill_source is request.source:
                lease.refill_source = event.source
        request.source, request.adapter = event.source, None
    _drop_request(core, request)


def _drop_request(core: "Core", request: RequestContext) -> None:
    _drop_lookup(core, request)
    if request.load is not None:
        request.load.is_orphan = True
    admission.leave_queue(core, request)
    core.emit(NotePhase(request, _ENDED if request.is_admitted else Phase.ABORTED))
    core.filling.pop(request.request_id, None)
    del core.requests[request.request_id]


def forget_request(core: "Core", request: RequestContext, _: events.Forgotten) -> None:
    """Drops a request whose end the engine never reported."""
    _drop_request(core, request)
    core.counters.requests_forgotten += 1


def store_free_blocks(core: "Core", lease: TransferLease, event: events.ReuseNeared) -> None:
    """Pins free blocks that the engine is about to reuse, and stores their KV."""
    lease.block_count = _count_blocks(event.parts, lease)
    core.counters.lazy_stores_started += 1
    _start_store(core, lease)


def refill(core: "Core", lease: TransferLease, event: events.LossFound) -> None:
    """Pins blocks that the pool has lost, and stores their KV again."""
    lease.block_count = _count_blocks(event.parts, lease)
    lease.is_refill, lease.refill_source = True, event.source
    _start_store(core, lease)


def stall_lease(core: "Core", lease: TransferLease, _: events.LeaseExpired) -> None:
    """Counts a late transfer, and asks the workers to cancel it. It ends with their results."""
    core.counters.leases_stalled += 1
    core.emit(commands.CancelTransfer(lease))


def pin_stalled(core: "Core", lease: TransferLease, event: events.RankStalled) -> None:
    """Marks a load as failed, and pins its blocks, because a stalled rank may still write them."""
    lease.failed = True
    lease.attempted = True
    core.counters.loads_stalled += not lease.ranks_stalled
    lease.ranks_stalled |= 1 << event.rank
    _pin_load(core, lease)


def pin_arriving(core: "Core", lease: TransferLease, event: events.RankArriving) -> None:
    """Records that a rank has reported a load early, and pins the blocks that it still writes."""
    core.counters.loads_arriving += not lease.ranks_arriving
    lease.ranks_arriving |= 1 << event.rank
    _pin_load(core, lease)


def pin_promised(core: "Core", lease: TransferLease, _: events.LoadPromised) -> None:
    """Counts a load as reported early by all ranks, and pins the blocks that they still write.

    Its request already runs. Raises ``UsageError`` for a store or a synchronous load.
    """
    if lease.kind is not _LOAD or lease.synchronous:
        raise UsageError(f"{lease.identity} cannot be promised")
    core.counters.loads_arriving += 1
    lease.ranks_arriving = lease.ranks_left
    _pin_load(core, lease)


def _pin_load(core: "Core", lease: TransferLease) -> None:
    """Pins the blocks of a load, unless they are pinned already."""
    if not lease.pins_blocks:
        _pin_blocks(core, lease)
        core.emit(commands.PinBlocks(lease))


def abandon_lease(core: "Core", lease: TransferLease, _: events.LeaseExpired) -> None:
    """Marks a late transfer that the workers never received as failed, and counts it as stalled."""
    lease.failed = True
    core.counters.leases_stalled += 1


def withdraw_store(core: "Core", lease: TransferLease, event: events.StoreWithdrawn) -> None:
    """Fails a store before the workers hear of it, and may queue it again.

    With ``event.is_postponed``, a request's store is queued again, first among those that wait for
    room, unless that queue is full.
    """
    if lease.kind is not _STORE:
        raise UsageError(f"{lease.identity} cannot be withdrawn, because the engine waits for it")
    lease.failed, request = True, lease.request
    core.counters.stores_failed += not event.is_postponed
    core.counters.declined_pin_limit += event.is_postponed
    if event.is_postponed and request is not None and len(core.postponed) < POSTPONED_MAX:
        request.postponed_stores += 1
        begin, end = lease.begin_tokens, lease.end_tokens
        store = PostponedStore(request, begin, end, lease.parts, lease.block_count)
        core.postponed.appendleft(store)  # The newest is withdrawn first.


def extend_lease(core: "Core", lease: TransferLease, event: events.LeaseExtended) -> None:
    """Moves the deadline, because the transfer could not copy or report for a part of its time."""
    core.deadlines.set(lease, event.deadline_s)


def settle_lease(core: "Core", lease: TransferLease, _: events.AllRanksSucceeded) -> None:
    """Updates the metrics after a transfer has succeeded."""
    tokens = lease.end_tokens - lease.begin_tokens
    if lease.kind is _LOAD:
        core.counters.loads_settled += 1
        core.counters.tokens_restored += tokens
    else:
        core.counters.stores_settled += 1
        core.counters.tokens_stored += tokens
        if lease.is_deferred:
            core.counters.lazy_blocks_stored += lease.block_count


def fail_lease(core: "Core", lease: TransferLease, _: events.SomeRankFailed) -> None:
    """Counts a transfer that failed."""
    if lease.kind is _LOAD:
        core.counters.loads_failed += 1
        core.counters.loads_not_attempted += not lease.attempted
    else:
        core.counters.stores_failed += 1


def release_lease(core: "Core", lease: TransferLease, _: events.LeaseReleased) -> None:
    """Unpins an ended transfer's blocks. A failed load may stop all stores.

    Other requests may already share the blocks of a failed load if the load was synchronous, or if
    vLLM was told that the load had succeeded. These blocks have wrong KV. To keep wrong KV out of
    the pool, all current requests stop storing.
    """
    if core.store_waits and lease.is_deferred:
        core.store_waits = 0
    core.loads.pop(lease.job_id, None)
    if lease.pins_blocks:
        core.pinned_blocks -= lease.block_count
        core.emit(commands.ReleasePins(lease))
    core.emit(NoteTransfer(lease))
    if lease.synchronous:
        core.sync_loads -= 1
    if lease.failed_after_success or (lease.synchronous and lease.failed):
        core.stop_all_stores()
