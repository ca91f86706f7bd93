# SPDX-License-Identifier: Apache-2.0
"""The core takes events, changes the states of requests and leases, and returns commands.

It never blocks. It reads no clock, because the caller passes the current time. An engine has one
``Core``, and only one thread uses it.
"""

import enum
import itertools
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeAlias

from umbp.errors import IllegalTransition, UsageError
from umbp.fsm import commands, events
from umbp.fsm.compile import build_machine, compile_dispatch, compile_steps
from umbp.fsm.counters import CoreCounters
from umbp.fsm.deadlines import DeadlineQueue
from umbp.fsm.lease import LeaseKind, LeaseState, PostponedStore, TransferLease
from umbp.fsm.limits import CoreLimits
from umbp.fsm.quarantine import Quarantine
from umbp.fsm.queue_pass import QueuePass
from umbp.fsm.request import RequestContext, RequestState
from umbp.fsm.savings import Savings
from umbp.fsm.steps import Steps
from umbp.fsm.store_queue import StoreQueue
from umbp.fsm.store_rules import StoreRules
from umbp.fsm.table import (
    LEASE_DEADLINES,
    LEASE_TABLE,
    REQUEST_DEADLINES,
    REQUEST_TABLE,
    Deadline,
)

REQUEST_MACHINE: Final = build_machine(RequestState, REQUEST_TABLE)
LEASE_MACHINE: Final = build_machine(LeaseState, LEASE_TABLE)
_DISPATCH: Final = {
    **compile_dispatch(REQUEST_MACHINE, RequestState),
    **compile_dispatch(LEASE_MACHINE, LeaseState),
}

# Before Python 3.12, access to the members of an enum is slow.
_ASKING: Final = RequestState.ASKING
_ANSWERED: Final = RequestState.ANSWERED
_LOADING: Final = RequestState.LOADING
_STORING: Final = RequestState.STORING
_SUBMITTED: Final = LeaseState.SUBMITTED
_FAILED: Final = LeaseState.FAILED

# Events without fields, made once.
_LOAD_SETTLED: Final = events.LoadSettled()
_LOAD_FAILED: Final = events.LoadFailed()
_LOAD_STALLED: Final = events.LoadStalled()
_LOAD_ARRIVED: Final = events.LoadArrived()
_SYNC_LOAD_FAILED: Final = events.SyncLoadFailed()
_LEASE_CLOSED: Final = events.LeaseClosed()
_LEASES_DRAINED: Final = events.LeasesDrained()
_RANK_ANSWERED: Final = events.RankAnswered()
_ALL_RANKS_SUCCEEDED: Final = events.AllRanksSucceeded()
_SOME_RANK_FAILED: Final = events.SomeRankFailed()
_LEASE_RELEASED: Final = events.LeaseReleased()
_DEADLINES: Final[dict[Any, Deadline]] = {**REQUEST_DEADLINES, **LEASE_DEADLINES}
_EXPIRED: Final = {state: deadline.event() for state, deadline in _DEADLINES.items()}

Commands: TypeAlias = list[commands.Command]


class _RequestEvent(Protocol):
    @property
    def request_id(self) -> str: ...


class _LeaseEvent(Protocol):
    @property
    def job_id(self) -> int: ...


class NoHitYet(enum.Enum):
    """Why ``Core.hit_tokens`` cannot return a number yet."""

    ASK = "ask"
    """No answer is known. Give ``Core.step`` a ``LookupAsked`` or ``LookupSkipped``."""
    WAIT = "wait"
    """The backend has not answered yet."""


