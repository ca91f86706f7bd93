# SPDX-License-Identifier: Apache-2.0
"""umbp beside another connector: whose failed load ends a request, and who frees an aborted one."""

from unittest import mock

import attrs
import pytest
from vllm.v1.outputs import KVConnectorOutput
from vllm.v1.request import RequestStatus

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.faults import CALM, TransferFault
from lab.sim.models import EngineOptions, Sibling, sim_model
from lab.sim.sibling import SiblingConnector
from lab.sim.site import SimWorld

pytestmark = [pytest.mark.usefixtures("quiet_simulation"), pytest.mark.oldest]

PROMPT = range(33)
IDLE = Sibling(load_percent=0, failure_policy="fail")


def start(sibling, **options):
    """Returns an engine whose pool has the prompt, unless the other connector loads it."""
    model = sim_model(EngineOptions(sibling=sibling, num_blocks=44, **options))
    engine = SimEngine(SimWorld(model, seed=0, capacity_objects=4000))
    if not sibling.load_percent:
        answer(engine)
        engine.forget()
    return engine


def answer(engine):
    request = engine.add(PROMPT, 4)
    engine.drain()
    return request.source.status


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("keeps", [False, True])
def test_a_failed_load_of_umbp_is_computed_unless_the_option_keeps_the_policy(keeps, is_first):
    engine = start(attrs.evolve(IDLE, is_first=is_first), keep_load_failure_policy=keeps)
    engine.world.faults.plan = attrs.evolve(CALM, loads=(TransferFault.PARTIAL,))
    assert (answer(engine) == RequestStatus.FINISHED_ERROR) == keeps
    assert engine.counters()["loads_failed"] == 1


@pytest.mark.parametrize("runs_ahead", [False, True])
def test_a_producer_restores(runs_ahead):
    engine = start(IDLE, kv_role="kv_producer", async_scheduling=runs_ahead)
    answer(engine)
    assert engine.counters()["tokens_restored"] == 32


def test_umbp_loads_between_steps_beside_another_connector():
    engine = start(IDLE, load_async=False, async_scheduling=False)
    request = engine.add(PROMPT, 4)
    engine.schedule()
    assert request.source.status == RequestStatus.WAITING_FOR_REMOTE_KVS


@pytest.mark.parametrize("policy", ["fail", "recompute"])
@pytest.mark.parametrize("runs_ahead", [False, True])
@pytest.mark.parametrize("load_async", [False, True])
def test_a_failed_load_of_the_other_is_an_error_only_if_vllm_cannot_undo_its_step(
    load_async, runs_ahead, policy
):
    sibling = Sibling(load_async=load_async, load_percent=100, fail_percent=100)
    engine = start(attrs.evolve(sibling, failure_policy=policy), async_scheduling=runs_ahead)
    is_final = runs_ahead and not load_async and vllm_is_before(0, 36)
    assert (answer(engine) == RequestStatus.FINISHED_ERROR) == is_final
    assert engine.scheduler.recompute_kv_load_failures


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("last", ["umbp", "the other"])
def test_an_aborted_request_is_freed_after_the_reports_of_both(last, is_first):
    engine = start(attrs.evolve(IDLE, is_first=is_first))
    scheduler, request = engine.scheduler, engine.add(PROMPT, 4)
    name = request.source.request_id
    engine.schedule()
    assert request.source.status == RequestStatus.WAITING_FOR_REMOTE_KVS
    with mock.patch.object(SiblingConnector, "request_finished_all_groups") as finished:
        finished.return_value = True, None
        engine.abort(name)

    def report_send():
        scheduler._update_from_kv_xfer_finished(KVConnectorOutput(finished_sending={name}))

    def end_load():
        for _ in range(20):
            engine.step()
        assert not engine.counters()["leases_open"]

    before, after = (report_send, end_load) if last == "umbp" else (end_load, report_send)
    before()
    assert name in scheduler.requests
    after()
    assert not scheduler.requests
    assert not scheduler.kv_cache_manager.usage
