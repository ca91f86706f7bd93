# SPDX-License-Identifier: Apache-2.0
"""Commands of the core. The connector performs them in order, before the next event."""

from typing import TypeAlias

from umbp.fsm.lease import TransferLease
from umbp.fsm.request import RequestContext
from umbp.fsm.values import value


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

    Then pass ``LeaseSent`` to the core. Each rank answers with ``RankSucceeded`` or ``RankFailed``.
    """

    lease: TransferLease


@value(eq=False)
class StartStore:
    """Pin the source blocks now, then send a store to every worker in the next metadata.

    The engine may free the blocks in the same scheduling step, so pin them first. After sending,
    pass ``LeaseSent`` to the core. Each rank answers once. Do not send a lease that the core has
    released, because its blocks are no longer pinned.
    """

    lease: TransferLease


@value(eq=False)
class PinBlocks:
    """Pin the blocks that a load fills, because the engine may free them before the load ends.

    A rank may still write to these blocks. ``ReleasePins`` follows when every rank has answered.
    """

    lease: TransferLease


@value(eq=False)
class CancelTransfer:
    """Ask every worker to cancel a transfer, which stays open until every rank has answered."""

    lease: TransferLease


@value(eq=False)
class ReleasePins:
    """Unpin the blocks of a lease, because no rank uses them any more."""

    lease: TransferLease


@value(eq=False)
class RefreshPrefix:
    """Tell the backend that a request uses its prefix. No rank has to answer.

    The command comes when a life begins to compute, and again with ``has_ended`` when the request
    and all its transfers have ended. If the pool lacks blocks of the prefix, pass ``LossFound``.
    """

    request: RequestContext
    has_ended: bool


Command: TypeAlias = (
    RefreshPrefix
    | StartLookup
    | DropLookup
    | StartLoad
    | StartStore
    | PinBlocks
    | CancelTransfer
    | ReleasePins
)