class Core(StoreRules):
    """The state machines of one engine's requests and transfers: events in, commands out.

    Attributes:
        epoch: Part of every key. Each reset changes it.
        requests: Contexts of requests that have not ended, by id.
        leases: Open transfers by job id.
        loads: The loads among them.
        parked_loads: The loads, open or not, whose requests have not started yet.
        reserved_blocks: The free blocks that these requests need to start.
        other_loads: The same for each request that is parked for another connector's load.
        aside: The requests that have given way to later ones, and still wait for their turn.
        savings: The time that hits have saved, and for which they may still pass these.
        asked_blocks: Blocks that the open lookups ask about.
        store_waits: Steps that have waited for deferred stores since the last one ended.
        postponed: Stores that wait for room below the limits, the oldest first.
        filling: Contexts that may still have blocks to store, by request id.
        pinned_blocks: Number of blocks that open leases pin. A block counts once for each lease.
        stores_keep_up: Stores beyond the limit on pins may wait with their pins (``StoreQueue``).
        local_cache_is_stale: The engine's own cache may hold KV from before the last reset.
        steps: The steps under way, and the transfers that wait for them.
        store_queue: Which of the waiting stores may run.
        queue: The engine's pass through its waiting requests in the present step.
        emit: Adds a command to the list that the current call returns.
    """

    def __init__(self, limits: CoreLimits, epoch: int = 0) -> None:
        self.limits = limits
        self.epoch = epoch
        self.requests: dict[str, RequestContext] = {}
        self.leases: dict[int, TransferLease] = {}
        self.loads: dict[int, TransferLease] = {}
        self.parked_loads: dict[int, TransferLease] = {}
        self.reserved_blocks = 0
        self.other_loads: dict[RequestContext, int] = {}
        self.aside: set[RequestContext] = set()
        self.savings = Savings()
        self.asked_blocks: int = 0
        self.store_waits: int = 0
        self.postponed: deque[PostponedStore] = deque()
        self.filling: dict[str, RequestContext] = {}
        self.counters = CoreCounters()
        self.quarantine = Quarantine(limits.quarantine_s)
        self.deadlines: DeadlineQueue[RequestContext | TransferLease] = DeadlineQueue()
        self.pinned_blocks = 0
        self.stores_keep_up = True
        self.sync_loads = 0
        self.local_cache_is_stale = False
        self.now_s = 0.0
        self._all_ranks = (1 << limits.rank_count) - 1
        self._table = compile_steps(_DISPATCH, _DEADLINES, limits)
        # A lease begins in this state, so no row sets its first deadline.
        self._submitted_s: float = getattr(limits, LEASE_DEADLINES[_SUBMITTED].limit)
        # These two are called most often, so they are methods of C objects.
        self._out: Commands = []
        self.emit: Callable[[commands.Command], None] = self._out.append
        self.next_id: Callable[[], int] = itertools.count(1).__next__
        self.steps: Steps[Any] = Steps()
        self.store_queue = StoreQueue(self)
        self.queue = QueuePass(self)
        self._handlers: dict[type[Any], Callable[[Any], None]] = {
            events.RequestArrived: self._on_lookup_asked,
            events.AdmissionAsked: self._on_request_event,
            events.PrefixMissed: self._on_request_event,
            events.ObjectsPinned: self._on_request_event,
            events.BlocksGranted: self._on_request_event,
            events.OtherLoadAdmitted: self._on_request_event,
            events.StorePostponed: self._on_request_event,
            events.StoreResumed: self._on_store_resumed,
            events.LookupAsked: self._on_lookup_asked,
            events.LookupSkipped: self._on_lookup_asked,
            events.LookupAnswered: self._on_lookup_answered,
            events.LoadAdmitted: self._on_request_event,
            events.ComputeAdmitted: self._on_request_event,
            events.LoadRefused: self._on_request_event,
            events.KvRejected: self._on_request_event,
            events.BlocksFilled: self._on_request_event,
            events.BlocksDeferred: self._on_request_event,
            events.BoundaryOffered: self._on_request_event,
            events.Preempted: self._on_request_event,
            events.RequestFinished: self._on_request_event,
            events.ReuseNeared: self._on_cached_blocks,
            events.LossFound: self._on_cached_blocks,
            events.LeaseSent: self._on_lease_sent,
            events.StoreWithdrawn: self._on_store_withdrawn,
            events.LoadPromised: self._on_load_promised,
            events.LeaseExtended: self._on_lease_sent,
            events.RankSucceeded: self._on_rank_result,
            events.RankFailed: self._on_rank_result,
            events.RankStalled: self._on_rank_reported,
            events.RankArriving: self._on_rank_reported,
            events.EpochRaised: self._on_epoch_raised,
        }

    # ------------------------------------------------------------ the two ways in

    def step(self, event: events.Event, now_s: float) -> Commands:
        """Takes one event, and returns commands in order. ``now_s`` is from a monotonic clock.

        Raises ``IllegalTransition`` if the state of the request or transfer forbids the event, and
        ``UsageError`` if the event has wrong values. After an error, nothing has changed.
        """
        self.now_s = now_s
        try:
            handler = self._handlers[type(event)]
        except KeyError:
            raise UsageError(f"{type(event).__name__} is not an event from outside") from None
        handler(event)
        if not self._out:
            return []
        out = self._out.copy()
        self._out.clear()
        return out

    def tick(self, now_s: float) -> Commands:
        """Handles every deadline that has passed, and returns commands."""
        self.now_s = now_s
        while (subject := self.deadlines.due(now_s)) is not None:
            if isinstance(subject, TransferLease):
                self._fire(subject, _EXPIRED[subject.state])
                if subject.state is _FAILED:
                    self._close(subject)
            elif subject.is_new or (
                (subject.is_parked or subject in self.aside)
                and isinstance(_EXPIRED[subject.state], events.Forgotten)
            ):
                self.deadlines.set(subject, now_s + self.limits.idle_timeout_s)
            else:
                self._fire(subject, _EXPIRED[subject.state])
                self._drain(subject)
        out = self._out.copy()
        self._out.clear()
        return out

    # ------------------------------------------------------------ queries, which change nothing

    def hit_tokens(self, request_id: str, local_tokens: int, now_s: float) -> "int | NoHitYet":
        """Returns how many tokens can be loaded beyond ``local_tokens``, or why that is unknown."""
        request = self.requests.get(request_id)
        if request is None or local_tokens < request.local_tokens:
            return NoHitYet.ASK
        if request.state is _ASKING:
            return NoHitYet.WAIT
        if (
            request.state is not _ANSWERED
            or now_s - request.answered_s > self.limits.answer_lifetime_s
        ):
            return NoHitYet.ASK
        tokens = request.hit_end_tokens - local_tokens
        return tokens if tokens > 0 else 0  # Faster than ``max``.

    def late_leases(self, now_s: float) -> list[TransferLease]:
        """Returns the transfers whose deadline has passed."""
        return [lease for lease in self.leases.values() if lease.deadline_s <= now_s]

    def may_lookup(self, request_id: str) -> bool:
        """Returns whether a request may be looked up. After a failed load, it may not."""
        request = self.requests.get(request_id)
        return request is None or not request.skips_lookups

    # ------------------------------------------------------------ for the effects

    def open_lease(
        self,
        request: RequestContext,
        kind: LeaseKind,
        event: "events.LoadAdmitted | events.BlocksFilled | events.BoundaryOffered",
        block_count: int,
    ) -> TransferLease:
        """Registers and returns the record of a request's new load or store, with a deadline."""
        lease = TransferLease(
            self.next_id(),
            request,
            request.generation,
            kind,
            request.epoch,
            event.parts,
            block_count,
            event.begin_tokens,
            event.end_tokens,
            self._all_ranks,
        )
        self.leases[lease.job_id] = lease
        request.open_leases += 1
        self.deadlines.set(lease, self.now_s + self._submitted_s)
        return lease

    def note_filling(self, request: RequestContext) -> None:
        """Adds a request to ``filling`` if it may still have blocks to store, else removes it."""
        if (
            not request.skips_stores
            and request.epoch == self.epoch
            and request.planned_tokens + self.limits.hash_tokens <= request.store_end_tokens
        ):
            self.filling[request.request_id] = request
        else:
            self.filling.pop(request.request_id, None)

    def stop_all_stores(self) -> None:
        """Makes all current requests stop storing, and drops the stores that wait for room."""
        self.counters.declined_barred += len(self.filling)
        for request in self.requests.values():
            request.skips_stores = True
        self.filling.clear()
        while self.postponed:
            self._end_postponed()

    # ------------------------------------------------------------ classification

    def _fire(self, subject: "RequestContext | TransferLease", event: Any) -> None:
        try:
            dest, effect, period_s = self._table[subject.state][type(event)]
        except KeyError:
            raise IllegalTransition(
                subject.identity, subject.state.name, type(event).__name__
            ) from None
        if effect is not None:
            effect(self, subject, event)
        subject.state = dest
        if period_s is not None:
            deadline_s = self.now_s + period_s
            if deadline_s < subject.wake_s:
                self.deadlines.set(subject, deadline_s)
            else:
                # Deadlines nearly always move later. The queue then needs no call.
                subject.deadline_s = deadline_s

    def _on_lookup_asked(self, event: "events.RequestArrived | events.LookupAsked") -> None:
        request = self.requests.get(event.request_id)
        if request is None:
            # Keep the context only if the event is legal.
            request = RequestContext(event.request_id, event.source, self.next_id(), self.epoch)
            self._fire(request, event)
            self.requests[event.request_id] = request
        else:
            self._fire(request, event)
        if request.lookup_extra_s:
            self.deadlines.set(request, request.deadline_s + request.lookup_extra_s)

    def _on_lookup_answered(self, event: events.LookupAnswered) -> None:
        request = self.requests.get(event.request_id)
        if request is None or request.question_id != event.question_id:
            self.counters.answers_unknown += 1
            return
        self._fire(request, event)

    def _on_request_event(self, event: _RequestEvent) -> None:
        request = self.requests.get(event.request_id)
        if request is None:
            raise IllegalTransition(f"request {event.request_id}", "UNKNOWN", type(event).__name__)
        self._fire(request, event)
        self._drain(request)

    def _on_cached_blocks(
        self, event: "events.ReuseNeared | events.LossFound | events.StoreResumed"
    ) -> None:
        # Keep the lease only if the event is legal.
        lease = TransferLease(
            self.next_id(),
            None,
            None,
            LeaseKind.STORE,
            self.epoch,
            event.parts,
            0,
            0,
            0,
            self._all_ranks,
        )
        self._fire(lease, event)
        self.leases[lease.job_id] = lease

    def _on_store_resumed(self, event: events.StoreResumed) -> None:
        if not self.postponed:
            raise UsageError("no store is postponed")
        if event.parts:
            self._on_cached_blocks(event)
        self.postponed[0].parts = event.rest
        if not event.rest:
            self._end_postponed()

    def _end_postponed(self) -> None:
        request = self.postponed.popleft().request
        request.postponed_stores -= 1
        self._drain(request)

    def _on_lease_sent(self, event: _LeaseEvent) -> None:
        lease = self.leases.get(event.job_id)
        if lease is None:
            raise UsageError(f"transfer {event.job_id} is not open")
        self._fire(lease, event)

    def _on_store_withdrawn(self, event: events.StoreWithdrawn) -> None:
        self._on_lease_sent(event)
        self._close(self.leases[event.job_id])

    def _on_load_promised(self, event: events.LoadPromised) -> None:
        self._on_lease_sent(event)
        self._end_wait(self.leases[event.job_id])

    def _on_rank_result(self, event: "events.RankSucceeded | events.RankFailed") -> None:
        lease = self.leases.get(event.job_id)
        bit = 1 << event.rank
        if lease is None or not lease.ranks_left & bit:
            self.counters.answers_unknown += 1
            return
        if lease.state is _SUBMITTED:
            raise IllegalTransition(lease.identity, lease.state.name, type(event).__name__)
        lease.ranks_left &= ~bit
        if isinstance(event, events.RankFailed):
            self._note_failure(lease, event)
        if lease.ranks_left:
            self._fire(lease, _RANK_ANSWERED)
            self._end_wait(lease)
        else:
            self._fire(lease, _SOME_RANK_FAILED if lease.failed else _ALL_RANKS_SUCCEEDED)
            self._close(lease)

    def _on_rank_reported(self, event: "events.RankStalled | events.RankArriving") -> None:
        lease = self.leases.get(event.job_id)
        if lease is None or not lease.ranks_silent >> event.rank & 1:
            self.counters.answers_unknown += 1
            return
        if lease.kind is not LeaseKind.LOAD or lease.synchronous:
            raise UsageError(f"{lease.identity} cannot be left to a rank that has not ended it")
        self._fire(lease, event)
        self._end_wait(lease)

    def _end_wait(self, lease: TransferLease) -> None:
        """Ends a request's wait for its load if every rank has reported on that load."""
        if lease.ranks_silent:
            return
        request = lease.request
        if (
            request is not None
            and request.state is _LOADING
            and request.load_job_id == lease.job_id
        ):
            self._fire(request, _LOAD_STALLED if lease.failed else _LOAD_ARRIVED)

    def _note_failure(self, lease: TransferLease, event: events.RankFailed) -> None:
        lease.failed = True
        lease.attempted = lease.attempted or event.attempted
        if lease.ranks_arriving >> event.rank & 1:
            lease.failed_after_success = True
        if event.attempted and lease.kind is LeaseKind.LOAD and lease.epoch == self.epoch:
            self.quarantine.add(event.failed_hashes, self.now_s)

    def _close(self, lease: TransferLease) -> None:
        """Releases an ended transfer, and tells its request, which may then run or finish."""
        del self.leases[lease.job_id]
        self._fire(lease, _LEASE_RELEASED)
        self.deadlines.set(lease, math.inf)
        request = lease.request
        if request is None:
            return
        if request.state is not _LOADING or request.load_job_id != lease.job_id:
            self._fire(request, _LEASE_CLOSED)
            self._drain(request)
        elif not lease.failed:
            self._fire(request, _LOAD_SETTLED)
        elif lease.synchronous:
            self._fire(request, _SYNC_LOAD_FAILED)
        else:
            self._fire(request, _LOAD_FAILED)

    def _drain(self, request: RequestContext) -> None:
        if request.state is _STORING and not request.open_leases and not request.postponed_stores:
            self._fire(request, _LEASES_DRAINED)
            self.deadlines.set(request, math.inf)

    def _on_epoch_raised(self, event: events.EpochRaised) -> None:
        if event.epoch == self.epoch:
            raise UsageError(f"a reset leads to another epoch, and {event.epoch} is the present")
        self.epoch = self.epoch + 1 if event.epoch is None else event.epoch
        self.local_cache_is_stale = event.local_cache_kept
        self.counters.epochs_raised += 1
        self.counters.declined_stale_epoch += len(self.filling)
        self.filling.clear()
        self.quarantine.clear()
        self.emit(commands.NoteReset())
        while self.postponed:
            self._end_postponed()
        for request in self.requests.values():
            self._fire(request, event)
