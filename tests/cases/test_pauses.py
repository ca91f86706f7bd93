# SPDX-License-Identifier: Apache-2.0
"""vLLM's own pause, on its scheduler: it ends beside a stalled transfer, and can keep all KV."""

import pytest
from partial_restores import serve
from scheduler_rig import STEPS_MAX
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.engine.core import EngineCore, EngineCoreProc, EngineShutdownState

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.connector.vllm_compat import pauses
from umbp.fsm import LeaseState

PROMPTS = [list(range(start, start + 49)) for start in (100, 200, 300)]
COVERED = 48


@pytest.fixture
def start(make_rig, monkeypatch):
    """Returns a rig, and vLLM's ``EngineCore`` around it. Its workers have nothing to unmap."""

    def start_engine(kind=EngineCore, **fields):
        core = object.__new__(kind)
        monkeypatch.setattr(pauses, "calling_object", lambda *_: core)
        rig, steps = make_rig(**fields), iter(range(10 * STEPS_MAX))

        def step():
            next(steps)  # Raises an error if the pause does not end.
            return None, bool(rig.step().total_num_scheduled_tokens)

        def finish(clear_cache, reset_connector=True, *_):
            assert not clear_cache or rig.scheduler.reset_prefix_cache(True, reset_connector)

        vars(core).update(scheduler=rig.scheduler, batch_queue=None, step_fn=step)
        vars(core).update(post_step=id, _finish_pause=finish)
        return rig, core

    return start_engine


def restored(rig, prompt):
    before = rig.side.counters()["tokens_restored"]
    rig.serve(str(len(rig.requests)), prompt)
    return rig.side.counters()["tokens_restored"] - before


@pytest.mark.skipif(vllm_is_before(0, 34), reason="an earlier pause always resets the connector")
@pytest.mark.parametrize("mode", ["abort", "keep"])
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_a_pause_that_keeps_the_kv_stores_all_deferred_blocks(start, mode, asynchronous):
    options = {"lazy_offload": True, "max_pinned_percent": 1}
    rig, core = start(blocks=200, asynchronous=asynchronous, **options)
    for prompt in PROMPTS[:2]:
        restored(rig, prompt)
    rig.add("running", PROMPTS[2], outputs=50)
    rig.step(), rig.step()
    assert rig.side.counters()["bytes_stored"] == 0
    core.pause_scheduler(mode, True, False)
    rig.abort("running")
    rig.scheduler.set_pause_state(PauseState.UNPAUSED)
    assert [restored(rig, prompt) for prompt in PROMPTS] == [COVERED] * 3
    rig.check_at_rest()


@pytest.mark.skipif(vllm_is_before(0, 35), reason="vLLM keeps no state of an answer")
@pytest.mark.usefixtures("quiet_simulation")
@pytest.mark.parametrize("kind", [ModelKind.HYBRID, ModelKind.WINDOW])
@pytest.mark.parametrize("asynchronous", [False, True], ids=["sync", "async"])
def test_a_pause_that_keeps_the_kv_lets_answers_go_on(monkeypatch, kind, asynchronous):
    core = object.__new__(EngineCore)
    monkeypatch.setattr(pauses, "calling_object", lambda *_: core)
    options = {"num_blocks": 200, "save_decode_cache": True, "async_scheduling": asynchronous}
    engine = SimEngine(SimWorld(sim_model(EngineOptions(kind=kind, **options))))
    steps = iter(range(STEPS_MAX))

    def step():
        next(steps)
        engine.step()
        return None, False

    def finish(*_):
        assert engine.reset(running=True, connector=False)

    vars(core).update(scheduler=engine.scheduler, batch_queue=None, step_fn=step)
    vars(core).update(post_step=id, _finish_pause=finish)
    request = engine.add(PROMPTS[0], 70)
    while request.source.num_computed_tokens < 96:
        engine.step()
    core.pause_scheduler("keep", True, False)
    engine.scheduler.set_pause_state(PauseState.UNPAUSED)
    assert serve(engine, None)[0] == 96


@pytest.mark.parametrize("clear_cache", [False, True])
def test_another_pause_stores_no_deferred_block(start, clear_cache):
    rig, core = start(blocks=200, lazy_offload=True)
    restored(rig, PROMPTS[0])
    core.pause_scheduler(clear_cache=clear_cache)
    rig.run()
    assert rig.side.counters()["bytes_stored"] == 0


def test_a_stalled_store_keeps_its_blocks_but_no_pause_from_ending(start):
    rig, core = start(timeout_ms=50)
    rig.pool.is_mute = True
    rig.add("first", PROMPTS[0])
    rig.step()
    core.pause_scheduler("keep", clear_cache=False)
    leases = rig.side.core.leases.values()
    while not any(one.state is LeaseState.STALLED for one in leases):
        assert rig.scheduler.has_requests(), "a transfer that is on time must hold the pause up"
        rig.step()
    assert not rig.scheduler.has_requests()
    assert rig.side.counters()["blocks_pinned"] == 3
    rig.scheduler.set_pause_state(PauseState.UNPAUSED)
    assert rig.scheduler.has_requests()
    rig.pool.is_mute = False
    rig.run()
    rig.check_at_rest()


def test_a_stalled_store_keeps_no_server_from_shutting_down(start):
    rig, core = start(EngineCoreProc, timeout_ms=50)
    core.shutdown_state, core.engines_running = EngineShutdownState.RUNNING, False
    rig.pool.is_mute = True
    rig.add("first", PROMPTS[0])
    while not rig.side.counters()["leases_stalled"]:
        rig.step()
    assert core.has_work()
    core.shutdown_state = EngineShutdownState.SHUTTING_DOWN
    assert not core.has_work()
    rig.pool.is_mute = False
