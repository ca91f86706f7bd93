# SPDX-License-Identifier: Apache-2.0
"""Retention's one record of a request. Other modules only keep records in some order.

=========== ============== ============== =======================================
the request ``is_waiting`` ``hold``       ``run``
=========== ============== ============== =======================================
waits       yes            near the front that of its last run, if it had one
loads       no             as it was      as it was
runs        no             none           this run
has ended   no             none           with a priority, until its stores end
=========== ============== ============== =======================================

A reset of the pool clears every ``run``.
"""

from typing import TypeAlias

import attrs

from umbp.retention.engine import Request
from umbp.retention.learning import Queued
from umbp.retention.renewals import HeldPrefix

Order: TypeAlias = tuple[int, int]
"""A request's turn: its priority, and the serial number of its arrival. The lowest starts first."""


@attrs.define(eq=False)
class Hold:
    """A waiting request's prefix, which the pool evicts last.

    Attributes:
        blocks: About how many blocks the prefix fills, summed over all groups.
        keys: How many keys the next renewal names on one rank.
        prefix: What the pool has of it. None unless hits may end inside blocks.
    """

    blocks: int
    keys: int
    prefix: HeldPrefix | None = None


@attrs.define(eq=False)
class Run:
    """One run of a request, from its start to its last refresh.

    Attributes:
        resumed_tokens: Where the request began to compute.
        queued: When it waited in the engine's queue.
        priority: The priority of its prompt. None until the request ends.
        number: The value of ``RetentionPolicy.now`` at its end.
        is_evict_first: Whether it ended in the exclusive mode. The GPU then keeps its blocks, and
            the pool evicts its copies of them first.
        is_given_up: Whether a thrashing pool may evict its prompt until it ends.
    """

    resumed_tokens: int
    queued: Queued
    priority: float | None = None
    number: int = 0
    is_evict_first: bool = False
    is_given_up: bool = False


@attrs.define(eq=False)
class Record:
    """All that retention knows about one request.

    Attributes:
        order: Its turn in the queue, which it keeps through preemptions.
        is_urgent: A less urgent request had already ended when this request arrived.
        tokens: Its length when it last entered the queue.
        arrived_s: When it first entered the queue.
        has_waited: Whether it had to wait for its turn.
        reused_tokens: Once it has ended, how much of its prompt an earlier turn has had.
        held_since: The value of ``RetentionPolicy.now`` when its last hold began.
        due_blocks: While it runs, the ``Refreshes.moved_blocks`` at which its refresh is due.
        due_s: The time at which that refresh is due at the latest.
    """

    request: Request
    order: Order
    is_urgent: bool
    tokens: int = 0
    arrived_s: float = 0.0
    has_waited: bool = False
    reused_tokens: int = 0
    is_waiting: bool = False
    has_ended: bool = False
    hold: Hold | None = None
    held_since: int = 0
    run: Run | None = None
    due_blocks: int = 0
    due_s: float = 0.0
