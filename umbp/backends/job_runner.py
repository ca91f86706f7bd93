# SPDX-License-Identifier: Apache-2.0
"""Runs transfer jobs on threads, and returns one result for each job.

If a backend copies with blocking calls, it can derive its pool from ``JobPool``. This class follows
the rules for jobs in ``umbp.backends.base``: its methods never block, the queue has a limit, and a
job starts before its deadline or not at all. A job that takes too long may still use the GPU KV
cache, so ``poll`` reports it as stalled. ``StallPolicy`` says what else happens to such a job.

A job first waits in a queue, then waits for the GPU (``TransferJob.fence``), then runs. Until it
runs, it can be dropped. Only a thread that holds the lock ``_changed`` may start, drop or end a
job, so no job gets two results.
"""

import enum
import functools
import math
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol, TypeAlias

import attrs

from umbp.backends.base import Arrival, JobResult, TransferJob, TransferOutcome, WorkerPool
from umbp.backends.block_access import BlockAccess
from umbp.errors import BackendStalled, UsageError
from umbp.utils.text import one_line
from umbp.utils.threads import Thread

TRANSFER_THREADS_MAX: Final = 16

MAX_LOADS_BEFORE_STORE: Final = 8
"""How many loads may overtake a store. Requests wait for loads, but waiting stores pin blocks."""

NOTICES: Final = (TransferOutcome.STALLED, TransferOutcome.ARRIVING)
"""The outcomes that come before the end of a job."""

_REASON_CHARS_MAX: Final = 200
_PAUSE_S: Final = 0.2
"""How long ``poll`` must see a job over its time limit before it treats the job as stalled."""


class TransferKind(enum.Enum):
    """Direction of a job: from the pool into the GPU KV cache, or from there into the pool."""

    LOAD = "load"
    STORE = "store"


class StallPolicy(enum.Enum):
    """Whether a stalled job may run for ever.

    ``poll`` reports ``STALLED`` once. No other job starts until the stalled job has ended.
    """

    RAISE = "raise"
    """Raises ``BackendStalled`` at the runner's limit. Use this for backends without a server."""
    REPORT = "report"
    """Never raises it, because the engine can do without a server."""
    GIVE_UP = "give_up"
    """Like ``REPORT``, but takes the job's blocks back and fails the job, although its call still
    runs. Jobs must use their blocks only through ``JobRunner.access``."""


class AnnounceJob(Protocol):
    """Reports one load as ``ARRIVING``. ``JobResult`` explains the arguments."""

    def __call__(self, arrival: Arrival, bytes_left: int | None = None) -> None: ...


@attrs.define
class _Running:
    kind: TransferKind
    job: TransferJob
    begun_s: float
    late_s: float = math.inf
    """When ``poll`` first found that the job takes too long."""
    stalled: bool = False
    """Whether the job counts as stalled: two calls of ``poll`` have found it over its timeout."""
    access: BlockAccess = attrs.Factory(BlockAccess)
    is_announced: bool = False
    is_given_up: bool = False
    """Whether the job has its result, although its thread has not returned."""


