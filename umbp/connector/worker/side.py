# SPDX-License-Identifier: Apache-2.0
"""The worker's side of the connector: gives jobs to the backend, and reports how they end.

``umbp.fsm.jobs`` defines the states of a job, and what the worker reports when the state changes.
This module keeps the open jobs, and turns the backend's results into events.
"""

import logging
import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from umbp.backends.base import (
    Arrival,
    EpochSource,
    JobResult,
    LookupQuestion,
    PoolStats,
    TransferJob,
    TransferOutcome,
    TransferPart,
    WorkerPool,
)
from umbp.backends.layered import GroupKeys
from umbp.backends.shared_epoch import EpochStart, FollowsEpochs
from umbp.connector.metadata import (
    Overlap,
    PlanPart,
    RankAnswer,
    RankEvictions,
    RefreshPlan,
    StepMetadata,
    TransferPlan,
    WorkerMetadata,
    unpack_ids,
)
from umbp.connector.redelivery import WorkerMail
from umbp.connector.reporting.samples import Samples
from umbp.connector.topology import Topology
from umbp.connector.worker.layers import LayerArrival, LayerLoads
from umbp.connector.worker.refreshes import Refresher
from umbp.errors import BackendError, BackendStalled, IllegalTransition
from umbp.fsm.jobs import (
    JOB_STEPS,
    Answer,
    EngineIdled,
    JobArriving,
    JobFailed,
    JobOutdated,
    JobStalled,
    JobState,
    JobSucceeded,
    LoadReport,
    Report,
    RestHidden,
    unheard_report,
)
from umbp.keys import PREFIX_BYTES, KeySpace

logger = logging.getLogger(__name__)

_GRACE_S = 1.0
"""Extra time before the worker gives up on jobs, so that the backend can report a timeout first."""

_POLL_INTERVAL_S = 0.0002
"""Pause between two polls while the worker waits for jobs: a tenth of a very short step."""

_IDLE_WAIT_S = 0.001
"""How long a step that computes nothing waits for a transfer to end. After such a step, vLLM sleeps
for 1 ms. If the transfer ends during the wait, umbp reports it before this sleep. The wait also
lets the backend's threads in this process run."""

_SHORT_REST_BYTES: Final = 256 << 20
"""Running requests may wait for this much of a load that has no stages: 5 ms at 50 GB/s."""

_FENCES_KEPT: Final = 8
"""A store waits for the GPU's work in its own step, or in the oldest of this many steps."""

_EVENTS: Final[dict[TransferOutcome, type[Any]]] = {
    TransferOutcome.DONE: JobSucceeded,
    TransferOutcome.FAILED: JobFailed,
    TransferOutcome.NOT_ATTEMPTED: JobFailed,
    TransferOutcome.STALLED: JobStalled,
    TransferOutcome.ARRIVING: JobArriving,
}


@attrs.define(eq=False)
class _OpenJob:
    """A job that has not ended. ``begun_s`` is when the backend got it."""

    plan: TransferPlan
    state: JobState
    begun_s: float = 0.0
    arrival: Arrival | None = None
    has_short_rest: bool = False


def _open_load(plan: TransferPlan) -> _OpenJob:
    if plan.overlap is not None and plan.overlap.in_step:
        return _OpenJob(plan, JobState.REPORTED)
    return _OpenJob(plan, JobState.SYNC_LOADING if plan.synchronous else JobState.LOADING)


