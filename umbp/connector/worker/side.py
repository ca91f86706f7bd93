# SPDX-License-Identifier: Apache-2.0
"""The worker's side of the connector: vLLM's hooks, in the order of a step.

A load comes with ``take_metadata``, and starts in ``start_loads``. An overlapped load starts at
once. A store comes with ``take_metadata``, too, and starts in ``start_stores``, behind a fence.
``poll`` finds out which of them have ended, and tells vLLM of the loads. ``take_reply`` tells
umbp's scheduler side of both.

This module decides when a job starts, and what the GPU waits for. ``transfers`` does the rest.
"""

import logging
import math
import time
from collections.abc import Callable, Hashable, Sequence
from typing import Final

from umbp.backends.base import EpochSource, LookupQuestion, PoolStats, WorkerPool
from umbp.backends.disk_state import WritesBehind
from umbp.backends.gauges import SharesGauges
from umbp.backends.layered import GroupKeys
from umbp.backends.lookup.pins import PinTable
from umbp.connector.kv.topology import Topology
from umbp.connector.metadata import (
    Overlap,
    RankEvictions,
    RefreshPlan,
    StepMetadata,
    WorkerMetadata,
)
from umbp.connector.worker.epochs import WorkerEpochs
from umbp.connector.worker.evictions import EvictionWatch
from umbp.connector.worker.keys import RankKeys
from umbp.connector.worker.layers import LayerLoads
from umbp.connector.worker.outbox import Outbox
from umbp.connector.worker.refreshes import Refresher
from umbp.connector.worker.sleep import SleepState
from umbp.connector.worker.stages import LayerStages
from umbp.connector.worker.transfers import Fence, OpenJob, WorkerTransfers, load_job
from umbp.errors import BackendError, BackendStalled
from umbp.fsm.jobs import JobState
from umbp.keys import KeySpace

logger = logging.getLogger(__name__)

_GRACE_S = 1.0
"""Extra time before the worker gives up on jobs, so that the backend can report a timeout first."""

_POLL_INTERVAL_S = 0.0002
"""Pause between two polls while the worker waits for jobs: a tenth of a very short step."""

_IDLE_WAIT_S = 0.001
"""How long a step that computes nothing waits for a transfer to end. After such a step, vLLM sleeps
for 1 ms. If the transfer ends during the wait, umbp reports it before this sleep. The wait also
lets the backend's threads in this process run."""

_FENCES_KEPT: Final = 8
"""How many recent steps keep their fence. A store of an earlier step waits for the oldest fence."""