class JobRunner:
    """Queues jobs and runs them on a few threads. Loads usually run before stores.

    The threads start with the first job, so the process may fork before that. They are daemon
    threads, so Python can exit even if a job never returns. They work on the GPU of the thread that
    submits the first job.

    Args:
        run: Executes one job on a thread and returns its result. If ``run`` raises, the job fails.
            It returns None if it has passed the job on to another runner.
        timeout_ms: How long ``run`` may take before the job counts as stalled.
        limit_ms: With ``StallPolicy.RAISE``, how long it may take before the engine stops. Until
            then, essential jobs wait: they are not dropped, and not reported as stalled. None: the
            engine stops after ``timeout_ms``.
        clock: Returns the time in seconds, by the same clock as ``TransferJob.deadline_s``.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        run: Callable[[TransferKind, TransferJob], JobResult | None],
        *,
        thread_count: int,
        queue_limit: int,
        timeout_ms: int,
        name: str,
        on_stall: StallPolicy = StallPolicy.RAISE,
        limit_ms: int | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._run = run
        self._thread_count = thread_count
        self._queue_limit = queue_limit
        self._timeout_ms = timeout_ms
        self._name = name
        self._limit_ms = (limit_ms or timeout_ms) if on_stall is StallPolicy.RAISE else math.inf
        self._gives_up = on_stall is StallPolicy.GIVE_UP
        self._clock = clock
        self._changed = threading.Condition()
        self._has_result = threading.Event()  # Set if ``_results`` may have a result.
        self._loads: OrderedDict[int, TransferJob] = OrderedDict()
        self._stores: OrderedDict[int, TransferJob] = OrderedDict()
        self._loads_before_store = 0
        self._at_fence: dict[int, TransferJob] = {}
        # Earliest deadline of jobs that have not started. Until then, no waiting job can be late.
        self._next_deadline_s = math.inf
        self._running: dict[int, _Running] = {}
        self._results: list[JobResult] = []
        self._threads: list[Thread] = []
        self._closed = False

    def submit(self, kind: TransferKind, job: TransferJob) -> None:
        """Queues a job. If this is impossible, ``poll`` returns a result that says why."""
        with self._changed:
            if self.is_open(job.job_id):
                raise UsageError(f"job {job.job_id} is already waiting or running")
            refusal = self._refusal(job)
            if refusal is not None:
                self._report(_not_attempted(job.job_id, refusal))
                return
            if self._outlasts_stalls(job):
                job = attrs.evolve(job, deadline_s=job.deadline_s + self._limit_ms / 1000)
            queue = self._loads if kind is TransferKind.LOAD else self._stores
            queue[job.job_id] = job
            self._next_deadline_s = min(self._next_deadline_s, job.deadline_s)
            self._changed.notify()

    def is_open(self, job_id: int) -> bool:
        """Returns whether a job with this id is waiting or running."""
        with self._changed:
            if running := self._running.get(job_id):
                return not running.is_given_up
            return any(job_id in jobs for jobs in self._not_begun)

    def access(self, kind: TransferKind, job: TransferJob) -> BlockAccess:
        """Returns a running job's right to its blocks."""
        with self._changed:
            return self._running[job.job_id].access

    def announce(self, job_id: int, arrival: Arrival, bytes_left: int | None = None) -> None:
        """Reports a running load as ``ARRIVING``. Call this at most once for each load."""
        with self._changed:
            if running := self._running.get(job_id):
                if running.is_given_up:
                    return
                running.is_announced = True
            self._report(
                JobResult(job_id, TransferOutcome.ARRIVING, arrival=arrival, bytes_left=bytes_left)
            )

    def poll(self) -> list[JobResult]:
        """Returns new results. Drops waiting jobs whose deadline has passed.

        It reports a job that runs too long as ``STALLED``, and then drops the waiting jobs, unless
        they are essential. At the runner's limit, it raises ``BackendStalled``.
        """
        with self._changed:
            now_s = self._clock()
            if now_s > self._next_deadline_s:
                self._give_up("deadline passed", lambda job: now_s > job.deadline_s)
                deadlines = (job.deadline_s for jobs in self._not_begun for job in jobs.values())
                self._next_deadline_s = min(deadlines, default=math.inf)
            for job_id, running in self._running.items():
                elapsed_s = now_s - running.begun_s
                if running.stalled:
                    self._take_blocks_back(running)
                if elapsed_s * 1000 <= (self._limit_ms if running.stalled else self._timeout_ms):
                    continue
                # Look twice: the whole process may have been paused.
                running.late_s = min(running.late_s, now_s)
                if now_s - running.late_s > _PAUSE_S:
                    self._note_stall(job_id, running, elapsed_s)
            results, self._results = self._results, []
            if results:
                self._has_result.clear()
            return results

    def wait(self, timeout_s: float) -> None:
        """Returns when ``poll`` has a result, or after ``timeout_s``."""
        self._has_result.wait(timeout_s)

    @property
    def is_stalled(self) -> bool:
        """Whether a stalled job is still running."""
        with self._changed:
            return any(running.stalled for running in self._running.values())

    def cancel(self, job_id: int) -> None:
        """Drops a job that has not started. Ignores running and unknown jobs.

        It also ignores an essential job if this runner lets such jobs wait through a stall.
        """
        with self._changed:
            for jobs in self._not_begun:
                if job_id in jobs and not self._outlasts_stalls(jobs[job_id]):
                    del jobs[job_id]
                    self._report(_not_attempted(job_id, "cancelled"))

    def close(self, timeout_s: float) -> bool:
        """Drops waiting jobs and stops the threads. Returns whether all have ended in time."""
        with self._changed:
            self._closed = True
            self._give_up("closed")
            self._changed.notify_all()
            threads = tuple(self._threads)
            if self.is_stalled:
                # Waiting would not help.
                timeout_s = 0.0
        give_up_s = time.monotonic() + timeout_s
        for thread in threads:
            thread.join(max(0.0, give_up_s - time.monotonic()))
        return not any(thread.is_alive() for thread in threads)

    def _note_stall(self, job_id: int, running: _Running, elapsed_s: float) -> None:
        late = f"{running.kind.value} job {job_id} has run for {elapsed_s:.1f} s, longer than"
        if elapsed_s * 1000 > self._limit_ms:
            raise BackendStalled(
                f"{late} {self._limit_ms} ms; it may still write to KV memory, so the engine stops"
            )
        running.stalled, running.late_s = True, math.inf
        self._take_blocks_back(running)
        if not (running.is_given_up or self._outlasts_stalls(running.job)):
            reason = f"{late} {self._timeout_ms} ms"
            self._report(JobResult(job_id, TransferOutcome.STALLED, reason=reason))
        self._give_up("another transfer has stalled", lambda job: not self._outlasts_stalls(job))

    def _take_blocks_back(self, running: _Running) -> None:
        """Fails a stalled job if the policy allows it, and nothing uses the job's blocks now."""
        # An announced load must not fail. It waits only for the device.
        may_fail = self._gives_up and not (running.is_given_up or running.is_announced)
        if may_fail and running.access.revoke():
            running.is_given_up = True
            late = f"the {running.kind.value} has hung for more than {self._timeout_ms} ms"
            self._report(_failed(running.job, TimeoutError(late)))

    def _outlasts_stalls(self, job: TransferJob) -> bool:
        """Returns whether a job waits through a stall: it is essential, and a limit applies."""
        return job.is_essential and self._timeout_ms < self._limit_ms < math.inf

    def _report(self, *results: JobResult) -> None:
        """Keeps results for ``poll``. The caller must hold ``_changed``."""
        self._results.extend(results)
        if self._results:
            self._has_result.set()

    @property
    def _not_begun(self) -> tuple[dict[int, TransferJob], ...]:
        return self._loads, self._stores, self._at_fence

    def _give_up(
        self, reason: str, is_meant: Callable[[TransferJob], bool] = lambda _: True
    ) -> None:
        """Drops waiting jobs that ``is_meant`` selects. The caller must hold ``_changed``."""
        for jobs in self._not_begun:
            for job in [job for job in jobs.values() if is_meant(job)]:
                del jobs[job.job_id]
                self._report(_not_attempted(job.job_id, reason))

    def _refusal(self, job: TransferJob) -> str | None:
        """Returns why a job cannot be queued, or None. Starts the threads if necessary."""
        if self._closed:
            return "closed"
        if self.is_stalled and not self._outlasts_stalls(job):
            return "another transfer has stalled"
        waiting_count = len(self._loads) + len(self._stores)
        if waiting_count >= self._queue_limit:
            return f"queue full ({waiting_count} jobs)"
        if not self._threads:
            self._start_threads()
        return None if self._threads else "no thread could be started"

    def _start_threads(self) -> None:
        for index in range(self._thread_count):
            thread = Thread(self._work, f"{self._name}-{index}")
            try:
                thread.start()
            except RuntimeError:
                # The system allows no more threads. Those that did start serve the queue. If none
                # did, the next job tries again.
                return
            self._threads.append(thread)

    def _work(self) -> None:
        """Runs jobs until the runner is closed. Every thread executes this."""
        while True:
            with self._changed:
                while not (self._loads or self._stores or self._closed):
                    self._changed.wait()
                if self._closed:
                    return
                kind, job = self._take()
                if self._refuse_late(job):
                    continue
                self._at_fence[job.job_id] = job
            failure = _wait_at_fence(job)
            with self._changed:
                if self._at_fence.get(job.job_id) is not job:
                    continue  # The job was dropped, and has its result.
                del self._at_fence[job.job_id]
                if self._refuse_late(job):
                    continue
                self._running[job.job_id] = _Running(kind, job, self._clock())
            result = failure or self._execute(kind, job)
            with self._changed:
                if not self._running.pop(job.job_id).is_given_up and result is not None:
                    self._report(result)

    def _refuse_late(self, job: TransferJob) -> bool:
        """Drops a job if its deadline has passed. Returns whether it dropped the job."""
        if self._clock() <= job.deadline_s:
            return False
        self._report(_not_attempted(job.job_id, "deadline passed"))
        return True

    def _take(self) -> tuple[TransferKind, TransferJob]:
        """Takes the oldest load, or the oldest store if no load waits or too many have passed it.

        At least one job must be waiting.
        """
        store_is_due = self._loads_before_store >= MAX_LOADS_BEFORE_STORE
        if self._stores and (store_is_due or not self._loads):
            self._loads_before_store = 0
            return TransferKind.STORE, self._stores.popitem(last=False)[1]
        if self._stores:
            self._loads_before_store += 1
        return TransferKind.LOAD, self._loads.popitem(last=False)[1]

    def _execute(self, kind: TransferKind, job: TransferJob) -> JobResult | None:
        try:
            return self._run(kind, job)
        except Exception as error:  # A native library may raise anything.
            return _failed(job, error)


