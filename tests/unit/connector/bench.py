# SPDX-License-Identifier: Apache-2.0
"""A scheduler's side on a bench: fakes all around it, and a clock that is set by hand."""

from typing import Any
from unittest import mock

import attrs

from umbp.connector.kv.groups import GroupRules
from umbp.connector.metadata import RankResult, StepMetadata, WorkerMetadata
from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.connector.scheduler.side import SchedulerSide
from umbp.connector.vllm_compat.scheduler import ForeignScheduler, VllmScheduler
from umbp.fsm import Core, CoreLimits

from .fakes import (
    UNIT_TOKENS,
    FakeLookups,
    FakePool,
    FakeRequest,
    FakeScheduler,
    block_hash,
    one_group_rules,
    step_output,
)


class _PromptSide(SchedulerSide):
    """Gets the result of each step just before it plans one more than may be under way."""

    def step_metadata(self, output: Any) -> StepMetadata:
        while len(self.core.steps.under_way) >= self._steps_under_way:
            self.step_received(self.core.steps.under_way[0].source.output)
        return super().step_metadata(output)


class Bench:
    """A scheduler's side with all that is around it, and a clock that is set by hand.

    ``is_foreign``: the engine has a ``--scheduler-cls`` that is not derived from vLLM's.
    """

    def __init__(
        self,
        *,
        ranks: int = 1,
        blocks: int = 64,
        rules: GroupRules | None = None,
        strict: bool = True,
        is_foreign: bool = False,
        **options: Any,
    ) -> None:
        self.now_s = 0.0
        self.pool = FakePool(blocks)
        self.lookups = FakeLookups()
        limits = {
            name: options.pop(name)
            for name in (
                "lazy_blocks_max",
                "lookup_block_s",
                "pinned_blocks_max",
                "quarantine_s",
                "transfer_timeout_s",
            )
            if name in options
        }
        shared = options.get("shared_epoch")
        self.core = Core(
            CoreLimits(hash_tokens=UNIT_TOKENS, rank_count=ranks, **limits),
            shared.current() if shared is not None else 0,
        )
        names = [field.name for field in attrs.fields(AdmissionOptions)]
        admission = {name: options.pop(name) for name in names if name in options}
        self.side = _PromptSide(
            self.core,
            self.lookups,
            options=AdmissionOptions(**admission),
            strict=strict,
            clock=lambda: self.now_s,
            **options,
        )
        self.scheduler = FakeScheduler(self.pool)
        scheduler = ForeignScheduler() if is_foreign else VllmScheduler(self.scheduler)
        self.side.bind(rules or one_group_rules(), self.pool, scheduler)
        self.ranks = ranks

    def store_hashes(self, count: int) -> None:
        self.lookups.stored |= {block_hash(index) for index in range(count)}

    def ask(self, request: FakeRequest, local_tokens: int) -> tuple[int | None, bool]:
        """Returns umbp's matched tokens, with None also if umbp stops the queue at this request."""
        manager = self.scheduler.kv_cache_manager
        assert manager.allocate_slots(request), "vLLM would ask only in the next step"
        self.scheduler.requests[request.request_id] = request
        answer = self.side.matched_tokens(request, local_tokens)
        return answer if manager.allocate_slots(request) else (None, False)

    def admit(self, request: FakeRequest, local_tokens: int = 0) -> list[int]:
        """Lets vLLM ask and allocate; returns the request's blocks."""
        external, _ = self.ask(request, local_tokens)
        assert external is not None
        table = self.pool.take(-(-request.num_tokens // UNIT_TOKENS))
        self.side.admitted(request, (table,), external)
        if not external:
            # vLLM writes it down when it has admitted the request, and before it builds metadata.
            request.num_computed_tokens = local_tokens
        return table

    def run(self, output: Any) -> StepMetadata:
        """Plans a step, and an idle one after its result. Returns the first with all stores."""
        metadata = self.side.step_metadata(output)
        metadata.stores += self.idle_step().stores
        return metadata

    def run_prompt(self, request: FakeRequest, table: list[int]) -> StepMetadata:
        """Schedules the rest of a prompt in one step."""
        left = request.num_prompt_tokens - request.num_computed_tokens
        metadata = self.run(step_output({request.request_id: left}, {request.request_id: table}))
        request.num_computed_tokens = request.num_prompt_tokens
        return metadata

    def fail_in_step(self, request: FakeRequest, table: list[int], loaded_tokens: int) -> None:
        """Runs the step with a request's synchronous load, which fails on every rank."""
        request.num_computed_tokens = loaded_tokens
        name, left = request.request_id, request.num_prompt_tokens - loaded_tokens
        output = step_output({name: left}, {name: table})
        output.has_sync_kv_loads = True
        blocks = [[self.pool.blocks[block] for block in table]]
        with mock.patch.object(GroupRules, "blocks_of", return_value=blocks):
            (load,) = self.side.step_metadata(output).loads
        self.side.reject_blocks(set(table[: loaded_tokens // UNIT_TOKENS]))
        self.report(load.job_id, succeeded=False)

    def report(self, job_id: int, *, succeeded: bool = True, **fields: Any) -> None:
        """Lets every rank report its result."""
        for rank in range(self.ranks):
            answer = RankResult(job_id, rank, succeeded, **fields)
            self.side.take_worker_metadata(WorkerMetadata([answer]))

    def idle_step(self, **fields: Any) -> StepMetadata:
        return self.side.step_metadata(step_output({}, **fields))
