# SPDX-License-Identifier: Apache-2.0
"""How umbp chooses the way of each load, and when its pins end, on vLLM's real scheduler."""

import pytest

from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.connector import setup
from umbp.connector.overlap import engine as rules
from umbp.connector.scheduler.rates import PAUSE_S

pytestmark = pytest.mark.usefixtures("quiet_simulation")

PROMPT = list(range(1, 42))
KINDS = ("loads_in_step", "loads_head_start")


def copies_take(engine, seconds):
    engine.world.faults.plan = FaultPlan(latency_s=(2 * seconds,) * 2, arrival_s=(0.1, 0.1))


def restore(engine):
    """Restores the prompt, and returns how."""
    before = engine.counters()
    engine.add(PROMPT, 1)
    engine.drain()
    engine.forget()
    after = engine.counters()
    assert after["loads_settled"] == before["loads_settled"] + 1
    return next((kind for kind in KINDS if after[kind] > before[kind]), "between steps")


def measured(seconds, **changes):
    """Returns an engine that has the prompt only in its pool, and knows how long a load takes."""
    options = {"ranks": 2, "num_blocks": 40, "async_scheduling": True, "lookup_timeout_ms": 1000}
    engine = SimEngine(SimWorld(sim_model(EngineOptions(load_overlap=True, **options | changes))))
    copies_take(engine, seconds)
    engine.add(PROMPT, 12)
    engine.drain()
    engine.forget()
    assert restore(engine) == "between steps"
    restore(engine)
    return engine


def open_pins(engine):
    return [layers.open_pins for layers in engine.site.layers]


def test_a_short_load_runs_in_the_first_step_and_survives_eviction():
    engine = measured(0.002)
    engine.add(PROMPT, 1)
    (work,) = engine.schedule().work
    assert (work.begin, open_pins(engine)) == (40, [1, 1])
    (lease,) = engine.connector.scheduler_side.core.leases.values()
    assert engine.counters()["blocks_pinned"] == lease.block_count > 0
    for store in engine.world.stores:
        store.evict_oldest(1000)
    engine.drain()


def test_a_load_that_one_rank_cannot_pin_is_not_promised():
    engine = measured(0.002)
    engine.workers.connectors[1].worker_side.refusal = "the weights have changed"
    engine.add(PROMPT, 1)
    assert not engine.schedule().work
    engine.drain()


def test_a_long_load_gets_a_head_start_and_running_requests_do_not_wait_for_it():
    engine = measured(0.05)
    running = engine.add([7] * 3, 40)
    request = engine.add(PROMPT, 1)
    for _ in range(8):
        engine.step()
    assert (running.received, request.received) == (8, 0)
    assert all(layers.missing for layers in engine.site.layers)
    engine.drain()


def test_after_a_slow_copy_loads_run_between_steps_for_a_while():
    engine = measured(0.002)
    copies_take(engine, 0.1)
    assert restore(engine) == "loads_in_step"
    copies_take(engine, 0.002)
    assert (restore(engine), engine.counters()["overlap_pauses"]) == ("between steps", 1)
    engine.world.clock.advance(PAUSE_S)
    kinds = [restore(engine) for _ in range(6)]
    assert (kinds[0], kinds[-1]) == ("loads_head_start", "loads_in_step")


@pytest.mark.parametrize("then", ["wait", "abort", "reset"])
def test_the_pins_of_a_request_that_gets_no_blocks_end_with_the_step(then):
    engine = measured(0.002)
    pool = engine.scheduler.kv_cache_manager.block_pool
    taken = pool.get_new_blocks(pool.get_num_free_blocks() - 1)
    request = engine.add(PROMPT, 1)
    assert not engine.schedule().work
    assert open_pins(engine) == [1, 1]
    if then == "abort":
        engine.abort(request.request_id)
    elif then == "reset":
        engine.reset()
    engine.complete()
    engine.schedule()
    assert open_pins(engine) == [0, 0]
    pool.free_blocks(taken)
    engine.drain()


def test_a_model_with_state_never_loads_inside_a_step():
    engine = measured(0.002, kind=ModelKind.HYBRID, async_scheduling=False)
    assert restore(engine) == "loads_head_start"


@pytest.mark.parametrize("kind", ModelKind)
@pytest.mark.parametrize("seconds", [0.002, 0.05])
def test_equal_requests_share_one_load_whose_layers_come_late(kind, seconds):
    engine = measured(seconds, kind=kind, async_scheduling=False, num_blocks=100)
    before = engine.counters()["loads_started"]
    for _ in range(4):
        engine.add(PROMPT, 2)
    engine.drain()
    assert engine.counters()["loads_started"] == before + 1


@pytest.mark.parametrize(("new_tokens", "share"), [(1, 0.0), (3, 0.5)])
def test_a_data_parallel_engine_plans_for_no_delay(monkeypatch, new_tokens, share):
    for module in (rules, setup):
        monkeypatch.setattr(module, "may_delay_steps", lambda _: False)
    engine = measured(0.002)
    side = engine.connector.scheduler_side
    monkeypatch.setattr(side._overlap._steps, "predict_s", lambda _: 1.0)
    engine.add(PROMPT[:40] + [9] * new_tokens, 1)
    assert not engine.schedule().work
    (load,) = side.core.loads.values()
    assert load.object_pin.copy_s > load.object_pin.hide_s == share * load.object_pin.copy_s
    engine.drain()
