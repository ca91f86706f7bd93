# SPDX-License-Identifier: Apache-2.0
"""The core's record of a request."""

import enum
import math
from typing import TYPE_CHECKING, Any, Final

import attrs

from umbp.fsm.deadlines import Timed
from umbp.fsm.values import value

if TYPE_CHECKING:
    from umbp.fsm.lease import TransferLease


class RequestState(enum.Enum):
    """State of a request. ``umbp.fsm.table`` has the transitions."""

    QUEUED = "queued"
    """Not admitted. The engine will ask how much of it is stored."""
    ASKING = "asking"
    """Not admitted. The backend is looking up its blocks."""
    ANSWERED = "answered"
    """Not admitted. The lookup has ended, and the engine can use its answer."""
    LOADING = "loading"
    """Admitted with a hit. Its blocks are being loaded."""
    RUNNING = "running"
    """The engine computes it. Blocks are stored as they fill."""
    PREEMPTED = "preempted"
    """The engine took its blocks back. The request starts again with a lookup."""
    STORING = "storing"
    """The engine is done with it. Some of its transfers are still open."""
    FINISHED = "finished"
    """The request and all its transfers have ended."""

    # Enum's own hash is a slow Python function, and would take a third of the time of a dispatch.
    __hash__ = object.__hash__


NOT_ADMITTED: Final = (RequestState.QUEUED, RequestState.ASKING, RequestState.ANSWERED)
"""The states of a request that waits in the engine's queue."""

_ADMITTED: Final = frozenset({RequestState.LOADING, RequestState.RUNNING})


class Wait(enum.Enum):
    """Why a request does not compute yet. ``umbp.fsm.waits`` says what ends each wait."""

    TURN = "turn"
    ADAPTER = "adapter"
    GPU_HIT = "gpu_hit"
    LOOKUP_AGAIN = "lookup_again"
    LOOKUP = "lookup"
    LOOKUP_LIMIT = "lookup_limit"
    SHARED_LOAD = "shared_load"
    LORA_SLOT = "lora_slot"
    PLACE = "place"
    RESERVED = "reserved"
    STORE = "store"
    ROOM = "room"
    LOAD = "load"
    OTHER_LOAD = "other_load"

    __hash__ = object.__hash__


@value
class ObjectPin:
    """Every rank has pinned the objects of a load, so the load can overlap with computing."""

    pin_id: int
    copy_s: float  # How long it should take.
    hide_s: float  # Its request may run when this much is left.
    in_step: bool  # Its request runs in the step that starts it.


@value
class BatchShare:
    """What the loading requests that are at least as urgent as a request will take of the batch.

    Attributes:
        places: How many requests may run at a time.
        has_priorities: A later request may be more urgent than these.
        free_places: How many more may run now.
        loading: The number of these requests.
        urgent: Those among them that are more urgent.
        backlog_steps: With priorities, the steps that their prompts will fill, without the longest.
        lacks_lora_slot: All loading and running requests leave no slot for the request's adapter.
    """

    places: int
    has_priorities: bool
    free_places: int
    loading: int
    urgent: int
    backlog_steps: int
    lacks_lora_slot: bool


@attrs.define(eq=False, weakref_slot=False)
class RequestContext(Timed):
    """Everything that the core knows about one request.

    A *life* is one attempt to run the request. After a preemption, a new life reuses this object.

    Attributes:
        source: The engine's request object. The core does not read it.
        generation: Unique id of this life.
        epoch: The epoch that all keys of this life contain.
        state: Only ``Core`` writes it.
        local_tokens: Tokens in the engine's own cache at the last lookup.
        question_id: Id of the open lookup. None unless the state is ``ASKING``.
        hit_end_tokens: Where the hit ends. Valid in state ``ANSWERED``.
        hit: What the lookup found. The core does not read it.
        load_begin_tokens: Where the engine's own hit ended when the core last let it go on.
        answered_s: When the lookup ended.
        load_job_id: Job id of the load that this life waits for.
        skips_lookups: A load failed, so this request is not looked up again.
        skips_stores: This life stores nothing, because it may have used outdated or wrong KV.
        planned_tokens: Where the next store of this life begins.
        store_end_tokens: umbp may store only the tokens before this position.
        open_leases: Number of open transfers of this request, including those of earlier lives.
        postponed_stores: How many of ``Core.postponed`` are this request's.
        wait: Why the request does not compute. None while it does, and after its end.
        wait_deadline_s: When that wait is overdue.
        is_new: The request has had no lookup yet.
        adapter: The reading of its LoRA adapter. The core does not look at it.
        keeps_place: No later request may pass it.
        is_parked: The engine keeps it ahead of its queue, because it got blocks for a load.
        load: The load for which it is parked, also after that has ended.
        reserved_blocks: The free blocks that it needs to start after that load.
        joined: Another request's load that it has waited for.
        joined_tokens: Tokens in the engine's own cache when that wait began.
        object_pin: The pin of the load inside the step that the engine was last offered.
        offered_free_blocks: The most blocks that were free when the engine took no offer.
        is_asked_again: Its last lookup was not its first.
        asked_blocks: Blocks that its open lookup asks about.
        lookup_extra_s: How much longer than ``lookup_timeout_s`` that lookup may take.
    """

    request_id: str
    source: Any
    generation: int
    epoch: int
    state: RequestState = RequestState.QUEUED
    deadline_s: float = math.inf
    wake_s: float = math.inf
    local_tokens: int = 0
    question_id: int | None = None
    hit_end_tokens: int = 0
    hit: Any = None
    load_begin_tokens: int = 0
    answered_s: float = 0.0
    load_job_id: int | None = None
    skips_lookups: bool = False
    skips_stores: bool = False
    planned_tokens: int = 0
    store_end_tokens: int = 0
    open_leases: int = 0
    postponed_stores: int = 0
    wait: Wait | None = Wait.TURN
    wait_deadline_s: float = math.inf
    is_new: bool = False
    adapter: Any = None
    keeps_place: bool = False
    is_parked: bool = False
    load: "TransferLease | None" = None
    reserved_blocks: int = 0
    joined: "TransferLease | None" = None
    joined_tokens: int = 0
    object_pin: ObjectPin | None = None
    offered_free_blocks: int = -1
    is_asked_again: bool = False
    asked_blocks: int = 0
    lookup_extra_s: float = 0.0

    @property
    def is_admitted(self) -> bool:
        """Whether the engine has given blocks to the request, and has not taken them back."""
        return self.state in _ADMITTED

    @property
    def identity(self) -> str:
        """How errors and logs name this request."""
        return f"request {self.request_id}"
