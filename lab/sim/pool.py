# SPDX-License-Identifier: Apache-2.0
"""A simulated worker pool, the part of a backend that runs in the workers.

It moves bytes as late as it may, so that a block that is reused too early has wrong content. A
store reads its blocks when it ends. A load first fills its blocks with nonsense, then writes every
second object, and the rest when it ends. Halfway it may report that it can no longer fail
(``ARRIVING``). It then writes the rest earlier if a step waits for it.
"""

from collections.abc import Callable, Sequence

import attrs

from lab.sim.clock import VirtualClock
from lab.sim.faults import FaultSource, TransferFault
from lab.sim.memory import RankMemory, StoredPage
from lab.sim.pauses import GpuPause
from lab.sim.store import SimStore
from umbp.backends.base import (
    JobResult,
    KVMemory,
    PoolStats,
    TransferJob,
    TransferOutcome,
    WorkerPool,
)
from umbp.errors import BackendStalled

OBJECT_BYTES = 1
"""What each object adds to ``bytes_moved``."""

_LEFT = "another transfer has stalled"


@attrs.define(eq=False)
class _Job:
    """A transfer that has not ended.

    Attributes:
        job: The transfer as the worker has asked for it.
        fault: How it will end.
        contents: For a load that has begun, what it writes; None for each missing object.
        begun: Whether it may touch its blocks.
        begun_s: When it began.
        whole: Whether a load has written all its bytes. It may still have to report its end.
    """

    job: TransferJob
    is_load: bool
    fault: TransferFault
    contents: list[StoredPage | None] = attrs.field(factory=list)
    begun: bool = False
    begun_s: float = 0.0
    whole: bool = False

    def pairs(self) -> list[tuple[bytes, int]]:
        """Returns (key, block id) of every object."""
        return [
            (key, int(block_id))
            for part in self.job.parts
            for key, block_id in zip(part.keys, part.block_ids, strict=True)
        ]


@attrs.frozen(eq=False)
class _SimArrival:
    """An ``Arrival`` that moves the remaining bytes at once instead of making a GPU wait."""

    wait_for: Callable[[], None]

    def wait(self) -> None:
        """See ``Arrival.wait``."""
        self.wait_for()


