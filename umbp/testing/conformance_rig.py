# SPDX-License-Identifier: Apache-2.0
"""A pool under test and its KV cache, for the checks in ``conformance``."""

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeVar

import attrs

from umbp.backends.base import (
    Arrival,
    JobResult,
    KVMemory,
    TransferJob,
    TransferOutcome,
    TransferPart,
    WorkerPool,
    WorkerSite,
)
from umbp.errors import BackendError
from umbp.testing.kv_memory import GroupShape, KVShape, make_kv_memory

PATIENCE_S: Final = 30.0
"""How long to wait for a result: much longer than a result takes, even on a busy machine."""

INSTANCE: Final = "conformance"
"""Name of the engine in the checks."""

BIG: Final = 0
SMALL: Final = 1
_GROUPS: Final = (
    # Layers of different sizes, none a power of two.
    GroupShape(head_count=2, plane_bytes=(3072, 3072, 520, 3072)),
    GroupShape(head_count=1, plane_bytes=(1536,)),
)
_BLOCK_COUNT: Final = 10
_PAUSE_S: Final = 0.0005
_DEADLINE_S: Final = 3600.0
"""Default time until the deadline of a job. It is much longer than any check waits, so that no job
expires just when the check gives up."""

_Found = TypeVar("_Found")
_Rig = TypeVar("_Rig", bound="Rig")

Objects = Mapping[int, Mapping[bytes, int]]
"""Content of a job: for each group, the block id of each key."""


class ConformanceError(AssertionError):
    """A backend breaks a rule of ``umbp.backends.base``."""


@attrs.frozen(eq=False)
class PoolCase:
    """The settings of the pool that a check needs, and the KV cache that the check will register.

    The pool may be larger than ``capacity_bytes`` if the backend cannot make such a small pool.
    """

    memory: KVMemory
    capacity_bytes: int
    queue_limit: int
    transfer_threads: int
    site: WorkerSite


MakePool = Callable[[PoolCase], WorkerPool]
"""Opens a pool. Does not register a KV cache."""


def require(condition: bool, message: str) -> None:
    """Raises ``ConformanceError`` unless the condition is true."""
    if not condition:
        raise ConformanceError(message)


@contextlib.contextmanager
def must_not_raise(what: str) -> Iterator[None]:
    """Turns any error of the backend into a ``ConformanceError``."""
    try:
        yield
    except ConformanceError:
        raise
    except Exception as error:
        raise ConformanceError(f"{what} raised {error!r}") from error


def attempts(patience_s: float) -> Iterator[float]:
    """Yields how long the next attempt may wait, until ``patience_s`` seconds have passed.

    The machine or the garbage collector may pause all threads. That is not the backend's fault, so
    one attempt counts as at most a tenth of ``patience_s``.
    """
    step_s = patience_s / 10
    while patience_s > 0:
        begun_s = time.monotonic()
        yield min(step_s, patience_s)
        patience_s -= min(step_s, time.monotonic() - begun_s)


