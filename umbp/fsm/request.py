# SPDX-License-Identifier: Apache-2.0
"""The core's record of a request."""

import enum
import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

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

ADMITTED: Final = frozenset({RequestState.LOADING, RequestState.RUNNING})


class Wait(enum.Enum):
    """Why a request does not compute yet. ``umbp.fsm.waits`` says what ends each wait.

    ``PLACE`` is the wait for a sequence slot: one of the ``max_num_seqs`` requests of the batch.
    """

    WEIGHTS = "weights"
    EPOCH = "epoch"
    PINS = "pins"
    TURN = "turn"
    LOST_PREFIX = "lost_prefix"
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
    """A pin on a load's objects in every rank's pool, which lets the load overlap with a step."""

    pin_id: int
    copy_s: float  # How long the load should take.
    hide_s: float  # Its request may run when this much is left.
    in_step: bool  # Its request runs in the step that starts it.


@value
class BatchShare:
    """How much of the batch the loading requests will take before a waiting request can start.

    Only loading requests that are at least as urgent as the waiting request count.

    Attributes:
        places: The sequence slots: how many requests may run at a time.
        has_priorities: A later request may be more urgent than these.
        free_places: How many sequence slots are free now.
        loading: The number of these requests, with the more urgent ones in ``QueuePass.passed``.
        urgent: Those among them that are more urgent.
        backlog_steps: With priorities, the steps that their prompts will fill, without the longest.
        lacks_lora_slot: All loading and running requests leave no slot for the request's adapter,
            or that slot is owed to an earlier request. See ``LoraSlots``.
    """

    places: int
    has_priorities: bool
    free_places: int
    loading: int
    urgent: int
    backlog_steps: int
    lacks_lora_slot: bool


class Joined(NamedTuple):
    """Another request's load that a request has waited for."""

    load: "TransferLease | None"
    local_tokens: int  # Tokens in the engine's own cache when that wait began.


NOT_JOINED: Final = Joined(None, 0)


class Standing(NamedTuple):
    """Where a request stands if prefixes are lost. Most share one value, which saves memory."""

    lost_tokens: int = 0  # Tokens after its hit that have had KV, if they are many.
    until_s: float = -math.inf  # Its deadline for giving way, until its turn has come.
    saved_s: float = 0.0  # The prefill that its hit saves, while it may pass others.


NO_STANDING: Final = Standing()


@attrs.define(eq=False, weakref_slot=False)
class RequestContext(Timed):
    """Everything that the core knows about one request.

    A *generation* is one run of the request, until it is preempted or ends. The next generation
    reuses this object.

    Only ``state`` is in the table of transitions. The fields under "state outside the tables" also
    decide what happens next. Each is independent of ``state``, so as a state it would multiply the
    rows. All other fields are data. Only ``umbp.fsm`` writes any of them.
    """

    request_id: str
    source: Any  # The engine's request object, or a small copy after its end. Never read here.
    generation: int  # Unique id of this generation.
    epoch: int  # All keys of this generation contain it.
    adapter: Any = None  # The reading of its LoRA adapter. The core does not look into it.
    priority: int = 0  # The lowest starts first.

    # ---- The state in the table, and its deadline. ``Core`` writes them.
    state: RequestState = RequestState.QUEUED
    deadline_s: float = math.inf
    wake_s: float = math.inf

    # ---- State outside the tables.
    # Why it does not compute; None while it does, and after its end. A wait follows from facts
    # that only ``AdmissionAsked`` brings, so ``admission`` takes it from the conditions in
    # ``waits``. In between, ``effects`` changes it when a lookup, a load or a generation ends.
    wait: Wait | None = Wait.TURN
    # It has had no lookup yet, so it is never forgotten: a batch may queue for hours. ``QUEUED``
    # cannot say this, because a reset or a failed load leads there, too. ``admission.enqueue``
    # sets it, and the first lookup clears it.
    is_new: bool = False
    # Its last lookup was not its first, so no request may pass it meanwhile. Otherwise, it could
    # lose its turn each time that its answer has grown old. ``effects.ask_lookup`` writes it.
    is_asked_again: bool = False
    # No later request may pass it, because it has waited for room or been offered blocks. This
    # must outlast waits, lookups and generations. ``admission`` sets it, and nothing clears it.
    keeps_turn: bool = False
    # What it has lost, and until when it gives way. ``admission`` writes it.
    standing: Standing = NO_STANDING
    # The engine keeps it ahead of its queue, because it got blocks for a load. That is the engine's
    # state: it lasts after the load has ended or failed, until the engine comes back to the
    # request. ``admission`` writes it, and ``effects.refuse_load`` sets it.
    is_parked: bool = False
    # A load failed, and another could fail in the same way, for ever. This outlasts generations.
    # The effects of a failed load set it, and nothing clears it.
    skips_lookups: bool = False
    # This generation may have used outdated or wrong KV, which must not reach the pool. It runs on
    # as before. ``effects`` and ``Core.stop_all_stores`` set it, and a new generation clears it.
    skips_stores: bool = False

    # ---- The lookup. ``effects`` writes these.
    local_tokens: int = 0  # Tokens in the engine's own cache when it began.
    question_id: int | None = None  # None unless the state is ``ASKING``.
    asked_blocks: int = 0  # Blocks that the open lookup asks about.
    lookup_extra_s: float = 0.0  # How much longer than ``lookup_timeout_s`` it may take.
    answered_s: float = 0.0
    hit_end_tokens: int = 0  # Valid in state ``ANSWERED``.
    hit: Any = None  # What it found. The core does not read it.

    # ---- The wait, and the last offer to the engine. ``admission`` writes these.
    wait_deadline_s: float = math.inf  # When ``wait`` is overdue, or a load counts as slow.
    joined: Joined = NOT_JOINED
    load_begin_tokens: int = 0  # Where the engine's own hit ended at the last offer.
    offered_free_blocks: int = -1  # The most blocks that were free when the engine took no offer.
    object_pin: ObjectPin | None = None  # If the last offer was an ``in_step`` load.
    load: "TransferLease | None" = None  # The one that it is parked for, also after that has ended.

    # ---- Its transfers. ``effects`` and ``Core`` write these.
    load_job_id: int | None = None  # Of the load that this generation waits for.
    planned_tokens: int = 0  # Where the next store of this generation begins.
    store_end_tokens: int = 0  # umbp may store only the tokens before this position.
    open_leases: int = 0  # Its open transfers, also those of earlier generations.
    postponed_stores: int = 0  # How many of ``Core.postponed`` are its own.

    @property
    def reserved_blocks(self) -> int:
        """The free blocks that it needs to start after the load that it is parked for."""
        return 0 if self.load is None else self.load.reserved_blocks

    @property
    def is_admitted(self) -> bool:
        """Whether the engine has given blocks to the request, and has not taken them back."""
        return self.state in ADMITTED

    @property
    def identity(self) -> str:
        """How errors and logs name this request."""
        return f"request {self.request_id}"
