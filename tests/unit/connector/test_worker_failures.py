# SPDX-License-Identifier: Apache-2.0
"""A worker's log says why its transfers and refreshes fail, and says it once."""

from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from umbp.backends.base import JobResult, PrefixUse, TransferOutcome
from umbp.connector.kv.layout import LayerSpan
from umbp.connector.metadata import Overlap, RefreshPlan, StepMetadata
from umbp.connector.worker.layers import LayerLoads
from umbp.connector.worker.side import WorkerSide
from umbp.connector.worker.stages import LayerStages
from umbp.errors import BackendUnavailable

from .worker_bench import KEYS, FakeWorkerPool, make_side, plan, step

pytestmark = pytest.mark.shared


@pytest.fixture
def warnings(caplog):
    caplog.set_level("WARNING", logger="umbp")
    return lambda: [line.removesuffix(" (repeats are not logged)") for line in caplog.messages]


def gone(*_, **__):
    raise BackendUnavailable("gone")


@pytest.mark.parametrize("outcome", [TransferOutcome.FAILED, TransferOutcome.NOT_ATTEMPTED])
def test_loads_and_stores_each_have_their_line(warnings, outcome):
    side, pool = make_side()
    pool.ends_at_once = outcome
    for at in (10, 20):
        loads = [plan(at), plan(at + 1, synchronous=True)]
        step(side, StepMetadata(0, loads=loads, stores=[plan(at + 2)]))
    assert warnings() == ["a load has failed: why", "a store has failed: why"]


def test_a_backend_that_takes_no_job(warnings):
    side, pool = make_side()
    pool.refuses = True
    step(side, StepMetadata(0, loads=[plan(1), plan(2)], stores=[plan(3), plan(4)]))
    assert warnings() == ["a load has failed: gone", "a store has failed: gone"]


def test_what_umbp_calls_off_is_no_failure_unless_its_copy_has_failed(warnings):
    side, pool = make_side()
    step(side, StepMetadata(0, loads=[plan(1), plan(2)], refused=[plan(3)]))
    pool.results.append(JobResult(1, TransferOutcome.NOT_ATTEMPTED, reason="cancelled"))
    side.refusal = "the weights have changed"
    step(side, StepMetadata(0, stores=[plan(4)], cancels=[1, 2]))
    assert warnings() == []
    pool.end(2, TransferOutcome.FAILED)
    step(side, StepMetadata(0))
    assert warnings() == ["a load has failed: why"]


def test_a_backend_that_cannot_be_polled_does_not_flood_the_log(warnings):
    side, pool = make_side()
    step(side, StepMetadata(0, loads=[plan(1)]))
    pool.is_broken = True
    for _ in range(3):
        step(side, StepMetadata(0, cancels=[1]))
    assert warnings() == [
        "a transfer could not be cancelled: gone",
        "cannot find out which transfers have ended: gone",
    ]


@pytest.mark.parametrize("is_late", [False, True])
def test_refreshes(warnings, is_late):
    (side, pool), failed = make_side(), Future()
    failed.set_exception(BackendUnavailable("gone"))
    pool.refresh = (lambda _: failed) if is_late else gone
    refresh = RefreshPlan("a", PrefixUse.RUNNING.value, 2, b"a\0", [(0, 0, 1, 1)])
    refresh.check_id = 1
    step(side, StepMetadata(0, refreshes=[refresh] * 3))
    assert warnings() == ["KV in use cannot be refreshed, and may be evicted: gone"]


def test_evictions_that_cannot_be_checked(warnings):
    pool = FakeWorkerPool()
    pool.take_evictions, pool.contains = lambda: [b"key"], gone
    side = WorkerSide(pool, KEYS, 0, 5000, tell_evictions=True)
    for _ in range(3):
        step(side, StepMetadata(0))
    assert warnings() == ["KV events may withdraw blocks that the pool has: gone"]


def start_overlapped(objects):
    side, _ = make_side()
    pins = SimpleNamespace(take=lambda _: objects, expire=lambda _: None)
    stages = LayerStages({"0": LayerSpan(0, 0, 16)}, ["0"], tails_first=False)
    side.layers = LayerLoads(pins, stages, lambda: None, 1.0, float)
    loads = [plan(1), plan(2)]
    for load in loads:
        load.overlap = Overlap(load.job_id, 1.0, 1.0, False)
    return step(side, StepMetadata(0, loads=loads))


def test_overlapped_loads_whose_pins_have_ended(warnings):
    _, failed, _ = start_overlapped(None)
    assert failed == {"request-1", "request-2"}
    assert warnings() == ["a load has failed: its objects are not pinned"]


def test_the_error_of_an_overlapped_copy_reaches_vllm_because_others_may_be_queued():
    with pytest.raises(BackendUnavailable, match="gone"):
        start_overlapped(SimpleNamespace(load=gone))
