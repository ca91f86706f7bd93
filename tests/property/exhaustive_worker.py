# SPDX-License-Identifier: Apache-2.0
"""The worker side as a state space for ``exhaustive``, compared with a simple model of its duties.

The worker side is the real one. The search plays the backend, and calls the hooks in vLLM's order.
The model keeps no state machine. From what the backend has said about a job, and what the worker
has told vLLM, it works out what the worker must report now. Every report must match.

The search also checks in every state that

* no forward pass and no store reads a block that a load still writes, unless the GPU waits for it;
* the worker fetches every result of the backend, and the engine stops exactly when it must.
"""

import itertools
import pickle
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, Final

import attrs
from exhaustive import Action, Violation

from umbp.backends.base import JobResult, PoolStats, TransferJob, TransferOutcome
from umbp.connector.metadata import PlanPart, StepMetadata, TransferPlan, pack_ids
from umbp.connector.worker.side import WorkerSide
from umbp.errors import BackendStalled, BackendUnavailable
from umbp.keys import KeySpace

SIDE_FIELDS: Final = {
    "itself": (
        "rank layers refusal may_refuse "
        "_pool _timeout_s _limit_s _queued_s _make_fence _make_load_fence _overlaps "
        "_manages_pool _clock _pause _keys _epochs _sleep _outbox _refresher _transfers "
        "_evictions load_seconds store_seconds _step _is_idle _unread _loads _stores _refreshes "
        "_load_fence _fences"
    ),
    "_epochs": "_pool _namespace _shared _host_count current follows_shared",
    "_sleep": "is_asleep has_slept _epoch _reset_job_id",
    "_outbox": "_rank _mail _received _failed _error_blocks _results",
    "_transfers": (
        "_pool _keys _epochs _outbox _timeout_s _loads_may_arrive _loads_are_essential _clock "
        "_stalls open load_seconds store_seconds _failed_loads _failed_stores _failed_cancels "
        "_failed_polls"
    ),
}
"""Fields of a worker side and its parts. ``World.key`` must include each one that influences the
future. ``_mail`` matters only after a dropped step, and the fences only on a GPU."""

_PLANNED: Final = {
    "store": ("sent", "rejected"),
    "load": ("sent", "rejected", "refused"),
    "sync": ("done", "failed", "stalled", "outdated", "rejected", "refused"),
}
"""For each kind of job, what may happen to it in the step that starts it."""

_OUTCOMES: Final = {
    "done": TransferOutcome.DONE,
    "outdated": TransferOutcome.DONE,
    "failed": TransferOutcome.FAILED,
    "stalled": TransferOutcome.STALLED,
    "arriving": TransferOutcome.ARRIVING,
}


@attrs.frozen
class Bounds:
    """How large the world is.

    Attributes:
        jobs: Limit for open jobs.
        kinds: Kinds of jobs that the scheduler side plans.
        resets: Whether an engine may reset the cache.
        sleeps: Whether vLLM may unmap the GPU KV cache and map it again.
        polls: Whether vLLM polls between steps.
    """

    jobs: int = 2
    kinds: tuple[str, ...] = ("store", "load", "sync")
    resets: bool = False
    sleeps: bool = False
    polls: bool = False


@attrs.define
class Job:
    """What is known about a job outside the worker.

    Attributes:
        kind: "store", "load" or "sync".
        epoch: Epoch of its plan.
        fate: What happens to it in the step that starts it.
        has: Whether the backend has it, and may use its blocks.
        said: What the backend has said about it, in order.
        unheard: How many of these results the worker has not fetched yet.
        told: What the worker has told vLLM about the load: "ok", "failed" or nothing.
        ordered: Whether the GPU finishes the load before any work that is submitted from now on.
    """

    kind: str
    epoch: int
    fate: str
    has: bool = False
    said: tuple[str, ...] = ()
    unheard: int = 0
    told: str = ""
    ordered: bool = False


