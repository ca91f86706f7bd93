# SPDX-License-Identifier: Apache-2.0
"""Checks of every step, apart from the KV itself: pins, jobs' results, counters, leaks."""

from collections import Counter
from typing import Any, Final

from lab.sim.memory import OracleError
from lab.sim.sibling import part_of
from lab.sim.site import SimWorld
from lab.sim.workers import SimBatch
from umbp.connector.connector import UMBPConnector
from umbp.connector.metadata import RankResult, WorkerMetadata
from umbp.fsm import LeaseKind, RequestContext, RequestState, TransferLease
from umbp.fsm.request import NOT_ADMITTED

_GAUGES: Final = frozenset({"requests_live", "leases_open", "blocks_pinned"})


class Audit:
    """Checks one engine.

    Args:
        scheduler: vLLM's scheduler.
        connector: The scheduler's connector object.
        world: The engine's world.
    """

    def __init__(self, scheduler: Any, connector: UMBPConnector, world: SimWorld) -> None:
        self._clock, self._oracle = world.clock, world.oracle
        self._pool = scheduler.kv_cache_manager.block_pool
        self._side = connector.scheduler_side
        self._core = self._side.core
        self._ranks = self._core.limits.rank_count
        self._free_blocks = self._pool.get_num_free_blocks()
        self._counters: dict[str, int] = {}
        # Per rank, loads that vLLM waits for, by request id.
        self._awaited: list[Counter[str]] = [Counter() for _ in range(self._ranks)]
        self._open: dict[int, set[int]] = {}
        # (job id, rank) of transfers that a rank has reported as stalled or arriving but has not
        # ended. True: arriving, so the load must succeed.
        self._spoken_of: dict[tuple[int, int], bool] = {}
        # Jobs that were open when a step failed. Their results may come late, and in any order.
        self._interrupted: set[int] = set()
        self._open_loads: dict[int, TransferLease] = {}
        self._failed: set[RequestContext] = set()
        self._quarantined: dict[bytes, float] = {}

    # ------------------------------------------------------------ called during each step

    def after_schedule(self, batch: SimBatch) -> None:
        """Checks pins, and records the transfers whose results the workers must report."""
        self._check_references()
        self.after_reset()  # Of another engine.
        metadata = batch.metadata
        for load in batch.sibling_loads:
            if load.work.request_id not in batch.output.num_scheduled_tokens:
                for awaited in self._awaited:
                    awaited[load.work.request_id] += 1
        for plan in (*metadata.loads, *metadata.refused):
            if plan.overlap is not None and plan.overlap.in_step:
                self._spoken_of |= {(plan.job_id, rank): True for rank in range(self._ranks)}
            elif not plan.synchronous:
                for awaited in self._awaited:
                    awaited[plan.request_id] += 1
        for plan in (*metadata.loads, *metadata.stores, *metadata.refused):
            if plan.job_id in self._open:
                raise OracleError(f"job {plan.job_id} is handed over twice")
            self._open[plan.job_id] = set(range(self._ranks))
        for plan in metadata.loads:
            self._check_load(self._core.leases[plan.job_id])

    def before_update(self, batch: SimBatch) -> None:
        """Checks what the workers report."""
        for rank, received in enumerate(batch.received):
            for request_id in received:
                self._awaited[rank][request_id] -= 1
                if self._awaited[rank][request_id] < 0:
                    raise OracleError(f"rank {rank} reports the load of {request_id} twice")
        metadata = part_of(
            batch.result.kv_connector_output.kv_connector_worker_meta, WorkerMetadata
        )
        if metadata is not None:
            self._take_results(metadata, batch.known_epoch)

    def after_update(self, batch: SimBatch) -> None:
        """Checks counters, and records which loads have failed."""
        counters = self._side.counters()
        for name, value in self._counters.items():
            if counters[name] < value and name not in _GAUGES:
                raise OracleError(f"counter {name} fell from {value} to {counters[name]}")
        self._counters = counters
        if counters["events_refused"]:
            raise OracleError("the core refused an event")
        for job_id, lease in list(self._open_loads.items()):
            if job_id in self._core.leases:
                continue
            del self._open_loads[job_id]
            context = lease.request
            assert context is not None, "a load belongs to a request"
            going_on = context.state in (*NOT_ADMITTED, RequestState.RUNNING)
            if lease.failed and going_on and context.generation == lease.generation:
                self._failed.add(context)
        self._check_references()

    def before_failure(self) -> None:
        """Records that the steps under way are about to fail."""
        self._interrupted.update(self._open)

    def after_reset(self) -> None:
        """Records that the reset has emptied the quarantine."""
        if self._core.counters.epochs_raised != self._counters.get("epochs_raised", 0):
            self._quarantined.clear()

    def at_rest(self) -> None:
        """Checks that umbp and vLLM hold nothing once all requests have ended.

        Raises:
            OracleError: A block, lease, pin or request is left.
        """
        core = self._core
        left = {
            "blocks in use": self._free_blocks - self._pool.get_num_free_blocks(),
            "leases": len(core.leases),
            "pinned blocks": core.pinned_blocks,
            "requests": len(core.requests),
            "requests that may fill blocks": len(core.filling),
            "synchronous loads": core.sync_loads,
            "unreported loads": sum(awaited.total() for awaited in self._awaited),
            "unanswered jobs": len(self._open),
            "transfers that stalled or arrive": len(self._spoken_of),
        }
        found = {what: count for what, count in left.items() if count}
        if found:
            raise OracleError(f"left at rest: {found}")

    # ------------------------------------------------------------ checks

    def _check_references(self) -> None:
        """Checks that vLLM counts a reference for every pin, and for every block being loaded."""
        wanted: Counter[int] = Counter()
        loading: set[int] = set()
        for lease in self._core.leases.values():
            for part in lease.parts:
                if lease.kind is LeaseKind.STORE:
                    wanted.update(part.block_ids)
                elif not (lease.synchronous and lease.job_id in self._interrupted):
                    loading.update(part.block_ids)
        for block_id, count in wanted.items():
            references = self._pool.blocks[block_id].ref_cnt
            if references < count and block_id:
                raise OracleError(f"block {block_id} has {count} pins and {references} references")
        for block_id in loading:
            if self._pool.blocks[block_id].ref_cnt < 1:
                raise OracleError(f"block {block_id} is free while a load writes to it")

    def _check_load(self, lease: TransferLease) -> None:
        self._open_loads[lease.job_id] = lease
        context = lease.request
        assert context is not None, "a load belongs to a request"
        if context in self._failed:
            raise OracleError(f"{context.identity} loads again after a load has failed")
        window_s = self._core.limits.quarantine_s
        for part in lease.parts:
            for block_hash in part.block_hashes:
                failed_s = self._quarantined.get(block_hash)
                if failed_s is not None and failed_s < context.answered_s < failed_s + window_s:
                    raise OracleError(f"{context.identity} loads an object in quarantine")

    def _take_results(self, metadata: WorkerMetadata, known_epoch: int) -> None:
        for result in metadata.results:
            is_interrupted = result.job_id in self._interrupted
            if is_interrupted and (result.arriving or result.stalled):
                continue
            ranks = self._open.get(result.job_id)
            if ranks is None or result.rank not in ranks:
                raise OracleError(f"rank {result.rank} answers job {result.job_id} twice")
            part = result.job_id, result.rank
            promised = self._spoken_of.get(part, False)
            self._check_epoch(result, known_epoch, promised=promised or is_interrupted)
            if result.arriving or result.stalled:
                if part in self._spoken_of:
                    raise OracleError(f"rank {result.rank} reports job {result.job_id} early twice")
                self._spoken_of[part] = result.arriving
                continue
            self._spoken_of.pop(part, None)
            if promised and not result.succeeded and (result.attempted or not is_interrupted):
                raise OracleError(f"rank {result.rank} fails job {result.job_id}, reported as safe")
            ranks.discard(result.rank)
            if not ranks:
                del self._open[result.job_id]
            lease = self._core.leases.get(result.job_id)
            if lease is None or lease.kind is not LeaseKind.LOAD or result.succeeded:
                continue
            if result.attempted and lease.epoch == self._core.epoch:
                for block_hash in result.failed_hashes:
                    self._quarantined[block_hash] = self._clock.now()

    def _check_epoch(self, result: RankResult, known_epoch: int, *, promised: bool) -> None:
        """Checks that no rank reports success for a load from before a reset it knows of."""
        lease = self._core.leases.get(result.job_id)
        if lease is None or lease.kind is not LeaseKind.LOAD or not result.succeeded or promised:
            return
        if self._oracle.weights_of(lease.epoch) < self._oracle.weights_of(known_epoch):
            raise OracleError(
                f"rank {result.rank} reports success for {lease.identity} of epoch "
                f"{lease.epoch}, but already knows epoch {known_epoch}"
            )
