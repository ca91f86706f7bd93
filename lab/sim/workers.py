# SPDX-License-Identifier: Apache-2.0
"""The workers of an engine. They call the connector as vLLM's do, but compute no model."""

import pickle
import random
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs
import torch
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.utils import KVOutputAggregator
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, KVConnectorRole
from vllm.v1.outputs import KVConnectorOutput, ModelRunnerOutput

from lab.builder import runner_output
from lab.releases import vllm_is_before
from lab.sim.drafts import LateStates
from lab.sim.faults import StepFailure
from lab.sim.layers import DRAFTER, LAYERS, PASS_KINDS
from lab.sim.memory import OracleError, RankMemory, Work
from lab.sim.polling import PendingResults, join, transfer_results
from lab.sim.sibling import SiblingLoad, SiblingMetadata, part_of
from lab.sim.site import SimSite
from lab.sim.tables import WorkerTables
from umbp.connector.metadata import StepMetadata, TransferPlan, unpack_ids
from umbp.errors import BackendStalled

POISON: Final = 511
"""The token that a request gets if it has read wrong KV. It occurs in no text."""

_POLL_CHANCE: Final = 0.5


@attrs.define(eq=False)
class SimBatch:
    """A step under way.

    Attributes:
        number: Its number.
        output: vLLM's ``SchedulerOutput``.
        work: The tokens to compute for each request.
        sampling: Requests that get a token.
        weights: Version of the weights when the step was planned.
        oldest_weights: The step must not read KV of an earlier version.
        pp_rank: How many pipeline stages have run it.
        outputs: What each worker of these reports.
        result: What the scheduler receives; None before ``Workers.collect``.
        known_epoch: Every worker knew this epoch when it made its reports in ``result``.
        poisoned: Requests that have read wrong KV because a load failed.
        received: For each rank, requests whose load the rank reports as ended.
        fences: For each rank that has computed, the GPU's work that ends before the result leaves.
    """

    number: int
    output: Any
    work: list[Work]
    sampling: frozenset[str]
    weights: int
    oldest_weights: int
    pp_rank: int = 0
    outputs: list[KVConnectorOutput] = attrs.field(factory=list)
    result: Any = None
    known_epoch: int = 0
    poisoned: set[str] = attrs.field(factory=set)
    received: list[set[str]] = attrs.field(factory=list)
    fences: list[Callable[[], None]] = attrs.field(factory=list)

    @property
    def metadata(self) -> StepMetadata:
        """What umbp sends to its workers."""
        metadata = part_of(self.output.kv_connector_metadata, StepMetadata)
        assert metadata is not None
        return metadata

    @property
    def sibling_loads(self) -> Sequence[SiblingLoad]:
        """The loads that a second connector starts."""
        metadata = part_of(self.output.kv_connector_metadata, SiblingMetadata)
        return metadata.loads if metadata is not None else ()