class JobLanes:
    """Several job runners that act as one. A job waits only for other jobs of the same runner.

    ``choose`` returns the index of the runner for a job. ``announce`` works only for runner 0.
    """

    def __init__(
        self, lanes: Sequence["JobQueue"], choose: Callable[[TransferKind, TransferJob], int]
    ) -> None:
        self._lanes = lanes
        self._choose = choose

    @classmethod
    def by_kind(
        cls,
        run: Callable[[TransferKind, TransferJob], JobResult | None],
        *,
        name: str,
        **settings: Any,
    ) -> "JobLanes":
        """Creates a ``JobRunner`` for loads and another for stores, with the same settings.

        A GPU can copy in both directions at once. A store first waits until the GPU has computed
        its blocks, and loads should not wait for that. ``wait`` ignores the results of stores,
        because no request waits for a store.
        """
        runners = [JobRunner(run, name=f"{name}-{kind.value}", **settings) for kind in TransferKind]
        return cls(runners, lambda kind, _: int(kind is TransferKind.STORE))

    def submit(self, kind: TransferKind, job: TransferJob) -> None:
        self._lanes[self._choose(kind, job)].submit(kind, job)

    def access(self, kind: TransferKind, job: TransferJob) -> BlockAccess:
        return self._lanes[self._choose(kind, job)].access(kind, job)

    def announce(self, job_id: int, arrival: Arrival, bytes_left: int | None = None) -> None:
        self._lanes[0].announce(job_id, arrival, bytes_left)

    def poll(self) -> list[JobResult]:
        return [result for lane in self._lanes for result in lane.poll()]

    def wait(self, timeout_s: float) -> None:
        """Returns when runner 0 has a result, or after ``timeout_s``. Ignores other runners."""
        self._lanes[0].wait(timeout_s)

    @property
    def is_stalled(self) -> bool:
        return any(lane.is_stalled for lane in self._lanes)

    def cancel(self, job_id: int) -> None:
        for lane in self._lanes:
            lane.cancel(job_id)

    def close(self, timeout_s: float) -> bool:
        give_up_s = time.monotonic() + timeout_s
        ended = [lane.close(max(0.0, give_up_s - time.monotonic())) for lane in self._lanes]
        return all(ended)