@attrs.define(eq=False)
class World:
    """One worker, its backend, and what vLLM and the scheduler side know.

    Attributes:
        bounds: How large it is.
        jobs: Jobs that the scheduler side still waits for, by id.
        epoch: The epoch that the scheduler side knows.
        shared_epoch: The epoch that all engines share.
        known_epoch: The epoch that the worker knows.
        is_idle: Whether the last step has computed nothing.
        has_slept: Whether the GPU KV cache has ever lost its content.
        must_stop: Whether the engine must stop.
        reports: What the worker must report next.
    """

    bounds: Bounds
    jobs: dict[int, Job] = attrs.field(factory=dict)
    epoch: int = 0
    shared_epoch: int = 0
    known_epoch: int = 0
    is_idle: bool = False
    has_slept: bool = False
    must_stop: bool = False
    reports: list[tuple[str, int]] = attrs.field(factory=list)
    side: WorkerSide = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.side = WorkerSide(
            self,  # type: ignore[arg-type]
            keyspace=KeySpace(b"n" * 16),
            rank=0,
            timeout_ms=1000,
            shared_epoch=self,  # type: ignore[arg-type]
            loads_may_arrive=True,
            clock=float,
            sleep=abs,  # type: ignore[arg-type]
        )

    # ------------------------------------------------------------ the model

    def hear(self, job_id: int, said: str) -> None:
        """Notes what the worker must report when the backend says this about a job."""
        job = self.jobs[job_id]
        if said == "arriving":
            return
        if said == "stalled":
            if job.kind == "sync":
                self.must_stop = True
            elif job.kind == "load" and not job.told:
                self._tell(job_id, "failed")
                self.reports.append(("stalled", job_id))
            return
        succeeded = said == "done" and (
            job.kind == "store" or job.told == "ok" or self._is_present(job)
        )
        if job.told == "ok" and not succeeded:
            self.must_stop = True
        if job.kind == "load" and not job.told:
            self._tell(job_id, "ok" if succeeded else "failed")
        if job.kind == "sync" and not succeeded:
            self.reports.append(("blocks", job_id))
        self.reports.append(("succeeded" if succeeded else "not succeeded", job_id))

    def end_poll(self) -> None:
        """Notes which loads the worker must report early."""
        for job_id, job in self.jobs.items():
            is_sure = "arriving" in job.said and job.has and not job.told
            if self.is_idle and is_sure and self._is_present(job):
                self._tell(job_id, "ok")
                self.reports.append(("arriving", job_id))

    def _tell(self, job_id: int, what: str) -> None:
        self.jobs[job_id].told = what
        self.reports.append((what, job_id))

    def _is_present(self, job: Job) -> bool:
        return job.epoch == self.known_epoch == self.shared_epoch

    def check_reads(self) -> None:
        """Checks that what runs on the GPU now reads no block that is still being written."""
        for job_id, job in self.jobs.items():
            if job.told == "ok" and job.has and not job.ordered:
                raise Violation(f"load {job_id} is read while it is written")

    # ------------------------------------------------------------ the backend

    def load(self, transfer: TransferJob) -> None:
        job = self._accept(transfer)
        if job.kind == "sync":
            if job.fate == "outdated":
                self.shared_epoch += 1
            self.say(transfer.job_id, job.fate)
        elif not transfer.may_arrive:
            raise Violation("an asynchronous load may arrive")

    def store(self, transfer: TransferJob) -> None:
        self.check_reads()
        self._accept(transfer)

    def _accept(self, transfer: TransferJob) -> Job:
        job = self.jobs[transfer.job_id]
        if self.has_slept and job.epoch != self.known_epoch:
            raise Violation("a transfer uses blocks that have lost their content")
        if job.fate == "rejected":
            raise BackendUnavailable("queue full")
        job.has = True
        return job

    def say(self, job_id: int, what: str) -> None:
        job = self.jobs[job_id]
        job.said += (what,)
        job.unheard += 1

    def poll(self) -> list[JobResult]:
        results = []
        for job_id, job in self.jobs.items():
            for what in job.said[len(job.said) - job.unheard :]:
                job.has = job.has and what in ("stalled", "arriving")
                arrival = _Arrival(job) if what == "arriving" else None
                results.append(JobResult(job_id, _OUTCOMES[what], arrival=arrival))
                self.hear(job_id, "done" if what == "outdated" else what)
            job.unheard = 0
        return results

    def cancel(self, job_id: int) -> None:
        if not self._has_ended(self.jobs[job_id]):
            self.say(job_id, "done" if "arriving" in self.jobs[job_id].said else "failed")

    def wait(self, timeout_s: float) -> None:
        """Returns at once: no job ends while the worker waits, only by an action."""

    def drop_epoch(self, epoch: int) -> None:
        if epoch == self.shared_epoch:
            raise Violation("the worker drops the objects of the current epoch")

    def stats(self) -> PoolStats:
        raise NotImplementedError

    def current(self) -> int:
        """Returns the shared epoch."""
        return self.shared_epoch

    @staticmethod
    def _has_ended(job: Job) -> bool:
        return bool({"done", "failed", "outdated"} & set(job.said))

    # ------------------------------------------------------------ actions

    def actions(self) -> Iterator[Action]:
        if self.must_stop:
            return
        planned: list[tuple[str, ...]] = [()]
        if len(self.jobs) < self.bounds.jobs:
            planned += [(kind, fate) for kind in self.bounds.kinds for fate in _PLANNED[kind]]
        for plan in planned:
            yield "step", True, *plan
            if plan[:1] != ("sync",):
                yield "step", False, *plan
            if plan and plan[1] not in ("rejected", "refused"):
                yield "cut", True, *plan
        for job_id, job in self.jobs.items():
            if not job.has or self._has_ended(job):
                continue
            yield "done", job_id
            yield "failed", job_id
            for notice in ("stalled", "arriving"):
                if notice not in job.said and (notice, job.kind) != ("arriving", "store"):
                    yield notice, job_id
        if self.bounds.polls:
            yield ("poll",)
        if self.bounds.resets:
            yield ("notice",) if self.epoch != self.shared_epoch else ("reset",)
        if self.bounds.sleeps:
            yield ("sleep",)

    def do(self, action: Action) -> None:
        """Performs an action, and checks what the worker reports."""
        name, *details = action
        has_stopped = False
        try:
            match name:
                case "step" | "cut":
                    self._step(*details, is_cut=name == "cut")
                case "poll":
                    self._compare(*self.side.poll(between_steps=True), is_step=False)
                case "reset":
                    self.shared_epoch += 1
                case "notice":
                    self.epoch = self.shared_epoch
                case "sleep":
                    self._sleep()
                case _:
                    self.say(details[0], name)
        except BackendStalled:
            has_stopped = True
        if has_stopped != self.must_stop:
            raise Violation(f"the engine {'stops' if has_stopped else 'goes on'} and must not")

    def _step(self, computes: bool, kind: str = "", fate: str = "", *, is_cut: bool) -> None:
        metadata = StepMetadata(self.epoch, is_idle=not computes)
        if kind:
            job_id = next(number for number in itertools.count(1) if number not in self.jobs)
            plans = metadata.stores if kind == "store" else metadata.loads
            plans = metadata.refused if fate == "refused" else plans
            plans.append(_plan(job_id, self.epoch, kind))
        self.known_epoch, self.is_idle = self.epoch, not computes
        self._drop_unsent()
        if kind:
            self.jobs[job_id] = Job(kind, self.epoch, fate)
            if fate in ("rejected", "refused"):
                self.hear(job_id, "failed")
        self.side.take_metadata(metadata)
        if is_cut:
            return
        self.side.start_loads()
        if computes:
            self.check_reads()
        self.side.start_stores()
        self._compare(*self.side.poll(), is_step=True)

    def _drop_unsent(self) -> None:
        for job_id, job in self.jobs.items():
            if not (job.has or job.said or ("not succeeded", job_id) in self.reports):
                self.hear(job_id, "failed")

    def _sleep(self) -> None:
        self._drop_unsent()
        self.side.fall_asleep()
        if any(job.has for job in self.jobs.values()):
            raise Violation("KV memory is unmapped while a transfer uses it")
        self.side.wake_up()
        self.has_slept = True

    def _compare(self, received: set[str], failed: set[str], *, is_step: bool) -> None:
        """Compares what the worker reports with what it must report."""
        if any(job.unheard for job in self.jobs.values()):
            raise Violation("the worker leaves a result with the backend")
        self.end_poll()
        blocks = self.side.take_error_blocks()
        reported = [("ok", int(name)) for name in received - failed]
        reported += [("failed", int(name)) for name in failed & received]
        reported += [("blocks", block_id) for block_id in blocks]
        # Between steps, vLLM fetches the results only if a load has ended.
        metadata = self.side.take_reply() if is_step or reported else None
        for result in metadata.results if metadata is not None else ():
            what = "succeeded" if result.succeeded else "not succeeded"
            what = "stalled" if result.stalled else "arriving" if result.arriving else what
            reported.append((what, result.job_id))
        if not (is_step or reported):
            return
        if sorted(reported) != sorted(self.reports):
            raise Violation(f"the worker reports {reported}, and must report {self.reports}")
        for what, job_id in self.reports:
            if what in ("succeeded", "not succeeded"):
                del self.jobs[job_id]
        self.reports.clear()

    # ------------------------------------------------------------ states

    def key(self) -> Hashable:
        """Returns a value that is equal in two worlds if no later action can tell them apart."""
        if self.must_stop:
            return "stopped"
        side, outbox = self.side, self.side._outbox
        epochs = [self.epoch, self.shared_epoch, self.known_epoch, side._epochs.current or 0]
        epochs += [job.epoch for job in self.jobs.values()]
        order = sorted(set(epochs))
        jobs = []
        for job_id, job in sorted(self.jobs.items()):
            own = side._transfers.open.get(job_id)
            inside = None if own is None else (own.state.name, own.arrival is not None)
            heard = frozenset(job.said[: len(job.said) - job.unheard])
            unheard = job.said[len(job.said) - job.unheard :]
            fate = "" if job.has or job.said else job.fate
            said = (job.kind, fate, job.has, heard, unheard, job.told, job.ordered)
            jobs.append((job_id, said, inside))
        waiting = [job.plan.job_id for job in (*side._loads, *side._stores)]
        results = [
            (one.job_id, one.succeeded, one.stalled, one.arriving) for one in outbox._results
        ]
        return (
            *(tuple(jobs), tuple(map(order.index, epochs)), tuple(waiting), tuple(sorted(results))),
            *(self.is_idle, side._is_idle, self.has_slept, side._sleep.has_slept, side.is_asleep),
            *map(frozenset, (outbox._received, outbox._failed, outbox._error_blocks)),
            tuple(sorted(self.reports)),
        )


