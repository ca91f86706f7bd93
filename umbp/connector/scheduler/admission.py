# SPDX-License-Identifier: Apache-2.0
"""Tells the core which requests vLLM has given blocks, and plans their loads."""

import logging
from collections.abc import Sequence
from typing import Final, NamedTuple

import attrs

from umbp.connector.kv.groups import GroupRules
from umbp.connector.metadata import PlanPart, TransferPlan, pack_ids
from umbp.connector.scheduler import facts
from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.connector.scheduler.capacity_misses import CapacityMisses
from umbp.connector.scheduler.doubtful import DoubtfulKv
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.miss_explainer import MissExplainer
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.reusable import ALL
from umbp.connector.scheduler.views import BlockTable
from umbp.connector.vllm_compat.scheduler import is_isolated
from umbp.errors import UsageError
from umbp.fsm import (
    BlocksGranted,
    ComputeAdmitted,
    LoadAdmitted,
    LoadRefused,
    OtherLoadAdmitted,
    RequestContext,
    RequestState,
)

logger = logging.getLogger(__name__)


class Starts(NamedTuple):
    """The requests that have got blocks in a step.

    Attributes:
        handed_over: Those whose KV another connector has loaded.
        any_computes: One of them computes in this step. ``admitted`` may lack it, if it is an idle
            streaming prompt that the core has forgotten.
    """

    admitted: Sequence[RequestContext] = ()
    handed_over: Sequence[RequestContext] = ()
    any_computes: bool = False


_NO_STARTS: Final = Starts()


@attrs.define(eq=False, slots=False)
class Admission:
    """Plans the load of a request that has got blocks, or tells the core that it computes."""

    _driver: CoreDriver
    _rules: GroupRules
    _options: AdmissionOptions
    _overlap: OverlapPlanner | None
    _capacity_misses: CapacityMisses
    _explainer: MissExplainer | None
    _doubtful: DoubtfulKv
    # The requests that have got blocks in the step that vLLM is planning, and whether any computes.
    admitted: list[RequestContext] = attrs.field(factory=list, init=False)
    _any_computes: bool = attrs.field(default=False, init=False)
    # The requests that have got blocks to compute, and whether each had KV before.
    starting: list[tuple[RequestContext, bool]] = attrs.field(factory=list, init=False)

    def admit(self, context: RequestContext | None, table: BlockTable, external: int) -> None:
        """Plans to load ``external`` tokens, or tells the core that the request will compute.

        Implements ``update_state_after_alloc``. A load that does not fit the lookup's hit, or that
        the core refuses, is reported to vLLM as failed. If this step must read it, raises
        ``UsageError``. ``context`` is None if the core does not know the request.
        """
        self._any_computes |= not external
        if context is not None:
            self._admit(context, table, external)
            self.admitted.append(context)

    def _admit(self, context: RequestContext, table: BlockTable, external: int) -> None:
        request_id, request = context.request_id, context.source
        if not external:
            self._driver.give(BlocksGranted(request_id))
            self.starting.append((context, bool(request.num_computed_tokens)))
            return
        begin, hit = context.load_begin_tokens, context.hit
        is_promised = context.object_pin is not None
        end = begin + external
        found = 0 if hit is None else hit.end_tokens
        parts = self._rules.load_parts(hit, request_id, table, begin) if found == end else None
        if found != end:
            logger.error(
                "%s: vLLM gave blocks for %d tokens, but the lookup found %d",
                context.identity,
                end,
                found,
            )
        if parts is not None and self._driver.give(
            LoadAdmitted(
                request_id,
                begin,
                end,
                parts,
                synchronous=not self._options.load_async,
                missing_blocks=facts.missing_blocks(self._rules, request, table),
                may_overlap=self._overlap is not None and self._overlap.is_active,
            )
        ):
            if is_promised:
                self.starting.append((context, False))
        elif is_promised:
            raise UsageError(
                f"{context.identity}: vLLM changed a load that its step will read, so the "
                "engine stops; set option load_overlap to false, and report this"
            )
        else:
            self._refuse(context, table)

    def follow_other_load(self) -> None:
        """Tells the core if the last request in ``starting`` waits for another connector's load.

        That request then leaves ``starting``. It counts against the batch from now on, and not only
        from the end of the step.
        """
        if facts.is_loading(self.starting[-1][0].source):
            self._park(self.starting.pop()[0])

    def _park(self, context: RequestContext) -> None:
        rows = self._rules.own_lists(context.request_id)
        table = [[block.block_id for block in row] for row in rows]
        missing = facts.missing_blocks(self._rules, context.source, table)
        self._driver.give(OtherLoadAdmitted(context.request_id, missing))

    def forget_finished(self) -> None:
        """Drops the requests that have ended since an exception cut their step short."""
        self.starting = [one for one in self.starting if not one[0].source.is_finished()]

    def start(self, *, has_sync_loads: bool) -> Starts:
        """Tells the core which of a step's requests start, and counts their misses.

        ``admit`` cannot do this, because vLLM sets ``num_computed_tokens`` only after ``admit``.
        """
        any_computes, self._any_computes = self._any_computes or bool(self.starting), False
        if not self.admitted:
            return Starts(any_computes=True) if any_computes else _NO_STARTS
        admitted, self.admitted = self.admitted, []
        # A request that starts loses the answer to its lookup.
        answered = [bool(one.hit) or one.hit_end_tokens > one.local_tokens for one in admitted]
        if self._explainer is not None:
            self._explainer.admitted(admitted)
        handed_over = self._start_computing(has_sync_loads=has_sync_loads)
        for context, was_answered in zip(admitted, answered, strict=True):
            self._capacity_misses.admitted(context, was_answered=was_answered)
        return Starts(admitted, handed_over, any_computes)

    def _start_computing(self, *, has_sync_loads: bool) -> list[RequestContext]:
        """Gives ``ComputeAdmitted``. Returns the requests that another connector has loaded."""
        starting, self.starting = self.starting, []
        handed_over = []
        for context, had_kv in starting:
            request = context.source
            if facts.is_loading(request):
                self._park(context)
                continue
            computed, unstored, store_end = request.num_computed_tokens, 0, 0
            if context.is_admitted:
                # It has loaded, or goes on with the next piece of a streaming prompt.
                unstored = computed
                store_end = self._options.store_end(request) if context.store_end_tokens else 0
            elif had_kv or has_sync_loads:
                unstored = max(0, computed - context.load_begin_tokens)
                if unstored and had_kv:
                    handed_over.append(context)
            # A later piece of a streaming prompt can lower the limit of the lookup.
            stores_nothing = is_isolated(request) or request in self._doubtful
            end = 0 if stores_nothing else self._options.reusable.end_tokens(request)
            limit = None if end == ALL else end
            self._driver.give(
                ComputeAdmitted(context.request_id, computed, unstored, store_end, limit)
            )
        return handed_over

    def _refuse(self, context: RequestContext, table: BlockTable) -> None:
        """Queues a load that the workers will report as failed, so that vLLM computes the KV."""
        parts = []
        for group in self._rules.groups:
            # Leave out the blocks of vLLM's own hit, because other requests may share them.
            ids = table[group.index][context.load_begin_tokens // group.block_tokens :]
            parts.append(PlanPart(group.index, 0, b"", pack_ids(ids)))
        # The epoch does not matter, because the load reads nothing.
        plan = TransferPlan(
            self._driver.core.next_id(), context.request_id, 0, parts, not self._options.load_async
        )
        self._driver.refused_loads.append(plan)
        self._driver.refused_events += 1
        if context.state is RequestState.ANSWERED:
            self._driver.give(LoadRefused(context.request_id))
