# SPDX-License-Identifier: Apache-2.0
"""Pipeline stages run a step at different times, and vLLM does not treat them alike."""

import pytest

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, sim_model
from lab.sim.site import SimWorld
from umbp.connector.metadata import ModelChange, WorkerMetadata

pytestmark = pytest.mark.usefixtures("quiet_simulation")


@pytest.fixture
def engine():
    return SimEngine(SimWorld(sim_model(EngineOptions(ranks=2, pp_size=2, num_blocks=40))))


def stored_by_rank(engine):
    engine.add(range(33), 1)
    engine.drain()
    return [len(store) for store in engine.world.stores]


def test_only_the_stage_of_the_drafter_needs_wait_for_save(engine):
    for connector in engine.workers.connectors:
        connector.wait_for_save = lambda: None
    engine.add(range(17), 1)
    engine.step()
    engine.step()
    engine.world.clock.advance(0.1)
    assert [len(store) for store in engine.world.stores] == [4, 4, 0, 0]


def test_all_stages_store_the_first_prompt_after_a_reset(engine):
    assert engine.reset()
    assert stored_by_rank(engine) == [8] * 4


def test_no_stage_stores_what_follows_from_new_weights_of_an_earlier_stage(engine):
    assert engine.reset()
    first = engine.workers.connectors[0]
    reports = [WorkerMetadata([], changes=(ModelChange(1, False, "a weight has changed"),))]
    answers = first.build_connector_worker_meta
    first.build_connector_worker_meta = lambda: reports.pop() if reports else answers()
    assert stored_by_rank(engine) == [0] * 4
