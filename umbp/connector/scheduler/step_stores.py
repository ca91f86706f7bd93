# SPDX-License-Identifier: Apache-2.0
"""Gives the core the stores of each step, also at a pause and before a preemption."""

from collections.abc import Sequence

import attrs

from umbp.connector.kv.groups import GroupRules
from umbp.connector.scheduler.admission import Starts
from umbp.connector.scheduler.capacity_misses import CapacityMisses
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.lazy import LazyStores
from umbp.connector.scheduler.stores import StorePlanner
from umbp.connector.scheduler.views import Batch, BlockTable, Request, StateOffer, Step
from umbp.fsm import RequestContext


@attrs.define(eq=False, kw_only=True)
class StepStores:
    """Says when to store what. ``StorePlanner`` and ``LazyStores`` find the blocks."""

    _driver: CoreDriver
    _rules: GroupRules
    _planner: StorePlanner
    _lazy: LazyStores | None
    _batch: Batch
    _capacity_misses: CapacityMisses
    # Whether the running requests have stored their last checkpoints in this pause.
    _has_flushed: bool = attrs.field(default=False, init=False)

    @property
    def has_more_to_flush(self) -> bool:
        """Whether a pause that keeps the connector's KV has stores left to plan."""
        has_deferred = self._lazy is not None and self._lazy.has_deferred
        return has_deferred or self._has_unstored_checkpoints()

    def plan(self, output: Step, starts: Starts, *, is_flushing: bool) -> None:
        """Plans a step's stores, the oldest first. A pause that ``is_flushing`` stores all."""
        core, give = self._driver.core, self._driver.give
        if core.leases or not core.stores_keep_up:
            for withdrawn in core.store_queue.watch(is_flushing=is_flushing):
                give(withdrawn)
        while core.postponed and (room := core.store_room()):
            if not give(self._planner.resumed(room)):
                break
        for context in starts.admitted:
            self._planner.watch(context.request_id)
        for filled in self._planner.filled(output):
            give(filled)
        if starts.handed_over or output.kv_connector_block_state.boundary_state_offloads:
            self._offer_boundaries(output, starts.handed_over)
        is_at_rest = is_flushing and not (output.num_scheduled_tokens or core.steps.is_computing)
        if is_at_rest and self._has_unstored_checkpoints():
            for request in self._batch.running:
                self._store_before_preemption(request)
        self._has_flushed = is_at_rest
        if self._lazy is not None:
            give(self._lazy.due(core.reserved_blocks))
            for event in self._lazy.flush() if is_at_rest else ():
                give(event)

    def store_victim(self) -> None:
        """Plans a store of the last window or state of the request that vLLM will preempt."""
        if self._rules.has_last_checkpoint and (victim := self._batch.victim):
            self._store_before_preemption(victim)

    def store_boundaries(
        self,
        context: RequestContext,
        offers: Sequence[StateOffer],
        table: BlockTable | None,
        scheduled: int,
    ) -> None:
        """Plans stores of the recurrent states that vLLM offers for one request."""
        for event in self._planner.boundaries(context, offers, table, scheduled):
            self._driver.give(event)
        self._capacity_misses.offered(context, offers)

    def _offer_boundaries(self, output: Step, handed_over: Sequence[RequestContext]) -> None:
        """Plans stores of the recurrent states that vLLM offers in this step.

        The states that another connector has loaded, for the requests in ``handed_over``, count as
        offered, too.
        """
        state = output.kv_connector_block_state
        offered = dict(state.boundary_state_offloads)
        for one in handed_over:
            table = state.get_block_ids(one.request_id)
            if table and (loaded := list(self._planner.loaded_states(one.source, table))):
                offered[one.request_id] = [*offered.get(one.request_id, ()), *loaded]
        # These requests have lost their blocks, which may belong to other requests by now.
        gone = set(output.preempted_req_ids or ()) | output.finished_req_ids
        # A request that computes has new blocks, and vLLM has dropped the offers of its old ones.
        gone.difference_update(output.num_scheduled_tokens)
        for request_id, offers in offered.items():
            context = self._driver.core.requests.get(request_id)
            if context is not None and request_id not in gone:
                scheduled = output.num_scheduled_tokens.get(request_id, 0)
                self.store_boundaries(context, offers, state.get_block_ids(request_id), scheduled)

    def _has_unstored_checkpoints(self) -> bool:
        """Returns whether the running requests have yet to store their last window or state.

        A pause that empties vLLM's cache preempts all running requests when the pause ends.
        """
        return (
            self._rules.has_last_checkpoint and bool(self._batch.running) and not self._has_flushed
        )

    def _store_before_preemption(self, request: Request) -> None:
        """Plans a running request's last stores, including its present window or state.

        Without that checkpoint, the request could not resume from its other blocks.
        """
        if (context := self._driver.core.requests.get(request.request_id)) is not None:
            rows = self._rules.own_lists(request.request_id)
            table = [[block.block_id for block in row] for row in rows]
            for event in self._planner.filled_at_end(context, table, goes_on=True):
                self._driver.give(event)