class WorkerSide:
    """Runs the transfers of one vLLM worker.

    Args:
        stall_limit_ms: See ``WorkerSite``.
        loads_are_essential: Whether vLLM fails the request of a load that fails.
        make_fence: Returns a function that waits for the GPU work submitted so far. None on a CPU.
        make_load_fence: Like ``make_fence``, for loads. None if loads need not wait for GPU work.
        shared_epoch: The epoch that engines share. None: this engine has its own epoch.
        loads_may_arrive: Whether to report loads to vLLM before the GPU has copied all their KV.
        overlaps: Whether to do so beside running requests, too, if little is left.
        pool_in_server: Whether ``pool.contains`` waits for another process.

    Attributes:
        layers: Runs the loads whose objects are pinned. None if the pool cannot pin.
        refusal: Why no transfer may start. ``ModelWatch`` sets this and ``may_refuse``.
        may_refuse: Whether the next step may bring a refusal.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        pool: WorkerPool,
        keyspace: KeySpace,
        rank: int,
        timeout_ms: int,
        topology: Topology | None = None,
        *,
        stall_limit_ms: int | None = None,
        loads_are_essential: bool = False,
        make_fence: Callable[[], Fence] | None = None,
        make_load_fence: Callable[[], Fence] | None = None,
        shared_epoch: EpochSource | None = None,
        tell_evictions: bool = False,
        loads_may_arrive: bool = False,
        overlaps: bool = False,
        pool_in_server: bool = False,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        topology = topology or Topology()
        self.rank = rank
        self.layers: LayerLoads | None = None
        self.refusal: str | None = None
        self.may_refuse = False
        self._pool = pool
        self._timeout_s = timeout_ms / 1000
        # The backend drops a job that has not begun by its deadline. It reports a stall if a job
        # then runs for as long again.
        self._limit_s = (stall_limit_ms or 2 * timeout_ms) / 1000
        self._queued_s = self._limit_s if stall_limit_ms else math.inf
        self._make_fence, self._make_load_fence = make_fence, make_load_fence
        self._overlaps = overlaps
        self._manages_pool = topology.manages_pool(rank)
        self._clock, self._pause = clock, sleep

        self._keys = RankKeys(keyspace, topology, rank)
        self._epochs = WorkerEpochs(pool, keyspace.namespace, shared_epoch, topology.host_count)
        self._sleep = SleepState()
        self._outbox = Outbox(rank)
        self._refresher = Refresher(
            pool, self._keys.of_part, topology, rank, may_ask=not pool_in_server
        )
        self._transfers = transfers = WorkerTransfers(
            pool,
            self._keys,
            self._epochs,
            self._outbox,
            timeout_s=self._timeout_s,
            loads_may_arrive=loads_may_arrive,
            loads_are_essential=loads_are_essential,
            clock=clock,
        )
        self._evictions = (
            EvictionWatch(pool, transfers.keys_being_stored) if tell_evictions else None
        )
        self.load_seconds, self.store_seconds = transfers.load_seconds, transfers.store_seconds

        # The present step, and its work that the backend does not have yet.
        self._step = 0
        self._is_idle = False
        self._unread: Sequence[int] = ()
        self._loads: list[OpenJob] = []
        self._stores: list[OpenJob] = []
        self._refreshes: list[RefreshPlan] = []
        self._load_fence: Fence | None = None
        self._fences: dict[int, Fence] = {}  # By the number of their step.

    def open_layers(
        self, pins: PinTable, stages: LayerStages, pass_kind: Callable[[], Hashable]
    ) -> None:
        """Lets loads overlap with computing. ``LayerLoads`` explains the arguments."""
        limit_s, clock = self._limit_s, self._clock
        self.layers = LayerLoads(pins, stages, pass_kind, limit_s, clock, self._queued_s)

    # ------------------------------------------------------------ hooks, in vLLM's order

    def take_metadata(self, metadata: StepMetadata) -> None:
        """Takes a step's transfers and refreshes, and starts the loads that overlap with the step.

        Implements ``bind_connector_metadata``. Also follows the step's epoch, applies its cancels,
        fails refused and missed transfers, and makes the GPU wait for loads that were reported
        early.
        """
        if self._loads or self._stores:
            self._drop_unsent()
        if self.layers is not None:
            self.layers.drop_pass()  # A step that has raised an error never called ``end_pass``.
        if metadata.only_copies and self._make_fence is not None:
            self._make_fence()()  # The result of this step frees the blocks of its copies.
        self._step = metadata.number
        self._outbox.catch_up(metadata)
        if self._evictions is not None:
            # Also with repeated job results, which may announce what has been evicted since.
            self._evictions.begin_step(after_failure=bool(metadata.dropped or metadata.repeat))
        if self._refreshes:
            self._refresh()
        if metadata.epoch != self._epochs.current:
            self._epochs.enter(metadata)
        self._sleep.note_step(metadata)
        if metadata.shuts_down and isinstance(self._pool, WritesBehind):
            self._pool.begin_shutdown()
        if self._manages_pool:
            self._refreshes = metadata.refreshes
            if metadata.prefill is not None:
                self._refresher.tell(metadata.prefill)
        self._is_idle, self._unread = metadata.is_idle, metadata.unread
        for plan in metadata.loads:
            if plan.overlap is None:
                self._loads.append(load_job(plan))
            else:
                is_fenced = metadata.zeroes_blocks or self._make_load_fence is not None
                self._begin_layered(load_job(plan), plan.overlap, is_fenced=is_fenced)
        if self.layers is not None:
            self.layers.pins.expire(metadata.last_pin_id)
            if not self._is_idle:
                self.layers.begin_pass(self._transfers.reported_arrivals(self._unread))
        elif self._transfers.open and not self._is_idle:
            self._order_arrivals()
        if self._loads and self._make_load_fence is not None:
            # An earlier step may still use a block that vLLM has freed and given to a load. This
            # step does not use it, so the load need not wait for this step.
            self._load_fence = self._make_load_fence()
        self._stores = [OpenJob(plan, JobState.STORING) for plan in metadata.stores]
        for job_id in metadata.cancels:
            self._transfers.cancel(job_id)
        for plan in metadata.refused:
            self._transfers.refuse(load_job(plan), "refused")

    def start_loads(self) -> None:
        """Implements ``start_load_kv``: starts the step's loads, and awaits synchronous ones."""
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
        """Implements ``wait_for_layer_load``: makes only the GPU wait for a layer's KV."""
        if self.layers is not None:
            self.layers.wait_for_layer(name)

    def end_pass(self) -> None:
        """Ends the forward pass for the loads that run layer by layer. Idempotent.

        Implements ``finish_forward``, which not every model runner calls.
        """
        if self.layers is not None:
            self.layers.end_pass()

    def start_stores(self) -> None:
        """Starts the step's stores and refreshes, and does not wait for them to end.

        Implements ``wait_for_save``. Each store copies only after the GPU has computed its KV.
        """
        if self.layers is not None:
            self.layers.end_pass()
        if self._refreshes:
            self._refresh()  # The GPU is busy with the forward pass by now.
        stores, self._stores = self._stores, []
        if stores and self._is_idle:
            # The stores may read blocks that a load is still filling. If the step computes
            # something, ``take_metadata`` has already made the GPU wait for these loads.
            self._order_arrivals()
        step, fences = self._step, self._fences
        # Idle steps go on while the GPU pauses. Their fences would fill its queue, and block them.
        if self._make_fence is not None and (stores or not self._is_idle):
            fences[step] = self._make_fence()
            if len(fences) > _FENCES_KEPT:
                del fences[next(iter(fences))]
        if not stores:
            return
        # Only this step's fence comes after the loads that are still arriving.
        is_arriving = self._transfers.reported_arrivals(self._unread)
        oldest = step if is_arriving else step - _FENCES_KEPT + 1
        for job in stores:
            first = max(job.plan.step, oldest)
            later = (fence for number, fence in fences.items() if number >= first)
            self._begin(job, next(later, fences.get(step)))

    def poll(self, *, between_steps: bool = False) -> tuple[set[str], set[str]]:
        """Implements ``get_transfer_results``.

        Returns the ids of all requests whose load has ended, and of those whose load has failed.
        Never waits if ``between_steps`` is True.
        """
        if self._transfers.open:
            if self._is_idle and not between_steps:
                self._pool.wait(_IDLE_WAIT_S)
            self._transfers.take_results(self.layers)
            if self._is_idle or self._overlaps:
                self._transfers.report_arrivals(is_idle=self._is_idle)
        return self._outbox.take_loads()

    def take_error_blocks(self) -> set[int]:
        """Implements ``get_block_ids_with_load_errors``, for failed synchronous loads."""
        return self._outbox.take_error_blocks()

    def take_reply(self) -> WorkerMetadata | None:
        """Returns the new job results, evictions and refresh results, or None if there are none.

        Implements ``build_connector_worker_meta``.
        """
        results = self._outbox.take_results()
        gone = self._evictions.take() if self._evictions is not None else []
        losses, finds = self._refresher.take_reports()
        if not (results or gone or losses or finds):
            return None
        evictions = [RankEvictions(self.rank, gone)] if gone else []
        return WorkerMetadata(results, evictions, losses, finds=tuple(finds))

    # ------------------------------------------------------------ their parts

    def _begin(self, job: OpenJob, fence: Fence | None) -> None:
        sleep, plan = self._sleep, job.plan
        if reason := self.refusal or (sleep.objection(plan) if sleep.has_slept else None):
            self._transfers.refuse(job, reason)
        else:
            self._transfers.begin(job, fence)

    def _begin_layered(self, job: OpenJob, overlap: Overlap, *, is_fenced: bool) -> None:
        """Queues all copies of a load whose objects are pinned.

        With ``is_fenced``, they wait for earlier GPU work. A model change or a sleep may fail the
        load instead, unless this step must read it.
        """
        assert self.layers is not None, "only its ``PinTable`` grants pins"
        # A promised load cannot be taken back. ``keys_to_pin`` was the place to refuse it.
        reason = self.refusal or self._sleep.objection(job.plan)
        if reason and not overlap.in_step:
            self._transfers.refuse(job, reason)
        else:
            arrival = self.layers.start(job.plan, overlap, is_fenced=is_fenced)
            self._transfers.begin_layered(job, arrival)

    def _order_arrivals(self) -> None:
        """Makes later work on the GPU wait for the loads that were reported early."""
        for arrival in self._transfers.reported_arrivals(self._unread):
            arrival.wait()

    def _refresh(self) -> None:
        plans, self._refreshes = self._refreshes, []
        epoch = self._epochs.current
        assert epoch is not None, "refreshes come with a step"
        for plan in plans:
            self._refresher.refresh(plan, epoch)

    def _drop_unsent(self) -> None:
        """Reports failure for all jobs that the backend has not received."""
        jobs = [*self._loads, *self._stores]
        self._loads, self._stores = [], []
        for job in jobs:
            self._transfers.refuse(job, "step cut short")

    def _await(self, job_ids: set[int], what: str) -> None:
        give_up_s = self._clock() + self._limit_s + _GRACE_S
        while True:
            self._transfers.take_results(self.layers)
            open_count = len(job_ids & self._transfers.open.keys())
            if not open_count:
                return
            if self._clock() > give_up_s:
                raise BackendStalled(f"the backend has not answered {open_count} {what}")
            self._pause(_POLL_INTERVAL_S)

    # ------------------------------------------------------------ outside a step

    def keys_to_pin(self, question: LookupQuestion) -> GroupKeys | None:
        """Returns the keys that this rank loads for some blocks, or None to refuse. Thread-safe."""
        if self.may_refuse or self.refusal or self._sleep.is_asleep:
            return None
        return self._keys.of_question(question)

    def fall_asleep(self) -> None:
        """Cancels all transfers, and waits for their end. No transfer starts until ``wake_up``.

        Raises:
            BackendStalled: A transfer does not end, so vLLM must not unmap the GPU KV cache.
        """
        self._drop_unsent()
        for job_id in self._transfers.open:
            self._transfers.cancel(job_id)
        if self._transfers.open:
            self._await(set(self._transfers.open), "transfers of KV memory that is to be unmapped")
        self._sleep.fall_asleep()

    def wake_up(self) -> None:
        """Allows transfers again. vLLM has mapped the GPU KV cache again, without its content."""
        self._sleep.wake_up()

    @property
    def is_asleep(self) -> bool:
        return self._sleep.is_asleep

    @property
    def follows_shared_epoch(self) -> bool:
        """Whether another engine's reset counts here. ``ModelWatch`` ends this for new weights."""
        return self._epochs.follows_shared

    @follows_shared_epoch.setter
    def follows_shared_epoch(self, follows: bool) -> None:
        self._epochs.follows_shared = follows

    @property
    def open_jobs(self) -> int:
        return len(self._transfers.open)

    def share_gauges(self, gauges: dict[str, int]) -> dict[str, int]:
        return self._pool.share_gauges(gauges) if isinstance(self._pool, SharesGauges) else gauges

    def pool_stats(self) -> PoolStats:
        try:
            return self._pool.stats()
        except BackendError as error:
            logger.debug("the backend did not say how full its pool is: %s", error)
            return PoolStats(0)
