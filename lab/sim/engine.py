# SPDX-License-Identifier: Apache-2.0
"""One engine: vLLM's scheduler, umbp's connector objects, and simulated workers.

A step takes three calls: ``schedule`` plans it, ``execute`` lets the workers run it, and
``complete`` hands their results to the scheduler. With asynchronous scheduling or pipeline stages,
several steps may be under way. Each pipeline stage runs them in order, at its own pace.
"""

import time
import zlib
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from vllm.v1.core.kv_cache_utils import get_block_hash, get_group_id
from vllm.v1.outputs import DraftTokenIds
from vllm.v1.request import RequestStatus

from lab.builder import make_request, make_scheduler
from lab.releases import foreign_scheduler, recover, vllm_is_before
from lab.sim.adapters import AdapterReader
from lab.sim.audit import Audit
from lab.sim.drafts import Verifier
from lab.sim.faults import StepFailure
from lab.sim.memory import OracleError, Work
from lab.sim.options import ModelKind
from lab.sim.requests import EncodedRequest, RequestId, SimRequest, media_in
from lab.sim.sibling import part_of
from lab.sim.site import SimSite, SimWorld, building_at
from lab.sim.text import text_of_request
from lab.sim.workers import SimBatch, Workers
from umbp.connector.connector import UMBPConnector
from umbp.errors import BackendStalled

STEP_S: Final = 0.01
"""How long a step takes."""
_REAL_REST_S: Final = (0.0005, 0.05)
"""Each idle step of an engine with real pools waits longer by the first time, up to the second."""


class NoProgress(OracleError):
    """An engine still has work, but none of its requests gets any further."""


