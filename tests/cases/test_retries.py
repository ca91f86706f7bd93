# SPDX-License-Identifier: Apache-2.0
"""A client aborts a request during its restore, and sends it again under the same id."""

import pytest
from vllm.v1.request import RequestStatus

from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan, TransferFault
from lab.sim.models import EngineOptions, sim_model
from lab.sim.site import SimWorld

pytestmark = pytest.mark.oldest

PROMPT = list(range(100, 170))


@pytest.fixture(params=[False, True], ids=["synchronous", "asynchronous"])
def rig(make_rig, request):
    """Has an aborted request "job", whose load the pool holds."""
    rig = make_rig(asynchronous=request.param)
    rig.answer = rig.serve("first", PROMPT, outputs=4)
    rig.forget_local()
    rig.pool.holds_loads = True
    aborted = rig.add("job", PROMPT)
    while not rig.pool.loads:
        rig.step()
    rig.abort("job")
    assert rig.scheduler.requests["job"] is aborted
    return rig


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_retry_starts_when_that_load_has_ended(rig, is_lost):
    retry, other = rig.add("job", PROMPT, outputs=4), rig.add("other", range(40), outputs=2)
    for _ in range(5):
        rig.step()
    assert (other.is_finished(), retry.num_output_tokens) == (True, 0)
    if is_lost:
        rig.pool.evict_all()
    rig.pool.release()
    rig.run()
    assert list(retry.output_token_ids) == rig.answer
    assert len(rig.pool.loads) == (1 if is_lost else 2)
    rig.check_at_rest()


@pytest.mark.parametrize("ids", ["job", ["other", "job"], iter, None], ids=str)
def test_a_retry_that_waits_can_be_aborted_and_sent_once_more(rig, ids):
    second = rig.add("job", PROMPT, outputs=9)
    assert not rig.scheduler.finish_requests("jobs", RequestStatus.FINISHED_ABORTED)
    ids = iter(["job"]) if ids is iter else ids
    assert rig.scheduler.finish_requests(ids, RequestStatus.FINISHED_ABORTED) == [second]
    third = rig.add("job", PROMPT, outputs=4)
    rig.pool.release()
    rig.run()
    assert (second.is_finished(), second.num_output_tokens) == (True, 0)
    assert list(third.output_token_ids) == rig.answer
    rig.check_at_rest()


def test_the_pieces_of_a_streaming_retry_keep_their_order(rig):
    stream = rig.add("job", PROMPT[:40], resumable=True)
    rig.add("job", PROMPT[40:], resumable=True)
    rig.pool.release()
    rig.run()
    assert list(stream.all_token_ids) == [*PROMPT, rig.answer[0]]


@pytest.mark.usefixtures("quiet_simulation")
@pytest.mark.parametrize("fault", [TransferFault.SILENT, TransferFault.LEFT])
def test_a_retry_waits_no_longer_than_the_timeout_of_that_load(fault):
    engine = SimEngine(SimWorld(sim_model(EngineOptions(num_blocks=80))))
    engine.add(PROMPT[:41], 1)
    engine.drain()
    engine.forget()
    engine.world.faults.plan = FaultPlan(loads=[fault])
    aborted = engine.add(PROMPT[:41], 1, request_id="job")
    for _ in range(3):
        engine.step()
    engine.abort(aborted.request_id)
    assert aborted.request_id in engine.scheduler.requests
    retry = engine.add(range(300, 320), 2, request_id="job")
    end_s = engine.world.clock.now() + 1.5 * engine.options.timeout_ms / 1000
    while engine.world.clock.now() < end_s:
        engine.step()
    assert retry.received == 2