@attrs.define(eq=False)
class _Arrival:
    job: Job

    def wait(self) -> None:
        self.job.ordered = True


def _plan(job_id: int, epoch: int, kind: str) -> TransferPlan:
    part = PlanPart(0, 32, b"h" * 32, pack_ids([job_id]))
    return TransferPlan(job_id, str(job_id), epoch, [part], kind == "sync")


def _sentence(name: str, *details: Any) -> str:
    match name, *details:
        case "step" | "cut", computes, *planned:
            step = f"a step {'computes' if computes else 'is idle'}"
            step += " and is cut short" if name == "cut" else ""
            return f"{step}, new {planned[0]}: {planned[1]}" if planned else step
        case _, job_id:
            return f"the backend says of job {job_id}: {name}"
    return {
        "poll": "vLLM polls between steps",
        "reset": "another engine resets the cache",
        "notice": "the scheduler side notices the reset",
        "sleep": "the engine sleeps and wakes up",
    }[name]


class WorkerSpace:
    """Everything that can happen to a worker side within bounds.

    Args:
        bounds: How large the world around it is.
    """

    def __init__(self, bounds: Bounds) -> None:
        self._bounds = bounds
        self._worlds: dict[Hashable, bytes] = {}

    def first(self) -> Hashable:
        return self._keep(World(self._bounds))

    def visit(self, state: Hashable) -> Sequence[Action]:
        return list(self._world(state).actions())

    def follow(self, state: Hashable, action: Action) -> Hashable:
        world = self._world(state)
        world.do(action)
        return self._keep(world)

    def tell(self, path: Sequence[Action]) -> Sequence[str]:
        return [f"{number:3}. {_sentence(*action)}" for number, action in enumerate(path, 1)]

    def _keep(self, world: World) -> Hashable:
        key = world.key()
        if key not in self._worlds:
            self._worlds[key] = pickle.dumps(world)
        return key

    def _world(self, state: Hashable) -> World:
        return pickle.loads(self._worlds[state])