class SimEngine:
    """An engine in a simulated world.

    If a check fails, it raises ``OracleError``. Any other exception comes from vLLM or umbp and is
    a bug, too.

    Args:
        world: Time, faults, objects and the model.

    Attributes:
        scheduler: vLLM's scheduler.
        requests: Every request so far as its client sees it, in order.
        steps: Steps scheduled so far.
        stopped: A pool has stalled, and the engine has stopped for good.
        trace: Checksum of what every step planned, in which blocks, and what the workers reported.
    """

    def __init__(self, world: SimWorld) -> None:
        self.world = world
        model, options = world.model, world.model.options
        self.options = options
        self.site = SimSite.make(world)
        kind = model.vllm_config.scheduler_config.get_scheduler_cls()
        if options.has_foreign_scheduler:
            kind = foreign_scheduler(kind)
        with building_at(self.site):
            self.workers = Workers(self.site)
            self.scheduler = make_scheduler(
                model.vllm_config, model.kv_cache_config, kind, has_stats=options.has_metrics
            )
        connector = part_of(self.scheduler.connector, UMBPConnector)
        assert connector is not None
        self.connector = connector
        if (adapters := connector.scheduler_side.adapters) is not None:
            adapters._readers = AdapterReader(world)  # type: ignore[assignment]
        self.audit = Audit(self.scheduler, connector, world)
        self.requests: list[SimRequest] = []
        self.steps = 0
        self.stopped = False
        self.trace = 0
        self._live: dict[str, SimRequest] = {}
        self._batches: deque[SimBatch] = deque()
        self._idle_steps = 0
        self._drafts: int = model.vllm_config.num_speculative_tokens
        self._verifier = Verifier(world.faults)
        # After a reset no request may read KV of earlier weights than these.
        self._oldest_weights = 0
        world.oracle.learn_epoch(self.epoch, world.weights)

    # ------------------------------------------------------------ clients

    def add(
        self,
        prompt: Sequence[int],
        max_tokens: int,
        *,
        request_id: str | None = None,
        sampling: Mapping[str, Any] | None = None,
        **fields: Any,
    ) -> SimRequest:
        """Adds a request.

        Args:
            prompt: Token ids.
            max_tokens: Length of the answer.
            request_id: Its id. Reuse one only if its request has ended, and no step has it now.
            sampling: Further arguments of vLLM's ``SamplingParams``.
            fields: Further arguments of vLLM's ``Request``, such as its priority.
        """
        if request_id is None:
            request_id = f"request-{next(self.world.request_numbers)}"
        name = RequestId(request_id)
        if self.options.prunes_videos:
            fields = {"mm_features": media_in(prompt), **fields}
        fields["arrival_time"] = float(len(self.requests))  # vLLM sorts waiting requests by it.
        hasher = self.world.model.hasher
        source = make_request(
            name, list(prompt), max_tokens, hasher, sampling=sampling, kind=EncodedRequest, **fields
        )
        request = SimRequest(name, source, text_of_request(source), len(prompt))
        self.scheduler.add_request(source)
        self.requests.append(request)
        self._live[name] = request
        self.workers.spoiled.discard(name)
        return request

    def live(self) -> list[SimRequest]:
        """Returns the requests whose clients are waiting, in order."""
        return list(self._live.values())

    def abort(self, request_id: str) -> None:
        """Disconnects a client, so that vLLM aborts its request."""
        request = self._live.pop(request_id, None)
        if request is not None:
            request.aborted = request.finished = True
            self.scheduler.finish_requests(request_id, RequestStatus.FINISHED_ABORTED)

    def reset(self, *, running: bool = False, connector: bool = True) -> bool:
        """Empties vLLM's prefix cache.

        Args:
            running: Starts all requests over.
            connector: Changes the weights first, and empties the store, too.

        Returns:
            What vLLM returns: False if blocks were in use.
        """
        self.world.weights += connector
        try:
            succeeded = bool(self.scheduler.reset_prefix_cache(running, reset_connector=connector))
        except RuntimeError:
            # vLLM raises when a transfer holds blocks after it has preempted everything.
            if not running:
                raise
            succeeded = False
        if connector and succeeded:
            self._oldest_weights = self.world.weights
        self.world.oracle.learn_epoch(self.epoch, self.world.weights)
        self.audit.after_reset()
        return succeeded

    def forget(self, keeps: Callable[[bytes], bool] | None = None) -> None:
        """Evicts all blocks that no request uses from vLLM's prefix cache, but not from the store.

        In a real engine, other requests that need the blocks have the same effect.

        Args:
            keeps: Says by its hash whether a block of full attention stays.
        """
        pool, groups = self.scheduler.kv_cache_manager.block_pool, self.world.model.groups

        def stays(key: Any) -> bool:
            if keeps is None or key is None:
                return False
            return groups[get_group_id(key)].is_full and keeps(get_block_hash(key))

        free = (block for block in pool.blocks if not block.ref_cnt)
        pool.evict_blocks({block.block_id for block in free if not stays(block.block_hash)})

    # ------------------------------------------------------------ steps

    @property
    def epoch(self) -> int:
        """The epoch of the connector, which every reset raises."""
        return self.connector.scheduler_side.core.epoch

    @property
    def pending(self) -> int:
        """Steps under way."""
        return len(self._batches)

    @property
    def loads_arriving(self) -> int:
        """Loads that ranks have reported as safe to use although some bytes are still to come."""
        leases = self.connector.scheduler_side.core.leases.values()
        return sum(bool(lease.ranks_arriving) for lease in leases)

    def has_work(self) -> bool:
        """Says whether vLLM would run another step."""
        return bool(self._batches) or self.scheduler.has_requests()

    def counters(self) -> dict[str, int]:
        """Returns umbp's counters."""
        return self.connector.scheduler_side.counters()

    def schedule(self) -> SimBatch:
        """Plans a step."""
        output = self.scheduler.schedule()
        self.steps += 1
        work, sampling = [], []
        table_of = self.workers.tables.update(output)
        by_group = getattr(output, "mamba_prefill_checkpoints", None) or {}  # Since vLLM 0.36.
        for request_id, count in output.num_scheduled_tokens.items():
            request = self.scheduler.requests[request_id]
            end = request.num_computed_tokens
            text = self._live[request_id].text
            own = {index: one[request_id] for index, one in by_group.items() if request_id in one}
            table, samples = table_of[request_id], not request.is_prefill_chunk
            planned = Work(request_id, text, end - count, end, table, 0, 0, own, samples)
            if self._drafts:
                drafts = len(output.scheduled_spec_decode_tokens.get(request_id, ()))
                planned = self._verifier.verify(planned, drafts, (request, request.num_preemptions))
            work.append(planned)
            self.world.oracle.learn(request.block_hashes, text)
            if samples:
                sampling.append(request_id)
        weights = self.world.weights
        self.world.oracle.learn_epoch(self.epoch, weights)
        batch = SimBatch(
            self.steps, output, work, frozenset(sampling), weights, self._oldest_weights
        )
        self._batches.append(batch)
        self._follow_sibling(batch)
        tables = [(str(one.request_id), one.begin, one.end, one.table) for one in work]
        self.trace = zlib.crc32(repr(tables).encode(), self.trace)
        self.audit.after_schedule(batch)
        return batch

    def _follow_sibling(self, batch: SimBatch) -> None:
        for load in batch.sibling_loads:
            request = self.scheduler.requests[load.work.request_id]
            self.world.oracle.learn(request.block_hashes, load.work.text)
        if self.options.sibling is None or self.options.sibling.load_async:
            return
        # vLLM repairs only the request that has loaded, and only if no later step is under way.
        # With a window it repairs none, and those that build on the load lack its blocks.
        # Since 0.36, it repairs all that have a lost block.
        slides, is_old = self.options.kind is ModelKind.SLIDING, vllm_is_before(0, 36)
        for load in (load for one in self._batches for load in one.sibling_loads if load.lost):
            for work in batch.work:
                has_lost, name = work.has_any(load.lost), work.request_id
                is_own = name == load.work.request_id and not slides
                is_repaired = is_own and self.depth == 1 if is_old else has_lost
                if (slides or has_lost) and not is_repaired:
                    self.workers.spoiled.add(name)
                elif has_lost and not is_old:
                    self.workers.allow_wrong_kv(name, batch.number)

    def execute(self, pp_rank: int = 0) -> None:
        """Lets a pipeline stage run its next step, if the one before it has run that step."""
        batch = next((one for one in self._batches if one.pp_rank == pp_rank), None)
        if batch is not None and not self.stopped:
            try:
                self.workers.execute(batch)
            except BackendStalled:
                self.stopped = True

    def complete(self) -> None:
        """Hands the results of the oldest step to the scheduler."""
        if self._drafts and self.pending == 1 < self.options.pp_size and self.may_schedule():
            self.schedule()  # As vLLM always does. ``LateStates`` relies on it.
        for pp_rank in range(self._batches[0].pp_rank, self.options.pp_size):
            self.execute(pp_rank)
        if self.stopped:
            return
        batch = self._batches.popleft()
        self.workers.collect(batch)
        self.audit.before_update(batch)
        reported = [sorted(received) for received in batch.received]
        self.trace = zlib.crc32(repr(reported).encode(), self.trace)
        sources = [self._live.get(work.request_id) for work in batch.work]
        outputs = self.scheduler.update_from_output(batch.output, batch.result)
        self.workers.settle(batch, self.steps)
        for request in sources:
            if request is not None:
                # A request that ends may still store the block that its last tokens have filled.
                self.world.oracle.learn(request.source.block_hashes, request.text)
        for output in (one for group in outputs.values() for one in group.outputs):
            self._receive(output)
        self.audit.after_update(batch)
        if self.options.async_scheduling:
            # Before 0.36, vLLM would wait for ever for a token that it has dropped.
            dropped = batch.poisoned & batch.sampling if vllm_is_before(0, 36) else ()
            for request_id in sorted(dropped):
                self.abort(request_id)
        elif self._drafts:
            self._propose(batch)

    def fail(self, failure: StepFailure) -> None:
        """Lets all steps under way fail, and recovers as vLLM does with fault tolerance."""
        # The second connector cannot recover.
        if self.stopped or not self._batches or self.options.sibling is not None:
            return
        if self.options.has_foreign_scheduler and not self.options.has_fault_tolerance:
            return
        try:
            for batch in self._batches:
                self.workers.fail(batch, failure)
        except BackendStalled:
            self.stopped = True
            return
        self.audit.before_failure()
        self._batches.clear()
        recover(self.scheduler, recomputes=failure.recomputes)
        if self.options.has_foreign_scheduler:
            self.forget()  # vLLM alone keeps the wrong KV of aborted and preempted requests.
        for request in self.live():
            if request.source.is_finished():
                self.abort(request.request_id)

    def _propose(self, batch: SimBatch) -> None:
        """Gives drafts to the requests that can go on. ``Verifier`` decides which are right."""
        idle = {one.request_id for one in self.scheduler.running if not one.num_in_flight_tokens}
        ids = sorted(batch.sampling & idle)
        self.scheduler.update_draft_token_ids(DraftTokenIds(ids, [[0] * self._drafts for _ in ids]))

    @property
    def depth(self) -> int:
        """Steps that may be under way at once."""
        return int(self.world.model.vllm_config.max_concurrent_batches)

    def may_schedule(self) -> bool:
        """Says whether vLLM would plan another step before it waits for a result."""
        # Since 0.35, vLLM does not fill the pipeline with empty steps.
        wants = getattr(self.scheduler, "should_schedule", self.scheduler.has_requests)
        return len(self._batches) < self.depth and bool(wants())

    def step(self) -> bool:
        """Runs one step as vLLM would, and moves the clock. Says whether it computed anything."""
        worked = self.turn()
        self.world.clock.advance(STEP_S)
        self._give_threads_time(worked=worked)
        return worked

    def _give_threads_time(self, *, worked: bool) -> None:
        """Real pools copy on threads, which the simulated clock does not move."""
        self._idle_steps = 0 if worked else self._idle_steps + 1
        if self.world.model.options.real_pool and not worked:
            time.sleep(min(self._idle_steps * _REAL_REST_S[0], _REAL_REST_S[1]))

    def turn(self) -> bool:
        """Like ``step``, but leaves the clock alone, because other engines may share it."""
        worked = False
        while self.may_schedule():
            if not self.schedule().work and self.options.pp_size == 1:
                break
            for pp_rank in reversed(range(self.options.pp_size - 1)):
                self.execute(pp_rank)
        if self._batches:
            worked = bool(self._batches[0].work)
            self.complete()
        return worked

    def drain(self, max_steps: int = 600) -> None:
        """Runs until all work has ended, and checks that nothing is left.

        Raises:
            NoProgress: For ``max_steps`` steps, no request has got further than it once was.
            OracleError: Another check failed.
        """
        # Only a new record counts, so requests that preempt each other make no progress.
        furthest: dict[SimRequest, tuple[int, int]] = {}
        vain_steps = 0
        while self.has_work() and not self.stopped:
            if vain_steps == max_steps:
                waiting = {str(name): one.source.status.name for name, one in self._live.items()}
                raise NoProgress(f"no progress in {max_steps} steps: {waiting}")
            live = self.live()
            if not self.step():
                self.idle()
            vain_steps += 1
            for request in live:
                progress = request.received, request.source.num_computed_tokens
                if request.finished or progress > furthest.get(request, (0, 0)):
                    furthest[request], vain_steps = progress, 0
        if self.stopped:
            return
        if self._live:
            raise OracleError(f"never finished: {list(self._live)}")
        self.audit.at_rest()
        if any(layers.open_pins for layers in self.site.layers):
            raise OracleError("objects are still pinned at rest")

    def idle(self) -> None:
        """Waits for a transfer or a deadline, after a step that had nothing to compute."""
        self.world.clock.rest(STEP_S)

    def close(self) -> None:
        """Shuts the connector objects down."""
        self.workers.close()
        self.scheduler.connector.shutdown()

    def _receive(self, output: Any) -> None:
        request = self._live.get(output.request_id)
        if request is None:
            raise OracleError(f"output for {output.request_id}, which has no client")
        for token in output.new_token_ids:
            wanted = request.text.token(request.prompt_tokens + request.received)
            if token != wanted and request.request_id in self.workers.spoiled:
                self.abort(request.request_id)
                return
            if token != wanted:
                raise OracleError(
                    f"{request.request_id}: token {request.received} of the answer is {token}, "
                    f"not {wanted}"
                )
            request.received += 1
        if output.finish_reason is not None:
            request.finished = True
            del self._live[output.request_id]
