# SPDX-License-Identifier: Apache-2.0
"""How long a worker outlasts a pause of its GPU, and what it logs."""

import math
from types import SimpleNamespace

import pytest

from umbp.backends.base import TransferOutcome
from umbp.connector.kv.layout import LayerSpan
from umbp.connector.metadata import Overlap, StepMetadata
from umbp.connector.start.config import STALL_LIMIT_MS
from umbp.connector.worker import stalls
from umbp.connector.worker.side import WorkerSide
from umbp.connector.worker.stages import LayerStages
from umbp.errors import BackendStalled
from umbp.machine.gpu_pauses import Evicted

from .worker_bench import KEYS, RANK, FakeWorkerPool, plan, step

pytestmark = pytest.mark.shared


class Worker:
    """Has umbp's default timeout. The pool ends job 1 at ``end_s``, if the worker waits for it."""

    def __init__(self, end_s=math.inf, **more):
        self.now_s, self.end_s, self.pool = 0.0, end_s, FakeWorkerPool()
        more = {"stall_limit_ms": STALL_LIMIT_MS, "clock": lambda: self.now_s} | more
        self.side = WorkerSide(self.pool, KEYS, RANK, 30_000, sleep=self.sleep, **more)

    def sleep(self, _=None):
        self.now_s += 1
        if self.now_s == self.end_s and self.pool.jobs:
            self.pool.end(1, TransferOutcome.DONE)


def load_in_step(worker):
    step(worker.side, StepMetadata(0, loads=[plan(1, synchronous=True)]))


def sleep_during_a_store(worker):
    step(worker.side, StepMetadata(0, stores=[plan(1)]))
    worker.side.fall_asleep()


def overlap(worker, *, has_begun=True):
    copies = SimpleNamespace(
        stages_done=lambda: worker.now_s >= worker.end_s, can_copy=lambda: has_begun, seconds=float
    )
    objects = SimpleNamespace(load=lambda *_, **__: copies, release=lambda **_: None)
    pins = SimpleNamespace(take=lambda _: objects, expire=lambda _: None)
    stages = LayerStages({"0": LayerSpan(0, 0, 16)}, (), tails_first=False)
    worker.side.open_layers(pins, stages, lambda: None)
    load = plan(1)
    load.overlap = Overlap(1, 0.03, 0.01, False)
    step(worker.side, StepMetadata(0, loads=[load]))
    while worker.side.open_jobs and worker.now_s < 1000:
        worker.sleep()
        worker.side.poll()


def overlap_that_has_not_begun(worker):
    overlap(worker, has_begun=False)


WAITS = [load_in_step, sleep_during_a_store, overlap, overlap_that_has_not_begun]


@pytest.mark.parametrize("wait", WAITS)
def test_a_worker_outlasts_the_longest_known_pause(wait):
    wait(worker := Worker(end_s=545))
    assert (worker.now_s, worker.side.open_jobs) == (545, 0)


@pytest.mark.parametrize("wait", WAITS)
def test_a_copy_that_never_ends_stops_the_engine_after_ten_minutes(wait):
    with pytest.raises(BackendStalled):
        wait(worker := Worker())
    assert 600 < worker.now_s < 605


@pytest.mark.parametrize("wait", WAITS[:3])
def test_a_timeout_that_is_set_stops_it_after_twice_that_time(wait):
    with pytest.raises(BackendStalled):
        wait(worker := Worker(stall_limit_ms=None))
    assert 60 < worker.now_s < 65


def test_idle_steps_queue_nothing_on_a_paused_gpu():
    fences = []
    worker = Worker(make_fence=lambda: fences.append(fence := object()) or fence)
    for number, is_idle in enumerate([False, *[True] * 20, False], start=1):
        step(worker.side, StepMetadata(0, number=number, is_idle=is_idle))
    assert len(fences) == 2
    step(worker.side, StepMetadata(0, number=23, is_idle=True, stores=[plan(1)]))
    assert worker.pool.jobs[1].fence in fences[1:]


@pytest.fixture
def driver(monkeypatch):
    driver = SimpleNamespace(evicted=Evicted(12, is_own=True))
    monkeypatch.setattr(stalls, "is_rocm", lambda: True)
    monkeypatch.setattr(stalls, "read_evicted", lambda _: driver.evicted)
    monkeypatch.setattr(stalls, "_READ_S", 30.0)
    return driver


def stall_and_end(on_end=lambda: None):
    worker = Worker()
    step(worker.side, StepMetadata(0, stores=[plan(1)]))
    worker.pool.end(1, TransferOutcome.STALLED)
    worker.side.poll()
    worker.now_s = 175.0
    on_end()
    worker.pool.end(1, TransferOutcome.DONE)
    worker.side.poll()


def test_on_rocm_the_warnings_name_the_cause_and_the_drivers_figure(driver, caplog):
    stall_and_end(lambda: setattr(driver, "evicted", Evicted(175_012, is_own=True)))
    first, last = caplog.messages
    assert "the driver pauses the GPU when Linux moves a page" in first
    assert "evicted_ms is 12 for this process" in first
    assert last.startswith("job 1 has ended after 175.0 s")
    assert "evicted_ms is 175012 for this process" in last


@pytest.mark.parametrize(("evicted_ms", "lines"), [(12, 0), (175_012, 1)])
def test_a_slow_step_is_logged_once_if_the_driver_has_paused(driver, caplog, evicted_ms, lines):
    driver.evicted = Evicted(evicted_ms, is_own=True)
    worker = Worker()
    step(worker.side, StepMetadata(0, stores=[plan(1), plan(2)]))
    worker.now_s = 175.0
    for job_id in (1, 2):
        worker.pool.end(job_id, TransferOutcome.DONE)
    worker.side.poll()
    assert len(caplog.messages) == lines


def test_the_cause_is_named_without_the_figure_too(driver, caplog):
    driver.evicted = None
    stall_and_end()
    assert all("(evicted_ms is unknown)" in one for one in caplog.messages)
    assert len(caplog.messages) == 2


def test_other_gpus_get_no_word_of_rocm(monkeypatch, caplog):
    monkeypatch.setattr(stalls, "is_rocm", lambda: False)
    stall_and_end()
    assert caplog.messages == [
        "why; no request waits for it, but its blocks stay in use until it ends",
        "job 1 has ended after 175.0 s",
    ]
