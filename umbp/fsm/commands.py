# SPDX-License-Identifier: Apache-2.0
"""Commands of the core. The connector performs them in order, before the next event."""

import enum
from typing import TypeAlias

from umbp.fsm.lease import LoadMode, TransferLease
from umbp.fsm.request import RequestContext, Wait
from umbp.fsm.values import value


@value(eq=False)
class Delay:
    """Do not let the engine admit a request in this step.

    Attributes:
        may_pass: If not, all later requests of this step are behind it. See ``QueuePass``.
        stops: Make the engine stop at this request. Otherwise, it goes on to the next.
    """

    request: RequestContext
    wait: Wait
    may_pass: bool
    stops: bool


@value(eq=False)
class Compute:
    """Tell the engine that there is nothing to load."""

    request: RequestContext


@value(eq=False)
class Load:
    """Offer the engine a load of ``tokens``. If it has room, give the core ``LoadAdmitted``."""

    request: RequestContext
    tokens: int
    mode: LoadMode


@value(eq=False)
class PinObjects:
    """Ask every rank to pin a hit's objects in the pool, then give the core ``ObjectsPinned``.

    A pin ends with the step, unless a load takes it.
    """

    request: RequestContext
    mode: LoadMode


@value(eq=False)
class StartLookup:
    """Ask the backend how much KV it has for the tokens ``begin_tokens`` to ``end_tokens``.

    When the backend answers, pass ``LookupAnswered`` with the request's ``question_id`` to the
    core. If no answer comes before the deadline, the lookup is a miss.
    """

    request: RequestContext
    begin_tokens: int
    end_tokens: int


@value(eq=False)
class DropLookup:
    """Forget a lookup. Its answer is no longer needed."""

    question_id: int


@value(eq=False)
class StartLoad:
    """Send a load to every worker, in the metadata of the step being planned.

    Then pass ``LeaseSent`` to the core, or at once ``LoadPromised`` if its mode is ``IN_STEP``.
    Each rank's result comes as ``RankSucceeded`` or ``RankFailed``.
    """

    lease: TransferLease


@value(eq=False)
class StartStore:
    """Pin the source blocks now, then send a store to every worker in the next metadata.

    The engine may free the blocks in the same scheduling step, so pin them first. After sending,
    pass ``LeaseSent`` to the core. Each rank reports one result. Do not send a lease that the core
    has released, because its blocks are no longer pinned.
    """

    lease: TransferLease


@value(eq=False)
class PinBlocks:
    """Pin the blocks that a load fills, because the engine may free them before the load ends.

    A rank may still write to these blocks. ``ReleasePins`` follows the last rank's result.
    """

    lease: TransferLease


@value(eq=False)
class CancelTransfer:
    """Ask every worker to cancel a transfer, which stays open until the last rank's result."""

    lease: TransferLease


@value(eq=False)
class ReleasePins:
    """Unpin the blocks of a lease, because no rank uses them any more."""

    lease: TransferLease


class Phase(enum.Enum):
    """How far a request has come, as far as it matters for what the pool should keep."""

    WAITING = "waiting"
    """It has arrived, or was preempted."""
    SET_ASIDE = "set_aside"
    """It still waits, and later requests may pass it."""
    ADMITTED = "admitted"
    """It has got blocks, and may have to load first."""
    STARTED = "started"
    """It computes."""
    OUTDATED = "outdated"
    """It computes, but is from before the last reset. Its keys must not reach the pool."""
    ENDED = "ended"
    """The engine has dropped it while it had blocks."""
    ABORTED = "aborted"
    """The engine has dropped it while it had none."""
    DRAINED = "drained"
    """Its last transfer has ended, too. A request from before the last reset has no such phase."""

    __hash__ = object.__hash__


@value(eq=False)
class NotePhase:
    """Tell retention of a request's new phase. Only ``WAITING`` has the last two fields."""

    request: RequestContext
    phase: Phase
    tokens: int = 0
    priority: int = 0


@value(eq=False)
class NoteTransfer:
    """Tell retention that a transfer has ended, and has released its blocks."""

    lease: TransferLease


@value(eq=False)
class NoteReset:
    """Tell retention that a new epoch hides all objects of the pool."""


Notice: TypeAlias = NotePhase | NoteTransfer | NoteReset
"""The commands for ``umbp.retention``. They only repeat events, so no trace has them."""

Verdict: TypeAlias = Delay | Compute | Load
"""The core's decision on ``AdmissionAsked``. It is the last command."""

Command: TypeAlias = (
    Verdict
    | PinObjects
    | Notice
    | StartLookup
    | DropLookup
    | StartLoad
    | StartStore
    | PinBlocks
    | CancelTransfer
    | ReleasePins
)
