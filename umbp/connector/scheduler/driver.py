# SPDX-License-Identifier: Apache-2.0
"""Gives events to ``umbp.fsm.Core``, and carries out the commands that it returns.

Some commands have a reply, such as the answer of a backend in this process. One loop gives each
reply to the core before the next command, so the driver is never entered while it performs one.
"""

import logging
from collections.abc import Callable, Sequence

import attrs

from umbp.connector.metadata import StepMetadata, TransferPlan, plan_of
from umbp.connector.scheduler.block_pool import BlockPins
from umbp.connector.scheduler.lazy import LazyStores
from umbp.connector.scheduler.lookups import OpenLookups
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.retention import RetentionLink
from umbp.errors import UmbpError
from umbp.fsm import (
    AdmissionAsked,
    CancelTransfer,
    Command,
    Compute,
    Core,
    Delay,
    DropLookup,
    Event,
    LeaseKind,
    LeaseSent,
    LeaseState,
    Load,
    LoadMode,
    LoadPromised,
    NotePhase,
    NoteReset,
    NoteTransfer,
    PinBlocks,
    PinObjects,
    ReleasePins,
    StartLoad,
    StartLookup,
    StartStore,
    StoreWithdrawn,
    TransferLease,
    Verdict,
)
from umbp.fsm.admission import unread_loads

logger = logging.getLogger(__name__)


