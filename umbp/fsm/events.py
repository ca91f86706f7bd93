# SPDX-License-Identifier: Apache-2.0
"""Events: facts, in the past tense.

The connector gives events to ``Core.step``. The core also makes its own, such as ``LoadSettled``.
"""

import math
from typing import Any, TypeAlias

import attrs

from umbp.fsm.lease import LeasePart
from umbp.fsm.request import BatchShare
from umbp.fsm.values import value


@value(eq=False)
class RequestArrived:
    """A request has entered the engine's queue. See ``RequestContext`` for the other fields.

    Attributes:
        priority: The lowest starts first. It is 0 if the engine ignores priorities.
    """

    request_id: str
    source: Any
    adapter: Any = None
    tokens: int = 0
    priority: int = 0


@attrs.define(eq=False)
class AdmissionAsked:
    """The engine has reached a request in its queue. The core returns a ``Verdict``.

    ``QueuePass.gather`` fills it in first. A fact that cannot change the verdict keeps its default.

    Attributes:
        local_tokens: Tokens in the engine's own cache.
        needed_blocks: At most this many free blocks let the request start.
        skipped: How many requests the engine has passed over in this step.
        is_behind: One of them may not be passed.
        lacks_adapter: The engine has searched its cache with hashes that lack the LoRA adapter.
        hits_open_load: It could read blocks in that cache before a load has filled them.
        shared_job_id: A load in ``Core.parked_loads`` that brings much of its hit, or 0.
        unstored_depth: How far its blocks reach into the free ones, if some are not stored yet.
        is_synchronous: The engine is set to load before the forward pass.
        hides_in_step: Its load would take no longer than the step.
        is_behind_lookup: It may not pass an earlier request, but its lookup may begin.
        joined_is_gone: The last load that it waited for has come, and may be evicted again.
        lapsed_blocks: The reserve that it may take: of requests that have gone back into the queue
            after a failure, and of less urgent ones if it can start without being parked.
        batch: None if no request loads, no more urgent one was passed, and its adapter has a slot.
        has_slow_load: A parked request's load has outlasted ``PATIENCE_S`` and a step.
        is_idle: Besides, no request runs. So any with nothing to load may start.
        others_blocks: The free blocks that another connector's loading requests need to start.
        awaits_weights: The workers have yet to report on their check of the weights.
        awaits_epoch: Another engine has reset the pool, or may have.
        awaits_pins: A running request lacks room, and a transfer will soon free blocks.
        is_behind_aside: The engine has passed over one of its priority that is set aside.
        asked_s: When the engine has asked, if the request may be set aside.
        left_generation: The last step has had its chance to start all requests up to this one.
        saved_s: The time to compute its hit from the pool, if it ``is_behind_aside``.
        spares_pass: The way past those that are set aside is not worth its time in this step.
    """

    request_id: str
    local_tokens: int
    free_blocks: int
    needed_blocks: int = 0
    skipped: int = 0
    is_behind: bool = False
    lacks_adapter: bool = False
    hits_open_load: bool = False
    shared_job_id: int = 0
    unstored_depth: int = 0
    is_synchronous: bool = False
    hides_in_step: bool = False
    is_behind_lookup: bool = False
    joined_is_gone: bool = False
    lapsed_blocks: int = 0
    batch: BatchShare | None = None
    has_slow_load: bool = False
    is_idle: bool = False
    others_blocks: int = 0
    awaits_weights: bool = False
    awaits_epoch: bool = False
    awaits_pins: bool = False
    is_behind_aside: bool = False
    asked_s: float = math.inf
    left_generation: int = 0
    saved_s: float = 0.0
    spares_pass: bool = False


@value(eq=False)
class PrefixMissed:
    """Much of a waiting request's prompt has no KV, so it is no cached conversation.

    Attributes:
        lost_tokens: Its tokens whose KV the GPU and the pool have evicted. 0: the prompt is new.
        until_s: Cached conversations may pass it until then, which may be over.
    """

    request_id: str
    lost_tokens: int
    until_s: float


@value(eq=False)
class ObjectsPinned:
    """The ranks have tried to pin a hit's objects in the pool, as ``PinObjects`` has asked.

    ``pin_id`` is 0 if a rank has not pinned them. ``ObjectPin`` explains the two times.
    """

    request_id: str
    pin_id: int = 0
    copy_s: float = 0.0
    hide_s: float = 0.0


@value(eq=False)
class BlocksGranted:
    """The engine has given blocks to a request, and not for a load of umbp.

    ``ComputeAdmitted`` or ``OtherLoadAdmitted`` follows when the engine has planned the step.
    """

    request_id: str


@value(eq=False)
class OtherLoadAdmitted:
    """The request waits with its blocks for a load of another connector.

    Attributes:
        missing_blocks: How many more blocks the request needs to start.
    """

    request_id: str
    missing_blocks: int = 0


