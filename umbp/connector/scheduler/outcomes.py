# SPDX-License-Identifier: Apache-2.0
"""Follows what becomes of vLLM's steps. ``invalidation`` drops the KV of those that fail."""

import logging
from collections.abc import Iterable, Sequence
from typing import Final

import attrs

from umbp.connector.kv.groups import GroupRules
from umbp.connector.metadata import StepMetadata
from umbp.connector.redelivery import SchedulerMail
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.invalidation import Invalidation
from umbp.connector.scheduler.records import Start, StepRecord
from umbp.connector.scheduler.views import Step
from umbp.connector.vllm_compat.scheduler import Scheduler
from umbp.errors import UsageError
from umbp.fsm import RequestContext, TransferLease
from umbp.fsm.steps import PlannedStep, Steps

logger = logging.getLogger(__name__)

_STEPS_MAX: Final = 1024


@attrs.define(eq=False, slots=False, kw_only=True)
class Outcomes:
    """Tracks each planned step until its result comes, and discards the KV of dropped steps."""

    _driver: CoreDriver
    _rules: GroupRules
    _invalidation: Invalidation
    _scheduler: Scheduler

    def __attrs_post_init__(self) -> None:
        self._steps: Steps[StepRecord] = self._driver.core.steps
        self.mail = SchedulerMail(self._driver.core.limits.rank_count)
        # The requests that may have missed a step without a recovery. Their workers may lack the
        # ids of their blocks, and write into those of other requests.
        self._suspects: list[str] = []

    def begin_planning(self) -> None:
        """Records that vLLM begins to plan a step, and discards KV that a dropped step may taint.

        A step is dropped if its planning never ended, or its result never came. The unsent stores
        are then given up, and vLLM's prefix cache is emptied.
        """
        if self._steps.begin():
            self._give_up(has_recovered=False)
        elif self._steps.has_dropped_step:
            self._suspects = self._with_blocks(self._suspects)
            self._invalidation.drop_stores()
            if not self._suspects:
                self._drop_cache()

    def planned(
        self,
        output: Step,
        message: StepMetadata,
        sent: Sequence[TransferLease],
        admitted: Sequence[RequestContext],
    ) -> PlannedStep[StepRecord]:
        """Returns a new step under way, and adds the messages of dropped steps to ``message``.

        ``sent`` lists the step's transfers, and ``admitted`` the requests that have got blocks in
        it. Raises ``UsageError`` if the results of steps never show, so that no store can start.
        """
        if len(self._steps.under_way) > _STEPS_MAX:
            raise UsageError(
                f"vLLM has planned {_STEPS_MAX} steps, and umbp has seen the result of none; a "
                "scheduler must bind its connector itself, and get results in update_from_output"
            )
        starts = []
        if admitted and (
            output.has_sync_kv_loads
            or any(one.source.output.has_sync_kv_loads for one in self._steps.under_way)
        ):
            for context in admitted:
                # Only models with one KV cache group can have blocks rejected.
                blocks = self._rules.blocks_of(context.request_id)[0]
                known = context.source.num_computed_tokens
                starts.append(Start(context, context.generation, blocks, known))
        record, tokens = StepRecord(output, message, starts), output.total_num_scheduled_tokens
        self.mail.complete(message)
        return self._steps.plan(record, sent, self._driver.clock(), tokens=tokens)

    def number_of(self, output: Step) -> int | None:
        """Returns the number of the step under way that ``output`` belongs to, or None."""
        for step in self._steps.under_way:
            # A subclass of the scheduler may have copied the output.
            if step.source.output.num_scheduled_tokens is output.num_scheduled_tokens:
                return step.number
        return None

    def received(self, output: Step) -> None:
        """Ends a step whose result vLLM has. Earlier steps without a result count as dropped.

        If there are such steps, it gives up the unsent stores and empties vLLM's prefix cache.
        """
        if (number := self.number_of(output)) is None:
            return
        if count := number - self._steps.oldest:
            self._drop_steps(count)
        self._receive()
        if count:
            self._give_up(has_recovered=False)

    def _receive(self) -> None:
        message = self._steps.receive(self._driver.clock()).source.message
        self.mail.note_receipt(message)
        if message.only_copies:
            self._free_copied()

    def _free_copied(self) -> None:
        """Frees the blocks that vLLM keeps for its own block copies, unless a later step will."""
        later = (one.computes or one.source.message.only_copies for one in self._steps.under_way)
        if not any(later):
            self._scheduler.free_copied()

    def drop_all(self) -> None:
        """Counts all steps under way as dropped, after vLLM's recovery from a failure.

        Gives up their stores, and empties vLLM's prefix cache.
        """
        if self._steps.under_way:
            had_dropped_step, first = self._steps.has_dropped_step, self._steps.oldest
            self._drop_steps(len(self._steps.under_way))
            self._give_up(has_recovered=not had_dropped_step, first_step=first)

    def _drop_steps(self, count: int) -> None:
        self.mail.note_drop([step.source.message for step in self._steps.drop(count)])

    def _give_up(self, *, has_recovered: bool, first_step: int = 0) -> None:
        """Warns of dropped steps, gives up unsent stores, and empties vLLM's cache if it can.

        If vLLM ``has_recovered``, the stores from before ``first_step`` stay. Otherwise, umbp
        stores nothing until the requests that now have blocks have ended.
        """
        if not self._scheduler.can_evict:
            then = "nothing more, because it cannot empty the cache of this --scheduler-cls"
        elif has_recovered:
            then = "none of their KV, and empties vLLM's prefix cache"
        else:
            then = "nothing until the open requests have ended, and empties vLLM's prefix cache"
        logger.warning("vLLM has dropped the result of one or more steps: umbp stores %s", then)
        if not has_recovered:
            self._suspects = self._with_blocks(self._driver.core.requests)
        self._invalidation.drop_stores(first_step if has_recovered else 0)
        self._drop_cache()

    def _with_blocks(self, request_ids: Iterable[str]) -> list[str]:
        return [one for one in request_ids if any(self._rules.blocks_of(one))]

    def _drop_cache(self) -> None:
        if self._scheduler.can_evict:
            self._invalidation.drop_cache()
            self._free_copied()
            if not self._suspects:
                self._steps.recover()
