# SPDX-License-Identifier: Apache-2.0
"""The steps that the engine has planned and not received, and the transfers that wait for them.

The engine may drop what a step has computed: if the step fails, or if a load inside it fails. Only
the scheduler learns of that from every rank. So there is one rule for every store: **it starts when
the scheduler has received the steps that computed its blocks.** Until then its blocks are pinned,
and it can be withdrawn.

An exception can end a step anywhere, also before the connector has heard of its blocks. So a step
counts from the moment when the engine begins to plan it. If it then ends without its result, any KV
may build on it, and no store starts until the connector has discarded that KV.

Nothing here changes the state of a lease. The connector tells ``Core`` what follows.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, Generic, TypeVar

import attrs

from umbp.fsm.events import LeaseExtended
from umbp.fsm.lease import LeaseKind, LeaseState, TransferLease

SourceT = TypeVar("SourceT")

_DECAY: Final = 0.75
"""Each step that computes scales the weight of earlier ones in ``Steps.token_s`` by this."""


@attrs.define(eq=False)
class PlannedStep(Generic[SourceT]):
    """A step that vLLM has scheduled. ``sent`` has the transfers in its connector metadata.

    ``source`` is the caller's own record of the step, and is not read here.
    """

    number: int
    planned_s: float
    tokens: int
    sent: Sequence[TransferLease]
    source: SourceT
    seconds: float = 0.0  # How long it has computed. Known once it is received.

    @property
    def computes(self) -> bool:
        return self.tokens > 0


class Steps(Generic[SourceT]):
    """Tracks an engine's unfinished steps, and keeps each store back until its KV is computed.

    Attributes:
        number: Of the step that the engine is planning, or plans next.
        under_way: The steps before it that are neither received nor dropped, the oldest first.
        unsent: The transfers that no message has carried yet, in order.
        is_planning: The engine has begun to plan a step, and has not come to the end.
        has_dropped_step: A step is missing, and the engine may still have KV that builds on it.
        heard_s: The scheduler has the results of all transfers that ended before this time.
    """

    def __init__(self) -> None:
        self.number = 1
        self.under_way: deque[PlannedStep[SourceT]] = deque()
        self.unsent: list[TransferLease] = []
        # The transfers of dropped steps. The next message tells the workers about them.
        self._resent: list[TransferLease] = []
        self.is_planning = self.has_dropped_step = False
        self.heard_s = -math.inf
        self._received_s = -math.inf
        self._computing_s = self._tokens = 0.0

    @property
    def token_s(self) -> float:
        """How long the engine has lately taken for a token."""
        return self._computing_s / self._tokens if self._tokens else 0.0

    @property
    def oldest(self) -> int:
        """The number of the oldest step whose output is awaited, or else of the next step."""
        return self.under_way[0].number if self.under_way else self.number

    @property
    def is_computing(self) -> bool:
        """Whether a step under way may still write KV."""
        return any(step.computes for step in self.under_way)

    def begin(self) -> bool:
        """Begins the planning of a step. Returns whether the last planning was interrupted.

        If so, it also sets ``has_dropped_step``, which keeps all stores back.
        """
        was_cut, self.is_planning = self.is_planning, True
        self.has_dropped_step |= was_cut
        return was_cut

    def end_planning(self) -> None:
        """Records that the engine has planned a step to its end, so the step is not dropped."""
        self.is_planning = False

    def recover(self) -> None:
        """Lets stores start again, because no KV is left that builds on a dropped step."""
        self.has_dropped_step = False

    def add(self, lease: TransferLease, step: int | None = None) -> None:
        """Queues a transfer. ``step`` is the last that may write its blocks; None: the next one."""
        lease.step = self.number if step is None else step
        self.unsent.append(lease)

    def last_writer(self, *, has_state: bool, frees_wait: bool) -> int:
        """Returns the number of the last step that may write a block that is free now.

        A deferred store must wait for that step. Its own record cannot tell the step, because vLLM
        may have filled the block again, for the same hash. With ``frees_wait``, vLLM frees a block
        only after the last step that uses it has run.
        """
        if has_state:
            return self.number  # vLLM frees the copy of a state before the step makes it.
        return self.oldest - 1 if frees_wait else self.number - 1

    def take_ready(self, *, computes: bool, blocks: int | None = None) -> list[TransferLease]:
        """Removes and returns the queued transfers that may go to the workers with the next step.

        Loads always go. A store waits for the steps that write its blocks, also for the next step
        if that ``computes``. The stores have at most ``blocks`` blocks, and none passes a too large
        one.
        """
        own = self.number if computes else math.inf
        first = next((one.number for one in self.under_way if one.tokens), own)
        room = math.inf if blocks is None else blocks
        ready: list[TransferLease] = []
        unsent, self.unsent = self.unsent, []
        for lease in unsent:
            waits = lease.kind is LeaseKind.STORE and lease.is_open
            if waits and lease.step < first and not self.has_dropped_step:
                room -= lease.block_count
                waits = room < 0
            (self.unsent if waits else ready).append(lease)
        return ready

    def plan(
        self, source: SourceT, sent: Sequence[TransferLease], now_s: float, *, tokens: int
    ) -> PlannedStep[SourceT]:
        """Adds the step just planned, with the transfers ``sent`` in it, to ``under_way``."""
        if self._resent:
            sent, self._resent = [*self._resent, *sent], []
        self.under_way.append(step := PlannedStep(self.number, now_s, tokens, sent, source))
        self.number += 1
        return step

    def receive(self, now_s: float) -> PlannedStep[SourceT]:
        """Removes and returns the oldest step, whose output has reached the scheduler.

        Also updates the time per token, and sets when the step's transfers were delivered.
        """
        step = self.under_way.popleft()
        if step.tokens:
            step.seconds = now_s - max(step.planned_s, self._received_s)
            self._computing_s = self._computing_s * _DECAY + step.seconds
            self._tokens = self._tokens * _DECAY + step.tokens
        self.heard_s, self._received_s = step.planned_s, now_s
        for lease in step.sent:
            lease.delivered_s = now_s
        return step

    def drop(self, count: int) -> list[PlannedStep[SourceT]]:
        """Removes and returns the oldest ``count`` steps, whose outputs will never come.

        Their transfers count as sent with the next step. ``has_dropped_step`` then delays stores.
        """
        self.has_dropped_step = True
        dropped = [self.under_way.popleft() for _ in range(count)]
        self._resent += [lease for step in dropped for lease in step.sent]
        return dropped

    def extensions(
        self, late: Sequence[TransferLease], now_s: float, timeout_s: float
    ) -> Iterator[LeaseExtended]:
        """Yields an event with a later deadline for each transfer that only slow steps made late.

        A transfer's time begins when the step that carried it is received. It has run out when a
        step that was planned after its end brings no result.
        """
        for lease in late:
            is_unsent = lease.state is LeaseState.SUBMITTED and lease.kind is LeaseKind.STORE
            deadline_s = min(lease.delivered_s, now_s) + timeout_s
            if (is_unsent or lease.state is LeaseState.IN_FLIGHT) and self.heard_s < deadline_s:
                yield LeaseExtended(lease.job_id, max(deadline_s, math.nextafter(now_s, math.inf)))