@attrs.define(eq=False, slots=False)
class CoreDriver:
    """Gives events to ``umbp.fsm.Core``, and carries out the commands that it returns."""

    core: Core
    clock: Callable[[], float]
    _pins: BlockPins
    _lookups: OpenLookups | None
    _lazy: LazyStores | None
    _strict: bool
    _retention: RetentionLink
    _overlap: OverlapPlanner | None
    # vLLM waits for these loads, so they must fail in the next step.
    refused_loads: list[TransferPlan] = attrs.field(factory=list, init=False)
    refused_events: int = attrs.field(default=0, init=False)
    # What the next message to the workers must contain.
    _promised: list[TransferLease] = attrs.field(factory=list, init=False)
    _cancels: list[int] = attrs.field(factory=list, init=False)

    def give(self, event: Event | None) -> bool:
        """Gives an event to the core, and carries out the core's commands. Ignores None.

        Returns False if the core refused the event. A refused event changes nothing.
        """
        if event is None:
            return True
        try:
            commands = self.core.step(event, self.clock())
        except UmbpError as error:
            self._note_refusal(error)
            return False
        if commands:
            self._perform(commands)
        return True

    def ask(self, event: AdmissionAsked) -> Verdict | None:
        """Returns whether a waiting request loads, computes or waits, as the core decides.

        Also carries out the core's other commands. Returns None if the core refuses the event.
        """
        commands = self._step(event)
        if len(commands) == 1 and isinstance(commands[0], Verdict):
            return commands[0]  # Nearly every step comes here.
        return self._perform(commands)

    def withdraw_stores(self, is_wrong: Callable[[TransferLease], bool]) -> None:
        """Gives up each store that the workers have not heard of and that ``is_wrong`` selects."""
        for lease in self.core.steps.unsent:
            if lease.kind is LeaseKind.STORE and lease.is_open and is_wrong(lease):
                self.give(StoreWithdrawn(lease.job_id))

    def take_answers(self, wait_s: float) -> None:
        """Gives the answers to lookups to the core. Waits at most ``wait_s`` for the first."""
        if self._lookups is not None:
            for event in self._lookups.answers(wait_s):
                self.give(event)

    def tick(self) -> None:
        """Has the core handle each passed deadline of a lookup or transfer, and runs its commands.

        First takes the answers that have come, and extends the deadlines that slow steps excuse.
        """
        now_s = self.clock()
        if self.core.deadlines.may_be_due(now_s):
            # A step may take longer than a lookup may, and no one reads answers meanwhile.
            self.take_answers(0.0)
            late, timeout_s = self.core.late_leases(now_s), self.core.limits.transfer_timeout_s
            for event in self.core.steps.extensions(late, now_s, timeout_s):
                self.give(event)
        commands = self.core.tick(now_s)
        if commands:
            self._perform(commands)

    def _step(self, event: Event) -> Sequence[Command]:
        try:
            return self.core.step(event, self.clock())
        except UmbpError as error:
            self._note_refusal(error)
            return ()

    def _note_refusal(self, error: UmbpError) -> None:
        self.refused_events += 1
        if self._strict:
            raise error
        logger.error("%s", error)

    def _perform(self, commands: Sequence[Command]) -> Verdict | None:
        """Carries out commands, and those that their replies cause. Returns the verdict, if any."""
        lookups, verdict, stack = self._lookups, None, [*reversed(commands)]
        while stack:
            reply: Event | None = None
            match command := stack.pop():
                case NotePhase():
                    self._retention.note_phase(command)
                case NoteTransfer(lease=lease):
                    self._retention.note_transfer(lease)
                case Delay() | Compute() | Load():
                    verdict = command
                case PinObjects(request=request):
                    assert self._overlap is not None, "only its facts make the core pin"
                    reply = self._overlap.pin(request)
                case StartLookup():
                    if lookups is not None:
                        reply = lookups.start(command)
                case DropLookup(question_id=question_id):
                    if lookups is not None:
                        lookups.drop(question_id)
                case StartLoad(lease=lease):
                    reply = self._start_load(lease)
                case StartStore(lease=lease):
                    self._pins.pin(lease)
                    lazy = self._lazy if lease.is_deferred else None
                    self.core.steps.add(lease, lazy.last_step() if lazy else None)
                    self._retention.note_store(lease)
                case PinBlocks(lease=lease):
                    if lease.ranks_stalled:
                        logger.warning("%s has stalled; its blocks stay in use", lease.identity)
                    self._pins.pin(lease)
                case CancelTransfer(lease=lease):
                    logger.warning(
                        "%s took longer than timeout_ms and was cancelled", lease.identity
                    )
                    self._cancels.append(lease.job_id)
                case ReleasePins(lease=lease):
                    self._pins.release(lease)
                    if self._lazy is not None and lease.is_deferred:
                        self._lazy.put_back(lease)
                case NoteReset():
                    self._retention.note_reset()
            if reply is not None:
                stack += reversed(self._step(reply))
        return verdict

    def _start_load(self, lease: TransferLease) -> LoadPromised | None:
        if lease.mode is not LoadMode.IN_STEP:
            self.core.steps.add(lease)
            return None
        # It goes into the step's message at once, so that no deadline can take it back.
        self._promised.append(lease)
        return LoadPromised(lease.job_id)

    def take_metadata(
        self, *, computes: bool, starts_requests: bool, is_flushing: bool
    ) -> tuple[StepMetadata, list[TransferLease]]:
        """Returns a step's message for the workers, and its transfers, which now count as sent.

        ``computes`` says whether the step schedules tokens, and ``starts_requests`` whether a
        request starts in it. While a pause ``is_flushing``, no limit keeps a store back.
        """
        cancels, self._cancels = self._cancels, []
        refused, self.refused_loads = self.refused_loads, []
        sent, self._promised = self._promised, []
        metadata = StepMetadata(
            self.core.epoch, cancels=cancels, refused=refused, number=self.core.steps.number
        )
        for lease in self._take_ready(computes, is_flushing) if self.core.steps.unsent else ():
            if lease.state is LeaseState.SUBMITTED:
                sent.append(lease)
                self.give(LeaseSent(lease.job_id))
            elif lease.kind is LeaseKind.LOAD:
                # The core has given up this load. Its blocks are not pinned, so it must not start.
                # vLLM still waits for it, so the workers must report it as failed.
                refused.append(plan_of(lease))
        for lease in sent:
            plans = metadata.loads if lease.kind is LeaseKind.LOAD else metadata.stores
            plans.append(plan_of(lease))
        if self._overlap is not None and self.core.loads:
            stores = [lease for lease in sent if lease.kind is LeaseKind.STORE]
            metadata.unread = unread_loads(self.core, stores, starts_requests=starts_requests)
        return metadata, sent

    def _take_ready(self, computes: bool, is_flushing: bool) -> list[TransferLease]:
        blocks = self.core.store_queue.sendable_blocks(is_flushing=is_flushing)
        return self.core.steps.take_ready(computes=computes, blocks=blocks)