class Workers:
    """All ranks of one engine.

    Args:
        site: Memory and pools.

    Attributes:
        spoiled: Requests that vLLM itself may let go on with another connector's failed load. Their
            answers may be wrong, but umbp must store none of their wrong KV.
        tables: Their block tables.
    """

    def __init__(self, site: SimSite) -> None:
        model = site.world.model
        self._memories = site.memories
        self._layers = site.layers
        self.connectors = []
        for config, rank, memory in zip(
            model.rank_configs, model.ranks, site.memories, strict=True
        ):
            caches = rank.plan.kv_cache_config
            names = [name for one in caches.kv_cache_groups for name in one.layer_names]
            kind = KVConnectorFactory.get_connector_class(config.kv_transfer_config)
            connector = kind(config, KVConnectorRole.WORKER, caches)
            pages = torch.frombuffer(memory.buffer, dtype=torch.int64).view(len(memory.buffer), -1)
            connector.register_kv_caches(dict.fromkeys(names, pages))
            self.connectors.append(connector)
        self.spoiled: set[str] = set()
        self.tables = WorkerTables()
        options = model.options
        self._has_drafter = model.vllm_config.speculative_config is not None
        self._is_first_runner = vllm_is_before(0, 34) and not model.vllm_config.use_v2_model_runner
        self._serialize, self._tp_size = options.serialize, options.ranks
        self._aggregator = (
            KVOutputAggregator(options.rank_count) if options.rank_count > 1 else None
        )
        self._late = {
            memory: LateStates(memory, options.pp_size)
            for memory in site.memories[: -options.ranks]
            if model.vllm_config.speculative_config is not None
        }
        # For each poisoned request, the last step that may still read its wrong KV. None: vLLM has
        # not heard of the failure yet.
        self._wrong_until: dict[str, int | None] = {}
        # One for each rank, if vLLM polls between steps.
        polls = options.transfer_polling and options.pp_size == 1
        self._pending = [PendingResults() for _ in self.connectors if polls]
        self._chance = random.Random(model.options.ranks)
        self._poll_error: BackendStalled | None = None
        # What each rank has reported in failed steps. The next result carries it.
        self._salvaged: list[tuple[int, KVConnectorOutput]] = []
        # The epoch that the workers know now, and the one that they knew at the last ``collect``.
        self._epoch = self._collected_epoch = 0

    def execute(self, batch: SimBatch) -> None:
        """Runs a step on every rank of its next pipeline stage."""
        ranks = slice(batch.pp_rank * self._tp_size, (batch.pp_rank + 1) * self._tp_size)
        memories, connectors = self._memories[ranks], self.connectors[ranks]
        self._poll_at_random()
        if self._poll_error is not None:
            raise self._poll_error
        output, metadata = batch.output, batch.output.kv_connector_metadata
        packed = pickle.dumps(metadata) if self._serialize else None
        synchronous = output.has_sync_kv_loads
        copies = [
            (one.src_block_id, one.dst_block_id) for one in output.kv_cache_block_copies or ()
        ]
        for layers in self._layers:
            layers.kind = PASS_KINDS[layers.faults.index(len(PASS_KINDS))]
        for memory, connector in zip(memories, connectors, strict=True):
            if memory in self._late:
                gone = output.finished_req_ids.union(output.preempted_req_ids or ())
                self._late[memory].begin_step(output.num_scheduled_tokens.keys(), gone)
            own = metadata if packed is None else pickle.loads(packed)
            connector.handle_preemptions(own)
            memory.prepare(output.new_block_ids_to_zero or (), copies, batch.work)
            connector.bind_connector_metadata(own)
            if synchronous:
                connector.start_load_kv(None)
        for layers, connector in zip(self._layers, self.connectors, strict=False):
            for layer in LAYERS if batch.work else ():
                if layer == DRAFTER:
                    connector.finish_forward()
                layers.run(layer, batch.work, connector.wait_for_layer_load)
        self._epoch = batch.metadata.epoch
        if batch.work:
            # The result does not wait for the drafter, which uses all blocks of the step.
            drafts = self._has_drafter and memories[-1] is self._memories[-1]
            early = [memory.stream.make_fence() for memory in memories if drafts]
            self._compute(memories, batch)
            batch.fences += early or [memory.stream.make_fence() for memory in memories]
            if not synchronous:
                self._poll_at_random()  # The sampling comes with a call of its own.
                if self._poll_error is not None:
                    raise self._poll_error
        batch.outputs += [self._finish(connector, batch) for connector in connectors]
        batch.pp_rank += 1
        for pending, said in zip(self._pending, batch.outputs, strict=False):
            pending.add(said, first_step=batch.number if synchronous else 0)

    def fail(self, batch: SimBatch, failure: StepFailure) -> None:
        """Lets the ranks that hear of a step, and have not run it, compute wrong KV for it."""
        output = batch.output
        for rank in range(len(batch.outputs), failure.heard_ranks):
            memory, connector = self._memories[rank], self.connectors[rank]
            memory.prepare(output.new_block_ids_to_zero or (), (), ())
            connector.bind_connector_metadata(output.kv_connector_metadata)
            if output.has_sync_kv_loads:
                connector.start_load_kv(None)
            for layer in LAYERS[:DRAFTER] if self._layers and batch.work else ():
                self._layers[rank].run(layer, batch.work, connector.wait_for_layer_load)
            connector.finish_forward()
            for work in batch.work:
                memory.compute(work, batch.weights, poisoned=True)
            batch.outputs.append(self._finish(connector, batch))
            if self._pending:
                self._pending[rank].add(batch.outputs[rank])
        for memory in self._memories:
            memory.stream.make_fence()()  # vLLM's recovery waits for the GPU.
        for late in self._late.values():
            late.forget()
        for rank, said in enumerate(batch.outputs):
            taken = self._pending[rank].take(batch.number) if self._pending else said
            if failure.keeps_results:
                self._salvaged.append((rank, taken))

    def collect(self, batch: SimBatch) -> None:
        """Makes the result of a step, including the transfers that have ended since the last."""
        assert len(batch.outputs) == len(self.connectors)
        for fence in batch.fences:
            fence()
        batch.known_epoch = batch.metadata.epoch
        if self._pending:
            self._poll_at_random()
            batch.outputs = [pending.take(batch.number) for pending in self._pending]
            batch.known_epoch, self._collected_epoch = self._collected_epoch, self._epoch
        while self._salvaged:
            rank, earlier = self._salvaged.pop()
            join(earlier, batch.outputs[rank])
            batch.outputs[rank] = earlier
        batch.received = [set(output.finished_recving or ()) for output in batch.outputs]
        results = [self._result(batch, output) for output in batch.outputs]
        batch.result = self._aggregator.aggregate(results) if self._aggregator else results[0]
        failed = batch.result.kv_connector_output.invalid_block_ids
        for work in batch.work:
            if work.request_id in batch.poisoned and not self._may_be_wrong(work, batch, failed):
                raise OracleError(f"{work.request_id} read a failed load that no rank reported")

    def _poll_at_random(self) -> None:
        """Makes each worker poll with a certain chance."""
        for pending, connector in zip(self._pending, self.connectors, strict=False):
            if self._chance.random() < _POLL_CHANCE:
                try:
                    pending.poll(connector)
                except BackendStalled as error:
                    # vLLM raises it in the next step.
                    self._poll_error = error

    def settle(self, batch: SimBatch, last_number: int) -> None:
        """Records that the scheduler has received the results of a step.

        Args:
            batch: The step.
            last_number: Number of the last step that the scheduler planned without them.
        """
        for request_id in batch.poisoned:
            if self._wrong_until.get(request_id, 0) is None:
                self._wrong_until[request_id] = last_number

    def close(self) -> None:
        """Shuts every rank's connector down."""
        for connector in self.connectors:
            connector.shutdown()

    def _compute(self, memories: Sequence[RankMemory], batch: SimBatch) -> None:
        """Runs the forward pass. In each layer, all requests write their KV before any reads."""
        ages = {}
        for work in batch.work:
            poisoned = work.request_id in batch.poisoned  # Earlier in the pipeline.
            for memory in memories:
                age = memory.age(work)
                ages[work, memory] = batch.weights if age is None else min(age, batch.weights)
                memory.launch(work)
                memory.compute(work, ages[work, memory], poisoned=poisoned)
        while (wrong := self._find_wrong(memories, batch)) is not None:
            batch.poisoned.add(wrong.request_id)
            self._wrong_until[wrong.request_id] = None
            for memory in memories:
                memory.compute(wrong, ages[wrong, memory], poisoned=True)
        for (work, memory), age in ages.items():
            if work.request_id in batch.poisoned:
                continue
            if age < batch.oldest_weights:
                raise OracleError(
                    f"step {batch.number}: {work.request_id} reads KV of weights {age}, after a "
                    f"reset for weights {batch.oldest_weights}"
                )
            if (work.accepted or work.rejected) and memory in self._late:
                self._late[memory].put_off(work, age)

    def _find_wrong(self, memories: Sequence[RankMemory], batch: SimBatch) -> Work | None:
        """Returns a further request that reads wrong KV. Raises an error unless it may."""
        for work in batch.work:
            for memory in memories if work.request_id not in batch.poisoned else ():
                if (problem := memory.check(work, is_computed=True)) is None:
                    continue
                lost = (one.lost for one in batch.sibling_loads)
                if self._may_be_wrong(
                    work, batch, _synchronous_blocks(batch.metadata).union(*lost)
                ):
                    return work
                raise OracleError(f"step {batch.number}: {problem}")
        return None

    def allow_wrong_kv(self, request_id: str, step: int) -> None:
        """Lets a request read wrong KV in a step whose output vLLM will drop."""
        if (until := self._wrong_until.get(request_id, 0)) is not None:
            self._wrong_until[request_id] = max(until, step)

    def _may_be_wrong(
        self, work: Work, batch: SimBatch, blocks: "frozenset[int] | set[int]"
    ) -> bool:
        """Says whether a request may read wrong KV because vLLM will learn of its failed load."""
        if work.request_id in self.spoiled or work.has_any(blocks):
            return True
        until = self._wrong_until.get(work.request_id, 0)
        return until is None or batch.number <= until

    def _finish(self, connector: KVConnectorBase_V1, batch: SimBatch) -> KVConnectorOutput:
        if not batch.output.has_sync_kv_loads:
            connector.start_load_kv(None)
        # vLLM takes the results before its drafter runs, and ends the step after it. Its first
        # model runner never ends the step on earlier pipeline stages, which have no drafter.
        is_last = connector in self.connectors[-self._tp_size :]
        defers = self._has_drafter and bool(batch.work) and (is_last or self._is_first_runner)
        if not defers:
            connector.wait_for_save()
        output = transfer_results(connector, batch.output.finished_req_ids)
        output.kv_connector_worker_meta = connector.build_connector_worker_meta()
        if defers and is_last:
            connector.wait_for_save()
        if is_last or not defers:
            connector.clear_connector_metadata()
        return output

    @staticmethod
    def _result(batch: SimBatch, output: KVConnectorOutput) -> ModelRunnerOutput:
        ids = [work.request_id for work in batch.work]
        sampled = []
        for work in batch.work:
            tokens = list(map(work.text.token, range(work.end - work.accepted, work.end + 1)))
            if work.request_id in batch.poisoned:
                tokens[0] = POISON
            sampled.append(tokens if work.request_id in batch.sampling else [])
        return runner_output(ids, sampled, output)


def _synchronous_blocks(metadata: StepMetadata) -> frozenset[int]:
    """Returns the destinations of this step's synchronous loads."""
    plans: list[TransferPlan] = [*metadata.loads, *metadata.refused]
    return frozenset(
        int(block_id)
        for plan in plans
        if plan.synchronous
        for part in plan.parts
        for block_id in unpack_ids(part.block_ids)
    )
