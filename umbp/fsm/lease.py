# SPDX-License-Identifier: Apache-2.0
"""The core's record of a transfer."""

import enum
import math
from collections.abc import Sequence
from typing import Any

import attrs

from umbp.fsm.deadlines import Timed
from umbp.fsm.request import ObjectPin, RequestContext
from umbp.fsm.values import value


class LeaseState(enum.Enum):
    """State of a transfer. ``umbp.fsm.table`` has the transitions."""

    SUBMITTED = "submitted"
    """The transfer is planned. The workers have not received it yet."""
    IN_FLIGHT = "in_flight"
    """The workers have received the transfer. At least one has not reported its result."""
    STALLED = "stalled"
    """The transfer is late, or a rank cannot finish it. It ends with the last rank's result."""
    SETTLED = "settled"
    """Every rank succeeded."""
    FAILED = "failed"
    """Every rank has reported its result, and at least one failed."""
    RELEASED = "released"
    """The transfer's blocks are no longer pinned."""

    __hash__ = object.__hash__


class LeaseKind(enum.Enum):
    """Direction of a transfer."""

    LOAD = "load"
    STORE = "store"

    __hash__ = object.__hash__


class LoadMode(enum.Enum):
    """When a load runs, and what waits for it."""

    SYNC = "sync"
    """The forward pass waits for the whole load, and is repeated if the load fails."""
    BETWEEN_STEPS = "between_steps"
    """The request waits for the whole load, while other requests run."""
    HEAD_START = "head_start"
    """The request waits until the rest of the load can overlap with a step."""
    IN_STEP = "in_step"
    """The request runs at once, and each layer waits for its own KV."""


@value(eq=False)
class LeasePart:
    """The blocks of one KV cache group in a transfer, and the hash of each block."""

    group_index: int
    block_hashes: Sequence[bytes]
    block_ids: Sequence[int]
    parent_hash: bytes | None = None  # Of the block that the first one is useless without.


@attrs.define(eq=False)
class PostponedStore:
    """Blocks that a limit has kept from being stored. Nothing pins them, so some may be lost."""

    request: RequestContext
    begin_tokens: int
    end_tokens: int
    parts: tuple[LeasePart, ...]
    blocks_left: int


@attrs.define(eq=False, weakref_slot=False)
class TransferLease(Timed):
    """One load or store, and the ranks that have not reported their results.

    A store pins its blocks. A load usually does not, because the engine keeps the blocks until the
    workers report the end of the load. If a worker reports the end early and may still write to the
    blocks, the lease pins them.

    Only ``state`` is in the table of transitions. The fields under "state outside the tables" also
    decide what happens next: ``Core`` chooses its events from them. Ranks report one by one and in
    any order, so as states they would multiply the rows. All other fields are data.
    """

    job_id: int  # Unique among all transfers and all generations of requests.
    request: RequestContext | None  # None for a deferred store, and for a refill.
    generation: int | None
    kind: LeaseKind
    epoch: int
    parts: tuple[LeasePart, ...]
    block_count: int
    begin_tokens: int
    end_tokens: int

    # ---- State outside the tables.
    # Bit masks of the ranks that have no result yet, that have ever reported a stall, and that have
    # ever reported the load as arriving. ``Core`` writes the first, and ``effects`` the others.
    ranks_left: int
    ranks_stalled: int = 0
    ranks_arriving: int = 0
    # It will end as ``FAILED``, but the other ranks may still use the blocks. ``Core`` sets these
    # three when a rank fails. ``effects`` sets the first ones for a stall, a deadline or a
    # withdrawal.
    failed: bool = False
    # A failed rank had begun its part, so the objects may be damaged.
    attempted: bool = False
    # A rank failed after the engine was told of success, so requests may have read wrong KV.
    failed_after_success: bool = False
    # It keeps the engine from reusing its GPU blocks. A load begins to do so in any open state, so
    # only this says whether the release must unpin them. ``effects._pin_blocks`` sets it.
    pins_blocks: bool = False
    # Its request ended while parked for this load. A request that has waited for the load in vain
    # may then wait for another one. ``effects.finish_request`` sets it.
    is_orphan: bool = False

    # ---- The state in the table, and its deadline. ``Core`` writes them.
    state: LeaseState = LeaseState.SUBMITTED
    deadline_s: float = math.inf
    wake_s: float = math.inf

    # ---- What kind of transfer it is. These do not change after its start.
    synchronous: bool = False  # The step that starts the load also reads the loaded blocks.
    object_pin: ObjectPin | None = None  # If it is a load that overlaps with computing.
    is_refill: bool = False  # It stores blocks again that the pool has lost.
    refill_source: Any = None  # The engine's request object whose prefix a refill stores.

    # ---- The free blocks that its parked request then needs to start. ``admission`` writes it.
    reserved_blocks: int = 0

    # ---- Its way to the workers. ``Steps`` writes these.
    step: int = 0  # The last step that may write the blocks of a store.
    delivered_s: float = math.inf  # When the workers had certainly received it.

    @property
    def mode(self) -> LoadMode:
        if self.object_pin is not None:
            return LoadMode.IN_STEP if self.object_pin.in_step else LoadMode.HEAD_START
        return LoadMode.SYNC if self.synchronous else LoadMode.BETWEEN_STEPS

    @property
    def is_deferred(self) -> bool:
        """Whether this transfer stores free blocks that the engine is about to reuse."""
        return self.request is None and not self.is_refill

    @property
    def may_be_read_early(self) -> bool:
        """Whether the engine may hand out the blocks of this load before it has ended."""
        return self.synchronous or bool(self.ranks_arriving)

    @property
    def is_open(self) -> bool:
        """Whether a rank may still use the blocks."""
        return self.state is not LeaseState.RELEASED

    @property
    def ranks_silent(self) -> int:
        """Bit mask of the ranks that have reported nothing about this transfer."""
        return self.ranks_left & ~(self.ranks_stalled | self.ranks_arriving)

    @property
    def identity(self) -> str:
        """How errors and logs name this transfer."""
        owner = self.request.identity if self.request is not None else "free blocks"
        return f"{self.kind.value} {self.job_id} of {owner}"

    @property
    def source(self) -> Any:
        """The engine's request object whose KV is moved. None for a store of free blocks."""
        return self.request.source if self.request is not None else self.refill_source

    @property
    def request_id(self) -> str:
        """Id of the request, or an empty string."""
        return self.request.request_id if self.request is not None else ""