@attrs.define(eq=False, slots=False)
class WorkerSide:
    """Runs the transfers of one vLLM worker.

    Args:
        make_fence: Returns a function that waits for the GPU work submitted so far. None on a CPU.
        make_load_fence: Like ``make_fence``, for loads. None if loads need not wait for GPU work.
        shared_epoch: The epoch that engines share. None: this engine has its own epoch.
        loads_may_arrive: Whether to report loads to vLLM before the GPU has copied all their KV.
        overlaps: Whether to do so beside running requests, too, if little is left.
        layers: Runs the loads whose objects are pinned. None if the pool cannot pin.
    """

    _pool: WorkerPool
    _keyspace: KeySpace
    rank: int
    _timeout_ms: int
    _topology: Topology = attrs.field(factory=Topology)
    _make_fence: Callable[[], Callable[[], None]] | None = None
    _make_load_fence: Callable[[], Callable[[], None]] | None = None
    _shared_epoch: EpochSource | None = None
    _tell_evictions: bool = False
    _loads_may_arrive: bool = False
    _clock: Callable[[], float] = time.monotonic
    _sleep: Callable[[float], None] = time.sleep
    _overlaps: bool = False
    layers: LayerLoads | None = None

    _epoch: int = attrs.field(default=0, init=False)
    _reset_job_id: int = attrs.field(default=0, init=False)
    _is_idle: bool = attrs.field(default=False, init=False)
    _unread: Sequence[int] = attrs.field(default=(), init=False)
    is_asleep: bool = attrs.field(default=False, init=False)
    # Why no transfer may start. ``ModelWatch`` sets this and the next two attributes.
    refusal: str | None = attrs.field(default=None, init=False)
    may_refuse: bool = attrs.field(default=False, init=False)  # In the next step.
    follows_shared_epoch: bool = attrs.field(default=True, init=False)
    _has_slept: bool = attrs.field(default=False, init=False)
    # Jobs of this step that the backend does not have yet.
    _loads: list[_OpenJob] = attrs.field(factory=list, init=False)
    _stores: list[_OpenJob] = attrs.field(factory=list, init=False)
    _load_fence: Callable[[], None] | None = attrs.field(default=None, init=False)
    # Jobs that the backend has, by id.
    _jobs: dict[int, _OpenJob] = attrs.field(factory=dict, init=False)
    # Reports that vLLM has not fetched yet.
    _received: set[str] = attrs.field(factory=set, init=False)
    _failed: set[str] = attrs.field(factory=set, init=False)
    _error_blocks: set[int] = attrs.field(factory=set, init=False)
    _answers: list[RankAnswer] = attrs.field(factory=list, init=False)
    _evicted: list[bytes] = attrs.field(factory=list, init=False)
    load_seconds: Samples = attrs.field(factory=Samples, init=False)
    store_seconds: Samples = attrs.field(factory=Samples, init=False)

    def __attrs_post_init__(self) -> None:
        self._refresher = Refresher(self._pool, self._keys, self._topology, self.rank)
        self._manages_pool = self._topology.manages_pool(self.rank)
        self._refreshes: list[RefreshPlan] = []
        self._knows_epoch = False
        self._mail: WorkerMail[tuple[TransferPlan, Report, RankAnswer]] = WorkerMail(self.rank)
        self._fences: dict[int, Callable[[], None]] = {}  # By the number of their step.

    # ------------------------------------------------------------ hooks, in vLLM's order

    def take_metadata(self, metadata: StepMetadata) -> None:
        """Implements ``bind_connector_metadata``."""
        if self._loads or self._stores:
            self._drop_unsent()
        self._catch_up(metadata)
        self._refresh()
        if metadata.epoch != self._epoch or not self._knows_epoch:
            self._enter_epoch(metadata)
        if self._manages_pool:
            self._refreshes = metadata.refreshes
        self._is_idle = metadata.is_idle
        self._unread, self._reset_job_id = metadata.unread, metadata.reset_job_id
        for plan in metadata.loads:
            if plan.overlap is None:
                self._loads.append(_open_load(plan))
            else:
                is_fenced = metadata.zeroes_blocks or self._make_load_fence is not None
                self._begin_layered(_open_load(plan), plan.overlap, is_fenced=is_fenced)
        if self.layers is not None:
            self.layers.pins.expire(metadata.last_pin_id)
            if not self._is_idle:
                self.layers.begin_pass(self._read_arrivals())
        elif self._jobs and not self._is_idle:
            self._order_arrivals()
        if self._loads and self._make_load_fence is not None:
            # An earlier step may still use a block that vLLM has freed and given to a load. This
            # step does not use it, so the load need not wait for this step.
            self._load_fence = self._make_load_fence()
        self._stores = [_OpenJob(plan, JobState.STORING) for plan in metadata.stores]
        for job_id in metadata.cancels:
            self._cancel(job_id)
        for plan in metadata.refused:
            self._refuse(_open_load(plan), "refused")

    def _catch_up(self, metadata: StepMetadata) -> None:
        """Fails the transfers of steps that this worker has missed, and repeats lost answers."""
        for missed in self._mail.open(metadata):
            awaited = [_open_load(plan) for plan in (*missed.loads, *missed.refused)]
            for job in (*awaited, *(_OpenJob(plan, JobState.STORING) for plan in missed.stores)):
                result = JobResult(job.plan.job_id, TransferOutcome.NOT_ATTEMPTED, reason="missed")
                report = unheard_report(is_awaited=job.state is JobState.LOADING)
                self._report(job.plan, report, result)
        if metadata.repeat is not None:
            for plan, report, answer in self._mail.unheard(metadata.repeat):
                self._answers.append(answer)
                if report.to_vllm is not LoadReport.INVALID:  # Others have these blocks by now.
                    self._tell_vllm(plan, report)

    def start_loads(self) -> None:
        """Implements ``start_load_kv``. Waits until synchronous loads have ended."""
        loads, self._loads = self._loads, []
        if not loads:
            return
        waiting = set()
        for job in loads:
            self._begin(job, self._load_fence)
            if job.state is JobState.SYNC_LOADING:
                waiting.add(job.plan.job_id)
        if waiting:
            self._await(waiting, "loads that a forward pass waits for")

    def wait_for_layer(self, name: str) -> None:
        """Implements ``wait_for_layer_load``. Only the GPU waits."""
        if self.layers is not None:
            self.layers.wait_for_layer(name)

    def end_pass(self) -> None:
        """Implements ``finish_forward``, which not every model runner calls. Idempotent."""
        if self.layers is not None:
            self.layers.end_pass()

    def start_stores(self) -> None:
        """Implements ``wait_for_save``. Starts the stores, but does not wait for them to end."""
        self.end_pass()
        # The GPU is busy with the forward pass by now.
        self._refresh()
        stores, self._stores = self._stores, []
        if stores and self._is_idle:
            # The stores may read blocks that a load is still filling. If the step computes
            # something, ``take_metadata`` has already made the GPU wait for these loads.
            self._order_arrivals()
        step, fences = self._mail.step, self._fences
        if self._make_fence is not None:
            fences[step] = self._make_fence()
            if len(fences) > _FENCES_KEPT:
                del fences[next(iter(fences))]
        # Only this step's fence comes after the loads that are still arriving.
        oldest = step if stores and self._read_arrivals() else step - _FENCES_KEPT + 1
        for job in stores:
            self._begin(job, fences.get(max(job.plan.step, oldest)) or fences.get(step))

    def _refresh(self) -> None:
        plans, self._refreshes = self._refreshes, []
        for plan in plans:
            self._refresher.refresh(plan, self._epoch)

    def _enter_epoch(self, metadata: StepMetadata) -> None:
        epoch, shared = metadata.epoch, self._shared_epoch
        # After a change of the model, the epoch is this engine's own, and ends no other.
        if shared and not metadata.model_version:
            if isinstance(self._pool, FollowsEpochs):
                is_reset = self._knows_epoch or metadata.empties_disk
                self._pool.enter_epoch(EpochStart(self._keyspace.namespace, epoch, is_reset))
            if isinstance(self._pool, FollowsEpochs) or self._topology.host_count > 1:
                # Epochs are random, so only the scheduler's own file has this one.
                self.follows_shared_epoch = shared.current() == epoch
        if self._knows_epoch:
            self._drop_epoch(self._epoch)
        self._epoch, self._knows_epoch = epoch, True

    def _drop_epoch(self, epoch: int) -> None:
        # Other engines may still use an epoch that this engine has left.
        if self._shared_epoch is None or self._shared_epoch.current() != epoch:
            self._refresher.drop_epoch(epoch)

    def poll(self, *, between_steps: bool = False) -> tuple[set[str], set[str]]:
        """Implements ``get_transfer_results``.

        Returns the ids of all requests whose load has ended, and of those whose load has failed.
        Never waits if ``between_steps`` is True.
        """
        if self._jobs:
            if self._is_idle and not between_steps:
                self._pool.wait(_IDLE_WAIT_S)
            self._take_results()
            if self._is_idle or self._overlaps:
                self._report_arrivals()
        received, self._received = self._received, set()
        failed, self._failed = self._failed, set()
        return received, failed

    def take_error_blocks(self) -> set[int]:
        """Implements ``get_block_ids_with_load_errors``, for failed synchronous loads."""
        blocks, self._error_blocks = self._error_blocks, set()
        return blocks

    def take_answers(self) -> WorkerMetadata | None:
        """Implements ``build_connector_worker_meta``."""
        answers, self._answers = self._answers, []
        gone = self._take_evictions() if self._tell_evictions else []
        losses = self._refresher.take_losses()
        if not answers and not gone and not losses:
            return None
        return WorkerMetadata(answers, [RankEvictions(self.rank, gone)] if gone else [], losses)

    def _take_evictions(self) -> list[bytes]:
        """Returns the keys of evicted objects, unless they are stored again or being stored."""
        evicted = list(dict.fromkeys([*self._evicted, *self._pool.take_evictions()]))
        self._evicted = []
        if not evicted:
            return []
        try:
            present = self._pool.contains(evicted)
        except BackendError as error:
            logger.debug("the backend did not say which objects it holds: %s", error)
            present = [False] * len(evicted)
        # If an object exists, it was stored again. If it is being stored, the eviction may have
        # come before or after the store, so check again next time.
        gone = [key for key, is_there in zip(evicted, present, strict=True) if not is_there]
        storing = self._keys_being_stored()
        self._evicted = [key for key in gone if key in storing]
        return [key for key in gone if key not in storing]

    def _keys_being_stored(self) -> set[bytes]:
        return {
            key
            for job in self._jobs.values()
            if job.state is JobState.STORING
            for part in job.plan.parts
            for key in self._keys(job.plan.epoch, part)
        }

    @property
    def open_jobs(self) -> int:
        return len(self._jobs)

    def pool_stats(self) -> PoolStats:
        try:
            return self._pool.stats()
        except BackendError as error:
            logger.debug("the backend did not say how full its pool is: %s", error)
            return PoolStats(0)

    # ------------------------------------------------------------ sleep

    def fall_asleep(self) -> None:
        """Ends all transfers. No transfer starts until ``wake_up``.

        Raises:
            BackendStalled: A transfer does not end, so vLLM must not unmap KV memory.
        """
        self._drop_unsent()
        for job_id in self._jobs:
            self._cancel(job_id)
        if self._jobs:
            self._await(set(self._jobs), "transfers of KV memory that is to be unmapped")
        self.is_asleep = self._has_slept = True

    def wake_up(self) -> None:
        """Allows transfers again. vLLM has mapped KV memory again, without its earlier content."""
        self.is_asleep = False

    def _why_not_begun(self, plan: TransferPlan) -> str | None:
        """Returns why a transfer must not start during or after a sleep, or None if it may start.

        Before a sleep, vLLM resets its own cache, with or without umbp's. So the blocks of a
        transfer from before a reset may have lost their content.
        """
        if self.is_asleep:
            return "the engine sleeps"
        if plan.epoch != self._epoch or plan.job_id <= self._reset_job_id:
            return "planned before the engine slept"
        return None

    # ------------------------------------------------------------ jobs

    def _begin(self, job: _OpenJob, fence: Callable[[], None] | None) -> None:
        """Gives a job to the backend. If the job is empty or cannot start, ends it at once."""
        plan = job.plan
        reason = self.refusal or (self._why_not_begun(plan) if self._has_slept else None)
        if reason is not None:
            self._refuse(job, reason)
            return
        parts = []
        for part in plan.parts:
            keys, block_ids = self._keys(plan.epoch, part), unpack_ids(part.block_ids)
            if not keys:
                continue
            own = TransferPart(part.group_index, keys, block_ids, self._parent(plan, part))
            if job.state is JobState.STORING:
                own = self._topology.own_run(own, self.rank, plan.job_id)
            if own.keys:
                parts.append(own)
        if not parts:
            self._move(job, JobSucceeded, JobResult(plan.job_id, TransferOutcome.DONE))
            return
        job.begun_s = self._clock()
        deadline_s = job.begun_s + self._timeout_ms / 1000
        may_arrive = self._loads_may_arrive and job.state is JobState.LOADING
        transfer = TransferJob(plan.job_id, tuple(parts), deadline_s, fence, may_arrive=may_arrive)
        self._jobs[plan.job_id] = job
        try:
            if job.state is JobState.STORING:
                self._pool.store(transfer)
            else:
                self._pool.load(transfer)
        except BackendStalled:
            raise
        except BackendError as error:
            self._refuse(job, str(error))

    def _parent(self, plan: TransferPlan, part: PlanPart) -> bytes | None:
        if part.parent_hash is None:
            return None
        parent = PlanPart(part.group_index, part.hash_bytes, part.parent_hash, b"")
        return self._keys(plan.epoch, parent)[0]

    def _keys(self, epoch: int, part: PlanPart) -> list[bytes]:
        """Returns this rank's keys. It has none in a group without layers on its stage."""
        if (shard := self._topology.shard(part.group_index, self.rank)) is None:
            return []
        return self._keyspace.keys_of_joined(
            part.hashes, part.hash_bytes, epoch=epoch, group_index=part.group_index, rank=shard
        )

    def _begin_layered(self, job: _OpenJob, overlap: Overlap, *, is_fenced: bool) -> None:
        """Queues all copies of a load whose objects are pinned."""
        assert self.layers is not None, "only its ``PinTable`` grants pins"
        plan = job.plan
        # A promised load cannot be taken back. ``keys_to_pin`` was the place to refuse it.
        reason = None if overlap.in_step else self.refusal or self._why_not_begun(plan)
        job.arrival = None if reason else self.layers.start(plan, overlap, is_fenced=is_fenced)
        if job.arrival is None:
            self._refuse(job, reason or "its objects are not pinned")
            return
        job.begun_s = self._clock()
        self._jobs[plan.job_id] = job
        if not overlap.in_step:
            self._move(job, JobArriving, JobResult(plan.job_id, TransferOutcome.ARRIVING))

    def keys_to_pin(self, question: LookupQuestion) -> GroupKeys | None:
        """Returns the keys that this rank loads for some blocks, or None to refuse. Thread-safe."""
        if self.may_refuse or self.refusal or self.is_asleep:
            return None
        found, epoch = [], question.epoch
        for part in question.parts:
            group = part.group_index
            if (shard := self._topology.shard(group, self.rank)) is None:
                return None
            keys = self._keyspace.keys(part.hashes, epoch=epoch, group_index=group, rank=shard)
            found.append((group, keys))
        return found

    def _refuse(self, job: _OpenJob, reason: str) -> None:
        """Reports that a job has failed because the backend did not start it."""
        result = JobResult(job.plan.job_id, TransferOutcome.NOT_ATTEMPTED, reason=reason)
        self._move(job, JobFailed, result)

    def _drop_unsent(self) -> None:
        """Reports failure for all jobs that the backend has not received."""
        jobs = [*self._loads, *self._stores]
        self._loads, self._stores = [], []
        for job in jobs:
            self._refuse(job, "step cut short")

    def _cancel(self, job_id: int) -> None:
        try:
            self._pool.cancel(job_id)
        except BackendStalled:
            raise
        except BackendError as error:
            logger.warning("job %d could not be cancelled: %s", job_id, error)

    def _await(self, job_ids: set[int], what: str) -> None:
        # The backend drops a job that has not begun by its deadline. It reports a stall if a job
        # then runs for as long again. If it stays silent for longer, it has broken its contract.
        give_up_s = self._clock() + 2 * self._timeout_ms / 1000 + _GRACE_S
        while True:
            self._take_results()
            open_count = len(job_ids & self._jobs.keys())
            if not open_count:
                return
            if self._clock() > give_up_s:
                raise BackendStalled(f"the backend has not answered {open_count} {what}")
            self._sleep(_POLL_INTERVAL_S)

    def _take_results(self) -> None:
        for result in self.layers.poll() if self.layers is not None else ():
            self._take_result(self._jobs[result.job_id], result)
        try:
            results = self._pool.poll()
        except BackendStalled:
            raise
        except BackendError as error:
            # The jobs stay open, and their blocks pinned.
            logger.warning("cannot find out which transfers have ended: %s", error)
            return
        for result in results:
            job = self._jobs.get(result.job_id)
            if job is None:
                logger.error("backend answered job %d, which is not open", result.job_id)
                continue
            try:
                self._take_result(job, result)
            except IllegalTransition as error:
                # Only an early notice can be illegal here. The worker still reports the job's end.
                logger.error("the backend has broken its contract: %s", error)

    def _take_result(self, job: _OpenJob, result: JobResult) -> None:
        event = _EVENTS[result.outcome]
        is_store = job.state is JobState.STORING
        if event is JobSucceeded and not is_store and not self._is_present(job.plan.epoch):
            event = JobOutdated
        self._move(job, event, result)
        if event is JobSucceeded and not is_store and self.layers is not None:
            self._time(job, self._answers[-1])
        if is_store and job.plan.epoch != self._epoch:
            self._drop_epoch(job.plan.epoch)
        if event is JobArriving:
            job.arrival = result.arrival
            left = result.bytes_left
            job.has_short_rest = left is not None and left <= _SHORT_REST_BYTES
        elif event is JobStalled:
            logger.warning(
                "%s; no request waits for it, but its blocks stay in use until it ends",
                result.reason,
            )
        elif result.outcome is not TransferOutcome.NOT_ATTEMPTED:
            samples = self.store_seconds if is_store else self.load_seconds
            samples.add(self._clock() - job.begun_s)

    def _time(self, job: _OpenJob, answer: RankAnswer) -> None:
        """Adds how long a load took to its answer."""
        if isinstance(job.arrival, LayerArrival):
            answer.seconds = job.arrival.copies.seconds()
            answer.early_share = job.arrival.ends[0] / job.arrival.ends[-1]
        else:
            answer.seconds = self._clock() - job.begun_s

    def _is_present(self, epoch: int) -> bool:
        """Returns whether ``epoch`` is still the current epoch."""
        shared = self._shared_epoch
        if shared is not None and self.follows_shared_epoch and shared.current() != epoch:
            # Another engine has reset the cache, and the scheduler's side does not know yet.
            return False
        return epoch == self._epoch

    def _report_arrivals(self) -> None:
        """Reports arriving loads to vLLM, unless running requests would wait long for them."""
        for job in self._jobs.values():
            if (
                job.state is JobState.ARRIVING
                and job.arrival is not None
                and self._is_present(job.plan.epoch)
            ):
                result = JobResult(job.plan.job_id, TransferOutcome.ARRIVING)
                if isinstance(job.arrival, LayerArrival):
                    if job.arrival.can_hide(self._clock()):
                        self._move(job, RestHidden, result)
                elif self._is_idle:
                    self._move(job, EngineIdled, result)
                elif job.has_short_rest:
                    self._move(job, RestHidden, result)

    def _order_arrivals(self) -> None:
        """Makes later work on the GPU wait for the loads that were reported early."""
        for arrival in self._read_arrivals():
            arrival.wait()

    def _read_arrivals(self) -> list[Arrival]:
        """Returns the loads that vLLM believes to have finished, and that this step may read."""
        return [
            job.arrival
            for job_id, job in self._jobs.items()
            if job.state is JobState.REPORTED
            and job.arrival is not None
            and job_id not in self._unread
        ]

    def _move(self, job: _OpenJob, event: type[Any], result: JobResult) -> None:
        """Changes the state of a job after an event, and queues the report that is due.

        Raises:
            IllegalTransition: The job's state does not allow the event. Nothing has changed.
            BackendStalled: A load did not fill its blocks, and vLLM may compute with them.
        """
        plan = job.plan
        step = JOB_STEPS[job.state].get(event)
        if step is None:
            raise IllegalTransition(f"job {plan.job_id}", job.state.name, event.__name__)
        job.state, report = step
        if job.state is JobState.UNSAFE:
            raise BackendStalled(
                f"load job {plan.job_id} did not fill its blocks ({result.reason}), and vLLM may "
                "compute with them, so the engine stops"
            )
        if job.state is JobState.ANSWERED:
            self._jobs.pop(plan.job_id, None)
        if report is not None:
            self._report(plan, report, result)

    def _report(self, plan: TransferPlan, report: Report, result: JobResult) -> None:
        self._tell_vllm(plan, report)
        answer = RankAnswer(
            plan.job_id,
            self.rank,
            succeeded=report.answer in (Answer.SUCCEEDED, Answer.ARRIVING),
            attempted=result.outcome is not TransferOutcome.NOT_ATTEMPTED,
            bytes_moved=result.bytes_moved,
            failed_hashes=[key[PREFIX_BYTES:] for key in result.failed_keys],
            reason=result.reason,
            stalled=report.answer is Answer.STALLED,
            arriving=report.answer is Answer.ARRIVING,
        )
        answer.serial = self._mail.keep((plan, report, answer))
        self._answers.append(answer)

    def _tell_vllm(self, plan: TransferPlan, report: Report) -> None:
        if report.to_vllm is LoadReport.INVALID:
            for part in plan.parts:
                self._error_blocks.update(unpack_ids(part.block_ids).tolist())
        elif report.to_vllm is not None:
            self._received.add(plan.request_id)
            if report.to_vllm is LoadReport.FAILED:
                self._failed.add(plan.request_id)
