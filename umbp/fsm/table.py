# SPDX-License-Identifier: Apache-2.0
"""The lifecycle of requests and leases, as tables. Every transition is a row here.

**Two state machines**

Each **request** has a state machine. So does each **lease**, the record of one load or store.
A request waits for at most one load, and may have any number of stores.

* Preemption ends a *generation*, which is one run of a request. Stores of the old generation
  continue, because preemption cannot take back blocks that a transfer reads.
* If a request waits for a lease, the end of the lease changes the state of the request. The end of
  any other lease only lowers ``open_leases`` (``LeaseClosed``).
* A lease ends with the last rank's result (``AllRanksSucceeded`` or ``SomeRankFailed``). Until
  then, the blocks of a store stay pinned, even if vLLM preempts or aborts the request.
* A store stays ``SUBMITTED`` until the engine has received the steps that computed its blocks.
  ``steps`` has this rule, and gives a transfer back the time that slow steps have taken.
* At the deadline of a transfer, the core asks the workers to cancel it, and waits for their
  results. If the workers have not received the transfer yet, the lease ends at once.
* A rank may stall: it reports that it cannot finish a load in time. When no other rank is still
  loading, vLLM computes the KV itself (``LoadStalled``). The lease stays open.
* A rank may report a load early, when its copies are queued on the GPU. When no other rank is still
  loading, the request runs (``LoadArrived``), and the GPU waits for the last bytes. The lease stays
  open.
* A load whose objects every rank has pinned may count as reported from the start
  (``LoadPromised``). Its request runs in the step that starts the load.
* A request that has ended is ``FINISHED`` once no lease of any of its generations is open, and none
  of its stores is postponed.
* A deferred store (``BlocksDeferred``) begins when the engine is about to reuse the blocks
  (``ReuseNeared``). Its lease belongs to no request.
* The core tells ``umbp.retention`` of each request's ``Phase``, and knows nothing of eviction. If
  the pool has lost blocks (``LossFound``), a lease without a request stores them again.

**No conditions**

No row has a condition. Instead, there are several events, and ``Core`` chooses the right one. For
example, the last rank's result is ``AllRanksSucceeded`` or ``SomeRankFailed``. Earlier results are
``RankAnswered``. To predict a transition, also read the handlers in ``Core``. An event without a
row raises ``IllegalTransition`` and changes nothing.

**State outside the tables**

A few fields are state, too, such as why a request waits and which ranks have reported.
``RequestContext`` and ``TransferLease`` list them under this heading, each with its reason.

**Deadlines**

Each state has a deadline, except final states and states that the core leaves at once. When the
deadline has passed, the core creates an event. For example, a lookup without an answer becomes a
miss, and the core asks the workers to cancel a late transfer. Every row restarts the deadline,
except rows with ``STAY``. The core forgets no parked request, because its reserve must last, and
none that is set aside or not yet reached, because a batch may queue for hours.

**Invariants**

* Each open store pins its blocks once. A load pins its blocks when a rank stalls or reports the
  load early. Before that, vLLM keeps them for the request. Nothing else pins a block.
* A lease is released exactly once. ``open_leases`` counts the leases that are not released yet.
* No generation stores a block twice, unless the engine has rejected its KV (``KvRejected``).
* No store begins while a synchronous load is open. A generation that began before a reset begins no
  store after it. No deferred store begins while the engine's own cache may hold KV from before a
  reset.
"""

from collections.abc import Sequence
from typing import Any, Final

import attrs

from umbp.fsm import admission, effects, events
from umbp.fsm.lease import LeaseState
from umbp.fsm.request import NOT_ADMITTED, RequestState

STAY: Final = "="
"""Destination of a row that changes neither the state nor its deadline."""


@attrs.frozen
class Deadline:
    """Says which event fires if a state times out, and which limit in ``CoreLimits`` applies."""

    limit: str
    event: type[Any]


@attrs.frozen
class Row:
    """One transition. ``event`` changes the state from any of ``sources`` to ``dest``."""

    event: type[Any]
    sources: Sequence[Any]
    dest: Any
    effect: Any = None


_P = RequestState
_ALIVE: Final = (*NOT_ADMITTED, _P.LOADING, _P.RUNNING, _P.PREEMPTED)