@value(eq=False)
class LookupAsked:
    """The engine asks how much of a request is stored.

    Attributes:
        source: The engine's request object, for the connector.
        local_tokens: Tokens in the engine's own cache, in whole hash blocks.
        limit_tokens: The hit may not end after this position.
        store_end_tokens: umbp must not store any KV after this position.
        is_repeated: The request has had a lookup before.
        asked_blocks: Blocks that the lookup asks about, summed over all groups.
    """

    request_id: str
    source: Any
    local_tokens: int
    limit_tokens: int
    store_end_tokens: int
    is_repeated: bool = False
    asked_blocks: int = 0


@value(eq=False)
class LookupSkipped(LookupAsked):
    """Like ``LookupAsked``, but the core records a miss without asking the backend.

    Attributes:
        cause: Why the lookup is skipped, for readers of a trace. The core does not read it.
    """

    cause: str = ""


@value(eq=False)
class LookupAnswered:
    """The backend answered. The lookup is a hit if ``hit_end_tokens`` exceeds the local tokens."""

    request_id: str
    question_id: int
    hit_end_tokens: int
    hit: Any = None


@value(eq=False)
class LoadAdmitted:
    """The engine has allocated blocks for a load. The next step waits for ``synchronous`` loads.

    Attributes:
        missing_blocks: How many more blocks the request needs to start. None: reserve nothing.
        may_overlap: The ranks can overlap a load with computing.
    """

    request_id: str
    begin_tokens: int
    end_tokens: int
    parts: tuple[LeasePart, ...]
    synchronous: bool
    missing_blocks: int | None = None
    may_overlap: bool = False


@value(eq=False)
class ComputeAdmitted:
    """The engine will compute a request. Its first ``computed_tokens`` tokens already have KV.

    Attributes:
        unstored_tokens: How many tokens at the end may still need a store. Another connector has
            brought them, or the request has computed them for an earlier piece of its prompt.
        store_end_tokens: Replaces the value of the lookup, if the prompt has grown since.
        reusable_tokens: umbp must store nothing after this position, whatever it was told before.
    """

    request_id: str
    computed_tokens: int
    unstored_tokens: int = 0
    store_end_tokens: int = 0
    reusable_tokens: int | None = None


@value(eq=False)
class LoadRefused:
    """The engine has allocated blocks that the hit does not fill. The load must fail."""

    request_id: str


@value(eq=False)
class KvRejected:
    """A request has KV that builds on a failed load or on a failed step.

    The request computes all tokens from ``resume_tokens`` again. None: it keeps some of that KV.
    """

    request_id: str
    resume_tokens: int | None


@value(eq=False)
class BlocksFilled:
    """The step being planned fills these blocks of a request. Their store waits for its result.

    Take ``begin_tokens`` and ``end_tokens`` from ``Core.storable``, which checks what may be stored
    now. ``Core.step`` does not check this. Without ``parts``, these tokens need no store.
    """

    request_id: str
    begin_tokens: int
    end_tokens: int
    parts: tuple[LeasePart, ...]


@value(eq=False)
class BlocksDeferred:
    """The step being planned fills these blocks. umbp stores them just before vLLM reuses them.

    Call ``Core.may_defer`` first. Take ``begin_tokens`` and ``end_tokens`` from
    ``Core.filled_span``.
    """

    request_id: str
    begin_tokens: int
    end_tokens: int


@value(eq=False)
class BoundaryOffered:
    """The engine offers blocks to store, such as a recurrent state, from which a hit can resume.

    ``begin_tokens`` and ``end_tokens`` both equal the boundary. ``parts`` has at least one block.
    Call ``Core.may_store_boundary`` first.
    """

    request_id: str
    begin_tokens: int
    end_tokens: int
    parts: tuple[LeasePart, ...]


@value(eq=False)
class StorePostponed:
    """A limit throttles the store of these blocks, so they wait for room without being pinned.

    This replaces ``BlocksFilled`` or ``BoundaryOffered``. The request may give the blocks back
    before there is room. Call ``Core.may_postpone`` first.
    """

    request_id: str
    begin_tokens: int
    end_tokens: int
    parts: tuple[LeasePart, ...]


@value(eq=False)
class StoreResumed:
    """The oldest store that waits for room goes on, with the blocks that the GPU still has.

    ``parts`` has at most ``Core.store_room`` blocks, and ``rest`` has those that wait on.
    """

    parts: tuple[LeasePart, ...]
    rest: tuple[LeasePart, ...]


@value(eq=False)
class Preempted:
    """The engine took a request's blocks back. ``tokens`` counts its prompt and its output."""

    request_id: str
    tokens: int = 0


@value(eq=False)
class RequestFinished:
    """The engine has finished or aborted a request.

    ``source`` takes the place of the engine's object, whose images must not stay in memory.
    """

    request_id: str
    source: Any = None