class SimPool(WorkerPool):
    """A ``WorkerPool`` whose faults are planned.

    Args:
        memory: The GPU KV cache of the rank.
        store: The objects.
        clock: The time.
        faults: What goes wrong.
        timeout_s: How long a native call may take before the pool counts as stalled.
        synchronous: Whether workers wait for loads. A load that hangs then always raises
            ``BackendStalled``, or the worker would wait for ever.
        is_manager: Of the ranks that share a store, only this one hears of evictions.

    Attributes:
        pause: Of the rank's GPU. The pool outlasts it as a ``JobRunner`` with a limit does.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        *,
        memory: RankMemory,
        store: SimStore,
        clock: VirtualClock,
        faults: FaultSource,
        timeout_s: float,
        synchronous: bool,
        is_manager: bool = True,
    ) -> None:
        self.pause = GpuPause(clock)
        self._memory = memory
        self._store = store
        self._clock = clock
        self._faults = faults
        self._timeout_s = timeout_s
        self._jobs: dict[int, _Job] = {}
        self._results: list[JobResult] = []
        # For each held transfer, the call that lets it continue.
        self._stuck: dict[int, Callable[[], None]] = {}
        # Held transfers that were reported as stalled.
        self._left: set[int] = set()
        self._synchronous = synchronous
        self._is_manager = is_manager
        self._stalled = False
        self._may_stick = True

    # ------------------------------------------------------------ WorkerPool

    def register(self, memory: KVMemory) -> None:
        """Nothing to do: there is no memory to register."""

    def unregister(self) -> None:
        """Nothing to do, for the same reason."""

    def contains(self, keys: Sequence[bytes]) -> Sequence[bool]:
        """Says which objects exist."""
        return [key in self._store for key in keys]

    def load(self, job: TransferJob) -> None:
        """Plans a load."""
        fault = self._faults.load()
        if fault in (TransferFault.HELD, TransferFault.LEFT) and self._synchronous:
            fault = TransferFault.HUNG
        self._submit(_Job(job, True, fault))

    def store(self, job: TransferJob) -> None:
        """Plans a store."""
        self._submit(_Job(job, False, self._faults.store()))

    def poll(self) -> list[JobResult]:
        """Returns the results since the last call.

        Raises:
            BackendStalled: A transfer has hung for longer than the timeout.
        """
        if self._stalled:
            raise BackendStalled("a simulated native call has outlived its timeout")
        results, self._results = self._results, []
        return results

    def wait(self, timeout_s: float) -> None:
        """Returns at once: time is virtual."""

    def cancel(self, job_id: int) -> None:
        """Ends a transfer that has not begun."""
        job = self._jobs.get(job_id)
        if job is not None and not job.begun:
            self._end(job, TransferOutcome.NOT_ATTEMPTED, "cancelled")

    def take_evictions(self) -> list[bytes]:
        """Returns the keys that the store has evicted since the last call."""
        return self._store.take_evictions() if self._is_manager else []

    def stats(self) -> PoolStats:
        """Says how full the store is."""
        count = len(self._store)
        return PoolStats(count, count, count, self._store.evicted_count)

    def close(self, timeout_s: float) -> None:
        """Lets held transfers end."""
        self.revive(for_good=True)

    # ------------------------------------------------------------ for the simulation

    def revive(self, *, for_good: bool = False) -> None:
        """Lets all held transfers continue. With ``for_good``, no later one is held, either."""
        self._stalled = False
        self._may_stick = not for_good
        if for_good:
            self.pause.end()
        stuck, self._stuck = self._stuck, {}
        for go_on in stuck.values():
            go_on()

    # ------------------------------------------------------------ jobs

    def _submit(self, job: _Job) -> None:
        self._jobs[job.job.job_id] = job
        if self._left and not self._outlasts_stalls(job):
            self._end(job, TransferOutcome.NOT_ATTEMPTED, _LEFT)
            return
        match job.fault:
            case TransferFault.QUEUE_FULL:
                self._end(job, TransferOutcome.NOT_ATTEMPTED, "queue full")
            case TransferFault.SILENT:
                self._clock.call_at(job.job.deadline_s, lambda: self._expire(job))
            case TransferFault.LATE:
                self._clock.call_in(self._timeout_s * 0.9, lambda: self._begin(job))
            case _:
                self._clock.call_in(self._faults.latency_s() / 2, lambda: self._begin(job))

    def _expire(self, job: _Job) -> None:
        if job.job.job_id in self._jobs and not job.begun:
            self._end(job, TransferOutcome.NOT_ATTEMPTED, "past its deadline")

    def _begin(self, job: _Job) -> None:
        if job.job.job_id not in self._jobs:
            return
        if self._clock.now() > job.job.deadline_s:
            self._expire(job)
            return
        job.begun, job.begun_s = True, self._clock.now()
        if job.job.fence is not None:
            job.job.fence()
        pairs = job.pairs()
        if job.is_load:
            job.contents = [self._store.get(key) for key, _ in pairs]
            for _, block_id in pairs:
                self._memory.begin_load(block_id)
        else:
            for key, block_id in pairs:
                if (early := self._memory.read_early(block_id)) is not None:
                    self._store.check(key, early)
        match job.fault:
            case TransferFault.HELD if self._may_stick:
                self._stuck[job.job.job_id] = lambda: self._half(job)
            case TransferFault.HUNG if self._may_stick:
                self._stuck[job.job.job_id] = lambda: self._half(job)
                self._clock.call_in(self._timeout_s, lambda: self._note_stalled(job))
            case TransferFault.LEFT if self._may_stick:
                self._stuck[job.job.job_id] = lambda: self._half(job)
                self._clock.call_in(self._timeout_s, lambda: self._leave(job))
            case TransferFault.LATE:
                self._clock.call_in(self._timeout_s * 0.4, lambda: self._half(job))
            case _:
                self._clock.call_in(self._faults.latency_s() / 4, lambda: self._half(job))

    def _note_stalled(self, job: _Job) -> None:
        if job.job.job_id in self._stuck:
            self._stalled = True

    def _leave(self, job: _Job) -> None:
        if job.job.job_id in self._stuck:
            self._stall(job, is_reported=True)

    def _stall(self, job: _Job, *, is_reported: bool) -> None:
        job_id = job.job.job_id
        if job_id in self._left:
            return
        self._left.add(job_id)
        if is_reported:
            self._results.append(JobResult(job_id, TransferOutcome.STALLED, reason="held up"))
        for other in list(self._jobs.values()):
            if not (other.begun or self._outlasts_stalls(other)):
                self._end(other, TransferOutcome.NOT_ATTEMPTED, _LEFT)

    def _outlasts_stalls(self, job: _Job) -> bool:
        return job.job.is_essential and self.pause.is_on

    def _is_paused(self, job: _Job, go_on: Callable[[_Job], None]) -> bool:
        """Puts ``go_on`` off while the GPU pauses. The transfer stalls if that takes too long."""

        def look() -> None:
            if self.pause.is_on and job.job.job_id in self._jobs:
                self._stall(job, is_reported=not job.job.is_essential)

        if not self.pause.holds(lambda: go_on(job)):
            return False
        self._clock.call_at(job.begun_s + self._timeout_s, look)
        return True

    def _half(self, job: _Job) -> None:
        """Moves every second object of a load. The others follow when it ends."""
        if self._is_paused(job, self._half):
            return
        delay_s = self._faults.latency_s() / 4
        if job.fault is TransferFault.LATE:
            delay_s = self._timeout_s * 0.4
        if job.is_load:
            self._write(job, slice(0, None, 2))
            if job.job.may_arrive and self._is_sure(job):
                delay_s = max(delay_s, self._faults.arrival_s())
                self._announce(job)
        self._clock.call_in(delay_s, lambda: self._finish(job))

    @staticmethod
    def _is_sure(job: _Job) -> bool:
        """Says whether a load that is half done can no longer fail."""
        is_spoilt = job.fault in (TransferFault.LOST, TransferFault.PARTIAL)
        return not is_spoilt and None not in job.contents

    def _announce(self, job: _Job) -> None:
        arrival = _SimArrival(lambda: self._arrive(job))
        outcome = TransferOutcome.ARRIVING
        left = 0 if job.job.job_id % 2 else None
        self._results.append(JobResult(job.job.job_id, outcome, arrival=arrival, bytes_left=left))

    def _arrive(self, job: _Job) -> None:
        """Writes the remaining objects of a load."""
        if not job.whole:
            job.whole = True
            self._write(job, slice(1, None, 2))
            for _, block_id in job.pairs():
                self._memory.end_load(block_id)

    def _write(self, job: _Job, which: slice) -> None:
        for (_, block_id), content in list(zip(job.pairs(), job.contents, strict=True))[which]:
            if content is not None:
                self._memory.write(block_id, content)

    def _finish(self, job: _Job) -> None:
        if self._is_paused(job, self._finish):
            return
        pairs = job.pairs()
        lost = self._lost(job, pairs)
        if job.is_load:
            self._arrive(job)
            for key, block_id in pairs:
                if key in lost:
                    self._memory.scribble(block_id)
        else:
            for key, block_id in pairs:
                if key not in lost:
                    self._store.put(key, self._memory.read(block_id))
        failed = tuple(key for key, _ in pairs if key in lost)
        outcome = TransferOutcome.FAILED if failed else TransferOutcome.DONE
        moved = OBJECT_BYTES * (len(pairs) - len(failed))
        self._end(job, outcome, "lost" if failed else "", moved=moved, failed=failed)

    def _lost(self, job: _Job, pairs: list[tuple[bytes, int]]) -> set[bytes]:
        """Returns the keys of the objects that fail."""
        lost = {
            key for (key, _), content in zip(pairs, job.contents, strict=False) if content is None
        }
        if job.fault is TransferFault.LOST:
            lost.update(key for key, _ in pairs)
        elif job.fault is TransferFault.PARTIAL:
            lost.add(pairs[self._faults.index(len(pairs))][0])
        return lost

    def _end(
        self,
        job: _Job,
        outcome: TransferOutcome,
        reason: str,
        *,
        moved: int = 0,
        failed: tuple[bytes, ...] = (),
    ) -> None:
        del self._jobs[job.job.job_id]
        self._left.discard(job.job.job_id)
        self._results.append(JobResult(job.job.job_id, outcome, moved, failed, reason))