JobQueue: TypeAlias = JobRunner | JobLanes


class JobPool(WorkerPool):
    """A ``WorkerPool`` that gives its jobs to ``_runner``. Subclasses must close the runner."""

    def __init__(self, runner: JobQueue) -> None:
        self._runner = runner
        self._open_ids: set[int] = set()

    def load(self, job: TransferJob) -> None:
        self._submit(TransferKind.LOAD, job)

    def store(self, job: TransferJob) -> None:
        self._submit(TransferKind.STORE, job)

    def _submit(self, kind: TransferKind, job: TransferJob) -> None:
        if job.job_id in self._open_ids:
            raise UsageError(f"job {job.job_id} is already waiting or running")
        self._runner.submit(kind, job)
        self._open_ids.add(job.job_id)

    def poll(self) -> list[JobResult]:
        results = self._runner.poll()
        self._open_ids -= {one.job_id for one in results if one.outcome not in NOTICES}
        return results

    def wait(self, timeout_s: float) -> None:
        self._runner.wait(timeout_s)

    def cancel(self, job_id: int) -> None:
        self._runner.cancel(job_id)

    def _announce(self, job: TransferJob) -> AnnounceJob | None:
        """Returns a function that reports a load as ``ARRIVING``, for pools that load part by part.

        Returns None if the job has several parts, or may not be reported so.
        """
        # The first part may arrive while the last can still fail.
        return None if len(job.parts) > 1 else self._announce_job(job)

    def _announce_job(self, job: TransferJob) -> AnnounceJob | None:
        """Returns a function that reports a load as ``ARRIVING``, or None if that is forbidden.

        Call that function only when no part can fail, with an ``Arrival`` for all parts.
        """
        return functools.partial(self._runner.announce, job.job_id) if job.may_arrive else None


def _wait_at_fence(job: TransferJob) -> JobResult | None:
    """Waits for the GPU work on which the job depends. Returns a result only on failure."""
    try:
        if job.fence is not None:
            job.fence()
    except Exception as error:
        return _failed(job, error)
    return None


def _failed(job: TransferJob, error: Exception) -> JobResult:
    return JobResult(
        job.job_id,
        TransferOutcome.FAILED,
        failed_keys=tuple(key for part in job.parts for key in part.keys),
        reason=f"{type(error).__name__}: {one_line(error)}"[:_REASON_CHARS_MAX],
    )


def _not_attempted(job_id: int, reason: str) -> JobResult:
    return JobResult(job_id, TransferOutcome.NOT_ATTEMPTED, reason=reason)