REQUEST_TABLE: Final = (
    # Waiting. These rows change ``RequestContext.wait``, whose table is in ``waits``.
    Row(events.RequestArrived, (_P.QUEUED,), STAY, admission.enqueue),
    Row(events.AdmissionAsked, (*NOT_ADMITTED, _P.PREEMPTED), STAY, admission.decide),
    Row(events.PrefixMissed, (_P.ANSWERED,), STAY, admission.note_miss),
    Row(events.ObjectsPinned, (_P.ANSWERED,), STAY, admission.promise_load),
    Row(events.ObjectsPinned, (_P.LOADING,), STAY, admission.start_ahead),
    Row(events.BlocksGranted, (*NOT_ADMITTED, _P.RUNNING), STAY, admission.grant_blocks),
    Row(events.OtherLoadAdmitted, (_P.ANSWERED,), STAY, admission.park),
    # Looking up. The engine may ask again, because its own hit changes while the request waits. If
    # it asks about an admitted request, it has preempted that request.
    Row(events.LookupAsked, _ALIVE, _P.ASKING, effects.ask_lookup),
    Row(events.LookupSkipped, _ALIVE, _P.ANSWERED, effects.skip_lookup),
    Row(events.LookupAnswered, (_P.ASKING,), _P.ANSWERED, effects.take_answer),
    Row(events.LookupExpired, (_P.ASKING,), _P.ANSWERED, effects.expire_lookup),
    # Admitted by the engine, with or without a load.
    Row(events.LoadAdmitted, (_P.ANSWERED,), _P.LOADING, effects.start_load),
    Row(events.ComputeAdmitted, (*NOT_ADMITTED, _P.RUNNING), _P.RUNNING, effects.start_compute),
    Row(events.LoadRefused, (_P.ANSWERED,), _P.QUEUED, effects.refuse_load),
    # Loading.
    Row(events.LoadSettled, (_P.LOADING,), _P.RUNNING, effects.finish_load),
    Row(events.LoadFailed, (_P.LOADING,), _P.QUEUED, effects.fail_load),
    Row(events.LoadStalled, (_P.LOADING,), _P.QUEUED, effects.give_up_load),
    Row(events.LoadArrived, (_P.LOADING,), _P.RUNNING, effects.run_ahead),
    Row(events.SyncLoadFailed, (_P.LOADING,), _P.RUNNING, effects.fail_sync_load),
    # The lease has its own deadline, which cancels the transfer.
    Row(events.LoadExpired, (_P.LOADING,), _P.LOADING),
    # Running. A request with a synchronous load runs while it loads, so it may be preempted.
    Row(events.BlocksFilled, (_P.RUNNING,), _P.RUNNING, effects.start_store),
    Row(events.BlocksDeferred, (_P.RUNNING,), _P.RUNNING, effects.defer_store),
    Row(events.BoundaryOffered, (_P.RUNNING,), _P.RUNNING, effects.store_boundary),
    Row(events.StorePostponed, (_P.RUNNING,), _P.RUNNING, effects.postpone_store),
    Row(events.StorePostponed, (_P.LOADING,), STAY, effects.postpone_store),
    Row(events.KvRejected, (_P.LOADING, _P.RUNNING), STAY, effects.reject_kv),
    Row(events.Preempted, (_P.LOADING, _P.RUNNING), _P.PREEMPTED, effects.preempt),
    # The end.
    Row(events.RequestFinished, _ALIVE, _P.STORING, effects.finish_request),
    Row(events.Forgotten, (_P.QUEUED, _P.ANSWERED, _P.RUNNING, _P.PREEMPTED), _P.STORING,
        effects.forget_request),
    Row(events.StoreExpired, (_P.STORING,), _P.STORING),
    Row(events.LeasesDrained, (_P.STORING,), _P.FINISHED, effects.note_drained),
    # In any state.
    Row(events.LeaseClosed, (*_ALIVE, _P.STORING), STAY, effects.close_lease),
    Row(events.EpochRaised, NOT_ADMITTED, _P.QUEUED, effects.restart_lookup),
    Row(events.EpochRaised, (_P.LOADING, _P.RUNNING, _P.PREEMPTED), STAY),
)  # fmt: skip

_L = LeaseState
_SENT: Final = (_L.IN_FLIGHT, _L.STALLED)

LEASE_TABLE: Final = (
    # The rows above open the leases of requests. These open one for blocks in the cache.
    Row(events.ReuseNeared, (_L.SUBMITTED,), _L.SUBMITTED, effects.store_free_blocks),
    Row(events.LossFound, (_L.SUBMITTED,), _L.SUBMITTED, effects.refill),
    Row(events.StoreResumed, (_L.SUBMITTED,), _L.SUBMITTED, effects.resume_store),
    Row(events.LeaseSent, (_L.SUBMITTED,), _L.IN_FLIGHT),
    Row(events.StoreWithdrawn, (_L.SUBMITTED,), _L.FAILED, effects.withdraw_store),
    Row(events.LoadPromised, (_L.SUBMITTED,), _L.IN_FLIGHT, effects.pin_promised),
    Row(events.LeaseExtended, (_L.SUBMITTED, _L.IN_FLIGHT), STAY, effects.extend_lease),
    Row(events.RankAnswered, _SENT, STAY),
    Row(events.AllRanksSucceeded, _SENT, _L.SETTLED, effects.settle_lease),
    Row(events.SomeRankFailed, _SENT, _L.FAILED, effects.fail_lease),
    Row(events.RankStalled, _SENT, _L.STALLED, effects.pin_stalled),
    Row(events.RankArriving, _SENT, STAY, effects.pin_arriving),
    Row(events.LeaseExpired, (_L.SUBMITTED,), _L.FAILED, effects.abandon_lease),
    Row(events.LeaseExpired, _SENT, _L.STALLED, effects.stall_lease),
    Row(events.LeaseReleased, (_L.SETTLED, _L.FAILED), _L.RELEASED, effects.release_lease),
)

REQUEST_DEADLINES: Final = {
    _P.QUEUED: Deadline("idle_timeout_s", events.Forgotten),
    _P.ASKING: Deadline("lookup_timeout_s", events.LookupExpired),
    _P.ANSWERED: Deadline("idle_timeout_s", events.Forgotten),
    _P.LOADING: Deadline("transfer_timeout_s", events.LoadExpired),
    _P.RUNNING: Deadline("idle_timeout_s", events.Forgotten),
    _P.PREEMPTED: Deadline("idle_timeout_s", events.Forgotten),
    _P.STORING: Deadline("transfer_timeout_s", events.StoreExpired),
}

# The core leaves SETTLED and FAILED in the same call in which it enters them.
LEASE_DEADLINES: Final = {
    _L.SUBMITTED: Deadline("transfer_timeout_s", events.LeaseExpired),
    _L.IN_FLIGHT: Deadline("transfer_timeout_s", events.LeaseExpired),
    _L.STALLED: Deadline("transfer_timeout_s", events.LeaseExpired),
}