@value(eq=False)
class ReuseNeared:
    """vLLM is about to reuse these free blocks, so their KV is stored now.

    ``parts`` has at most ``Core.lazy_room`` blocks.
    """

    parts: tuple[LeasePart, ...]


@value(eq=False)
class LossFound:
    """The pool has lost blocks that the engine's own cache still has, so they are stored again.

    ``parts`` has at most ``Core.refill_room`` blocks. ``source`` is the engine's object of a
    request that has hit them. This request may have ended.
    """

    parts: tuple[LeasePart, ...]
    source: Any = None


@value(eq=False)
class LeaseSent:
    """A transfer is in the metadata that the workers receive next."""

    job_id: int


@value(eq=False)
class StoreWithdrawn:
    """A store is taken back before it is sent, because its KV may be wrong or outdated.

    With ``is_postponed``, the KV is right, but the store pins too many blocks. See ``StoreQueue``.
    """

    job_id: int
    is_postponed: bool = False


@value(eq=False)
class LeaseExtended:
    """Slow steps have used up a transfer's time, so its deadline moves. See ``Steps``."""

    job_id: int
    deadline_s: float


@value(eq=False)
class LoadPromised:
    """A load is sent, and its request runs in the same step. This replaces ``LeaseSent``.

    Every rank has pinned the objects, so only a failure of the GPU can stop the load.
    """

    job_id: int


@value(eq=False)
class RankSucceeded:
    """A rank has done its part of a transfer. It no longer touches the blocks."""

    job_id: int
    rank: int


@value(eq=False)
class RankFailed:
    """A rank could not do its part of a transfer. It no longer touches the blocks.

    Attributes:
        attempted: Whether the rank had begun its part. If not, the objects may be intact.
        failed_hashes: Block hashes of the objects that could not be read.
    """

    job_id: int
    rank: int
    attempted: bool = True
    failed_hashes: tuple[bytes, ...] = ()


@value(eq=False)
class RankStalled:
    """A rank has stalled in an asynchronous load, and told the engine that the load failed.

    The rank may still write to the blocks. It reports its result when it no longer uses them.
    """

    job_id: int
    rank: int


@value(eq=False)
class RankArriving:
    """A rank has queued all copies of its part of an asynchronous load on the GPU.

    The GPU finishes these copies before it computes, so the rank has already told the engine that
    the load succeeded. The rank reports its result when the last byte has arrived.
    """

    job_id: int
    rank: int


@value(eq=False)
class EpochRaised:
    """The cache was reset, so KV from before the reset must not be used.

    Attributes:
        local_cache_kept: The engine could not empty its own prefix cache. Later requests can still
            hit KV from before the reset there.
        epoch: The new epoch, if several engines share it. None: the core adds 1 to its epoch.
    """

    local_cache_kept: bool
    epoch: int | None = None


class LookupExpired:
    """The backend did not answer a lookup in time."""


class LoadSettled:
    """The load that the request waits for has succeeded on every rank."""


class LoadFailed:
    """The load that the request waits for has failed, and every rank has reported its result."""


class LoadStalled:
    """The load that the request waits for has failed, but some ranks may still write."""


class LoadArrived:
    """Every rank has ended a load or queued its copies on the GPU, so the request may run."""


class SyncLoadFailed:
    """A synchronous load failed. vLLM runs the step again."""


class LoadExpired:
    """The load that the request waits for is past its deadline."""


class LeaseClosed:
    """A transfer has ended, and the request did not wait for it."""


class StoreExpired:
    """A finished request still has open transfers after ``transfer_timeout_s`` seconds."""


class LeasesDrained:
    """The last transfer of a finished request has ended."""


class Forgotten:
    """The engine has not mentioned the request in the last ``idle_timeout_s`` seconds."""


class RankAnswered:
    """A rank has reported its result for a transfer, and other ranks have not yet."""


class AllRanksSucceeded:
    """The last rank has reported its result for a transfer, and no rank has failed."""


class SomeRankFailed:
    """All ranks have reported their results for a transfer, and at least one of them failed."""


class LeaseExpired:
    """A transfer is past its deadline."""


class LeaseReleased:
    """A transfer has ended, so its blocks are no longer pinned."""


Event: TypeAlias = (
    RequestArrived
    | AdmissionAsked
    | ObjectsPinned
    | BlocksGranted
    | OtherLoadAdmitted
    | PrefixMissed
    | LookupAsked
    | LookupAnswered
    | LoadAdmitted
    | ComputeAdmitted
    | LoadRefused
    | KvRejected
    | BlocksFilled
    | BlocksDeferred
    | BoundaryOffered
    | StorePostponed
    | StoreResumed
    | ReuseNeared
    | LossFound
    | Preempted
    | RequestFinished
    | LeaseSent
    | StoreWithdrawn
    | LeaseExtended
    | LoadPromised
    | RankSucceeded
    | RankFailed
    | RankStalled
    | RankArriving
    | EpochRaised
)
"""The events that ``Core.step`` takes."""