class Rig:
    """A pool with a registered KV cache, and its results so far.

    The pool has room for ``object_count`` objects of group ``BIG``. If ``other_side_is_gone`` says
    that the server was killed, the pool's ``load`` and ``store`` may raise ``BackendError``.
    """

    def __init__(  # noqa: PLR0913 - all but two are named
        self,
        make: MakePool,
        patience_s: float,
        *,
        shape: KVShape = KVShape.LHB,
        object_count: int = 16,
        queue_limit: int = 64,
        transfer_threads: int = 1,
        rank: int = 0,
        rank_count: int = 1,
    ) -> None:
        self._shape = shape
        self.kv = make_kv_memory(shape, _GROUPS, block_count=_BLOCK_COUNT)
        self.case = PoolCase(
            memory=self.kv.memory,
            # Room for a backend that rounds up. Object sizes are no round numbers.
            capacity_bytes=object_count * (self.object_bytes(BIG) + 64),
            queue_limit=queue_limit,
            transfer_threads=transfer_threads,
            site=WorkerSite(
                rank=rank,
                rank_count=rank_count,
                device_type="cpu",
                device_index=None,
                instance=INSTANCE,
                transfer_timeout_ms=int(patience_s * 1000),
            ),
        )
        self._patience_s = patience_s
        self._next_job_id = 0
        self._open_jobs: dict[int, TransferJob] = {}
        self._results: dict[int, JobResult] = {}
        self._arrivals: dict[int, Arrival] = {}
        self._gated = threading.Event()
        self._gate_open = threading.Event()
        self._gate_gave_up = False
        self.other_side_is_gone = False
        self.pool = make(self.case)
        kind = type(self.pool).__name__
        require(isinstance(self.pool, WorkerPool), f"{kind} is not derived from WorkerPool")
        self.pool.register(self.kv.memory)

    def __enter__(self: _Rig) -> _Rig:
        return self

    def __exit__(self, *_: object) -> None:
        self._gate_open.set()
        self.pool.close(self._patience_s)

    def move_kv_memory(self) -> None:
        """Registers a new, zeroed KV cache. It has the same layout as the old one."""
        self.kv = make_kv_memory(self._shape, _GROUPS, block_count=_BLOCK_COUNT)
        self.pool.register(self.kv.memory)

    def object_bytes(self, group_index: int) -> int:
        """Size of one object of a group."""
        return self.kv.memory.layout(group_index).object_bytes

    def store(self, objects: Objects, **details: Any) -> int:
        """Starts a store and returns its job id. ``details`` are fields of ``TransferJob``."""
        return self._start(self.pool.store, self._job(objects, **details))

    def load(self, objects: Objects, **details: Any) -> int:
        """Starts a load and returns its job id. ``details`` are fields of ``TransferJob``."""
        return self._start(self.pool.load, self._job(objects, **details))

    def load_that_may_arrive(self, objects: Objects) -> int:
        """Starts a load that the pool may report early, and returns its job id."""
        return self.load(objects, may_arrive=True)

    def arrival(self, job_id: int) -> Arrival | None:
        """Waits for the early report of a load. Returns None if the load ended without one."""
        self.poll_until(lambda results: job_id in results or job_id in self._arrivals)
        return self._arrivals.get(job_id)

    def store_done(self, blocks: Mapping[bytes, int]) -> None:
        """Stores blocks of group ``BIG``, and requires that the store succeeds."""
        result = self.finish(self.store({BIG: blocks}))
        require(result.outcome is TransferOutcome.DONE, f"a store with room ended {result}")

    def require_loads(self, blocks: Mapping[bytes, int], content: Mapping[int, bytes]) -> None:
        """Loads objects of group ``BIG`` and compares the loaded blocks with ``content``."""
        result = self.finish(self.load({BIG: blocks}))
        require(result.outcome is TransferOutcome.DONE, f"loading {list(blocks)} ended {result}")
        self.require_blocks(BIG, content)

    def require_blocks(self, group_index: int, content: Mapping[int, bytes]) -> None:
        """Compares blocks of the KV cache with their expected content."""
        for block_id, expected in content.items():
            found = self.kv.read(group_index, block_id)
            if found == expected:
                continue
            differing = [at for at in range(len(expected)) if found[at] != expected[at]]
            raise ConformanceError(
                f"block {block_id} of group {group_index} differs in {len(differing)} of "
                f"{len(expected)} bytes, first at {differing[0]}"
            )

    def exist(self, keys: Sequence[bytes]) -> list[bool]:
        """Asks the pool which objects exist. Raises ``BackendError`` if the pool cannot say."""
        try:
            present = [bool(here) for here in self.pool.contains(keys)]
        except (BackendError, ConformanceError):
            raise
        except Exception as error:
            raise ConformanceError(f"contains raised {error!r}") from error
        require(len(present) == len(keys), f"{len(present)} answers to {len(keys)} keys")
        return present

    def exists(self, key: bytes) -> bool:
        """Asks the pool whether one object exists."""
        return self.exist([key])[0]

    def finish(self, job_id: int) -> JobResult:
        """Waits for the result of one job."""
        return self.wait([job_id])[0]

    def wait(self, job_ids: Iterable[int]) -> list[JobResult]:
        """Waits for all jobs, and returns their results in the order of ``job_ids``."""
        wanted = list(job_ids)
        self.poll_until(lambda results: all(job_id in results for job_id in wanted))
        return [self._results[job_id] for job_id in wanted]

    def poll_until(self, satisfied: Callable[[Mapping[int, JobResult]], bool]) -> list[JobResult]:
        """Polls until ``satisfied`` returns True, and returns all results so far."""
        for _ in attempts(self._patience_s):
            if satisfied(self._results):
                return list(self._results.values())
            self._poll()
            time.sleep(_PAUSE_S)
        raise ConformanceError(f"no answer to jobs {sorted(self._open_jobs)}")

    def wait_until(self, find: Callable[[], _Found | None], failure: str) -> _Found:
        """Calls ``find`` until its result is true, and returns this result."""
        for _ in attempts(self._patience_s):
            if found := find():
                return found
            self._poll()
            time.sleep(_PAUSE_S)
        raise ConformanceError(failure)

    def wait_in_pool(self, timeout_s: float) -> None:
        """Calls the pool's ``wait``."""
        try:
            self.pool.wait(timeout_s)
        except BackendError as error:
            raise ConformanceError(f"wait raised {error!r}") from error

    def has_ended(self, job_id: int) -> bool:
        """Polls once, and returns whether a job has its result."""
        self._poll()
        return job_id in self._results

    def require_quiet(self) -> None:
        """Waits a moment, and requires that every job has exactly one result."""
        for _ in range(20):
            self._poll()
            time.sleep(_PAUSE_S)
        require(not self._open_jobs, f"no answer to jobs {sorted(self._open_jobs)}")

    def gate(self) -> None:
        """Blocks until ``open_gate`` is called. Checks use this function as the fence of a job."""
        self._gated.set()
        # Wait longer than the check does. Otherwise, chance would decide which gives up first.
        if not any(map(self._gate_open.wait, attempts(2 * self._patience_s))):
            self._gate_gave_up = True

    def wait_until_gated(self) -> None:
        """Waits until the pool has called the fence ``gate``."""
        is_gated = any(map(self._gated.wait, attempts(self._patience_s)))
        require(is_gated, "the fence of a job is never called")

    def open_gate(self) -> None:
        """Lets the fence ``gate`` return, so that its job continues."""
        self._require_unblocked()
        self._gate_open.set()

    def _job(self, objects: Objects, **details: Any) -> TransferJob:
        parts = tuple(
            TransferPart(group_index, tuple(blocks), list(blocks.values()))
            for group_index, blocks in objects.items()
        )
        details = {"deadline_s": time.monotonic() + _DEADLINE_S, **details}
        job = TransferJob(self._next_job_id, parts, **details)
        self._next_job_id += 1
        self._open_jobs[job.job_id] = job
        return job

    def _start(self, start: Callable[[TransferJob], None], job: TransferJob) -> int:
        try:
            start(job)
        except BackendError as error:
            require(self.other_side_is_gone, f"starting a job raised {error!r}, not an answer")
            del self._open_jobs[job.job_id]
            self._results[job.job_id] = JobResult(
                job.job_id, TransferOutcome.NOT_ATTEMPTED, reason=str(error)
            )
        except Exception as error:
            raise ConformanceError(f"starting a job raised {error!r}, not an answer") from error
        self._require_unblocked()
        return job.job_id

    def _require_unblocked(self) -> None:
        require(not self._gate_gave_up, "a call into the pool blocked while a job was running")

    def _poll(self) -> None:
        try:
            results = self.pool.poll()
        except BackendError as error:
            raise ConformanceError(f"poll raised {error!r}, not an answer") from error
        for result in results:
            require(result.job_id in self._open_jobs, f"an unexpected result: {result}")
            if result.outcome is TransferOutcome.ARRIVING:
                self._take_arrival(result)
                continue
            arrived = result.job_id in self._arrivals
            require(
                not arrived or result.outcome is TransferOutcome.DONE,
                f"a load that was announced ended {result}",
            )
            del self._open_jobs[result.job_id]
            self._results[result.job_id] = result

    def _take_arrival(self, result: JobResult) -> None:
        job_id = result.job_id
        may_arrive = self._open_jobs[job_id].may_arrive
        require(may_arrive, f"a job that may not arrive was announced: {result}")
        require(job_id not in self._arrivals, f"a load was announced twice: {result}")
        if result.arrival is None:
            raise ConformanceError(f"an announcement with nothing to wait for: {result}")
        self._arrivals[job_id] = result.arrival
