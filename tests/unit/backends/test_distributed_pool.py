# SPDX-License-Identifier: Apache-2.0
"""Loads and stores of a node do not wait for each other. Needs no MORI."""

import threading
import time
from collections.abc import Callable, Iterator

import numpy as np
import pytest
from waiting import until

from umbp.backends.base import JobResult, TransferJob, TransferOutcome, TransferPart, WorkerSite
from umbp.backends.distributed import DistributedPool
from umbp.backends.job_runner import TransferKind
from umbp.backends.mori.master.options import DistributedOptions
from umbp.errors import UsageError

LOAD, STORE = TransferKind.LOAD, TransferKind.STORE
DONE = TransferOutcome.DONE
NOT_ATTEMPTED = TransferOutcome.NOT_ATTEMPTED
FAILED = TransferOutcome.FAILED
PATIENCE_S = 30.0


class Stuck(DistributedPool):
    """A pool in which jobs of one kind do not end before the gate opens."""

    def __init__(self, kind: TransferKind, timeout_ms: int) -> None:
        self.kind = kind
        self.gate = threading.Event()
        self.is_running = threading.Event()
        options = DistributedOptions(
            master_address="localhost:1", trust_network=True, queue_limit=2
        )
        site = WorkerSite(0, 1, "cpu", None, "test", timeout_ms)
        super().__init__(options, site, capacity_bytes=1, library=None)  # type: ignore[arg-type]

    def _run(self, kind: TransferKind, job: TransferJob) -> JobResult:
        if kind is self.kind:
            self.is_running.set()
            assert self.gate.wait(PATIENCE_S)
        return JobResult(job.job_id, DONE)

    def submit(self, kind: TransferKind, job_id: int) -> None:
        part = TransferPart(0, [b"key"], np.array([0]))
        start = self.load if kind is LOAD else self.store
        start(TransferJob(job_id, (part,), time.monotonic() + PATIENCE_S))

    def results(self, count: int) -> dict[int, TransferOutcome]:
        found: list[JobResult] = []
        give_up_s = time.monotonic() + PATIENCE_S
        while len(found) < count:
            assert time.monotonic() < give_up_s, found
            found += self.poll()
            time.sleep(0.001)
        return {result.job_id: result.outcome for result in found}


@pytest.fixture
def stick() -> Iterator[Callable[..., Stuck]]:
    made: list[Stuck] = []

    def make(kind: TransferKind, timeout_ms: int = 60_000) -> Stuck:
        made.append(Stuck(kind, timeout_ms))
        return made[-1]

    yield make
    for one in made:
        one.gate.set()
        assert one._runner.close(PATIENCE_S)


@pytest.mark.parametrize(("stuck", "other"), [(STORE, LOAD), (LOAD, STORE)])
def test_a_stall_refuses_only_jobs_of_the_same_kind(
    stick: Callable[..., Stuck], stuck: TransferKind, other: TransferKind
) -> None:
    rig = stick(stuck, timeout_ms=20)
    rig.submit(stuck, 1)
    assert rig.results(1) == {1: FAILED}
    rig.submit(stuck, 2)
    rig.submit(other, 3)
    assert rig.results(2) == {2: NOT_ATTEMPTED, 3: DONE}
    rig.gate.set()
    until(lambda: not rig._runner.is_stalled)
    rig.submit(stuck, 4)
    assert rig.results(1) == {4: DONE}


def test_loads_and_stores_share_their_job_ids_and_waiting_jobs_can_be_cancelled(
    stick: Callable[..., Stuck],
) -> None:
    rig = stick(STORE)
    rig.submit(STORE, 1)
    assert rig.is_running.wait(PATIENCE_S)
    rig.submit(STORE, 2)
    for job_id in (1, 2):
        with pytest.raises(UsageError, match=f"job {job_id} is already waiting or running"):
            rig.submit(LOAD, job_id)
    rig.cancel(2)
    assert rig.results(1) == {2: NOT_ATTEMPTED}
    rig.submit(LOAD, 2)
    assert rig.results(1) == {2: DONE}


def test_closing_waits_for_both_kinds_no_longer_than_it_may(stick: Callable[..., Stuck]) -> None:
    rig = stick(STORE)
    rig.submit(STORE, 1)
    assert rig.is_running.wait(PATIENCE_S)
    rig.submit(STORE, 2)
    assert not rig._runner.close(0.01)
    rig.submit(LOAD, 3)
    assert rig.results(2) == {2: NOT_ATTEMPTED, 3: NOT_ATTEMPTED}
    rig.gate.set()
    assert rig._runner.close(PATIENCE_S)
    assert rig.results(1) == {1: DONE}
