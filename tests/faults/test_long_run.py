# SPDX-License-Identifier: Apache-2.0
"""A short version of the long run of ``make faults``."""

import attrs
import containers
import long_run
import pytest

from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.fsm.waits import WAITS, Wait

pytestmark = [pytest.mark.xslow, pytest.mark.shared, pytest.mark.usefixtures("quiet_simulation")]


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.LATENT], ids=["own pools", "one pool"])
def test_four_ranks_hold_up_under_overload_and_disk_errors(kind):
    counted = long_run.run(kind, rounds=4, seed=0)
    for name in ("disk errors", "bytes_read_from_disk", "admissions_put_off", "epochs_raised"):
        assert counted[name], name
    assert counted["loads_in_step"] + counted["loads_head_start"]


def test_a_new_prompt_may_overtake_while_the_engine_waits_for_a_slow_load():
    """In the long run, only a busy machine has such loads."""
    options = EngineOptions(num_blocks=40, timeout_ms=30_000)
    engine = long_run.OrderedEngine(SimWorld(sim_model(options)))
    prompts = [range(first, first + 65) for first in (0, 100, 200)]
    for prompt in prompts:
        engine.add(prompt, 1)
        engine.drain()
    engine.forget()
    engine.world.faults.plan = FaultPlan(latency_s=(10, 10), lookup_s=(0, 0))
    *_, last = (engine.add(prompt, 1) for prompt in prompts)
    new = engine.add([7, 8], 1)
    for _ in range(12):
        engine.turn()
        engine.world.clock.advance(0.02)
    assert new.received
    assert last.source.status.name == "WAITING"


def pass_a_request_without_a_sequence_slot(load_s):
    engine = long_run.OrderedEngine(SimWorld(sim_model(EngineOptions(max_requests=2))))
    prompts = [range(first, first + 9) for first in (0, 100, 200)]
    for prompt in prompts:
        engine.add(prompt, 1)
        engine.drain()
    engine.forget()
    engine.world.faults.plan = FaultPlan(latency_s=(load_s, load_s), lookup_s=(0, 0))
    engine.add([5, 6], 40)  # The engine is never idle.
    *_, last = (engine.add(prompt, 1) for prompt in prompts)
    new = engine.add([7, 8], 1)
    for _ in range(12):
        engine.turn()
        engine.world.clock.advance(0.02)
    return new.received and last.source.status.name == "WAITING"


def test_only_a_slow_load_lets_a_new_prompt_pass_one_that_waits_for_a_sequence_slot(monkeypatch):
    assert pass_a_request_without_a_sequence_slot(load_s=10)
    monkeypatch.setitem(WAITS, Wait.PLACE, attrs.evolve(WAITS[Wait.PLACE], may_pass=True))
    with pytest.raises(AssertionError, match=r"overtaken in Wait\.PLACE"):
        pass_a_request_without_a_sequence_slot(load_s=0.01)


def test_a_leak_is_found_and_a_cache_that_fills_is_none():
    engine = SimEngine(SimWorld(sim_model(EngineOptions())))
    side = engine.workers.connectors[0].worker_side
    side.leak, side.cache = {"nested": []}, []

    def run_round():
        side.leak["nested"].append(1)
        side.cache[:] = [*side.cache, 1, 1][:12]
        return containers.sizes(engine.workers.connectors)

    assert list(containers.growing(run_round, 4)) == ["WorkerSide.leak"]
