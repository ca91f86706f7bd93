# SPDX-License-Identifier: Apache-2.0
"""Simulated engines in which another connector loads KV: umbp stores just what vLLM accepts."""

from unittest import mock

import attrs
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from sim_driver import ROUGH, run_random
from sim_scenarios import (
    LAZY_MAX_TOKENS,
    answer,
    restored,
    restoring_options,
    seeds,
    siblings,
    some_examples,
)
from soak.runner import run
from soak.scenario import Scenario
from soak.watcher import Watcher

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.sibling import SiblingConnector, part_of
from lab.sim.site import SimWorld

pytestmark = pytest.mark.usefixtures("quiet_simulation")


def scenario_of(options, actions, seed):
    speeds = {"arrival_s": 0.12, "lookup_s": 0.0075, "pool_objects": 256 if seed % 2 else 24}
    return Scenario(options=options, features=ROUGH, actions=actions, seed=seed, **speeds)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.SLIDING])
@pytest.mark.parametrize("lazy_offload", [False, True])
@some_examples
@given(siblings(ModelKind.DENSE), seeds)
@example(Sibling(load_async=False), 38905)  # A hit on the blocks of a load that is under way.
def test_nothing_of_a_failed_load_is_stored(lazy_offload, kind, sibling, seed):
    fixed = {"lazy_offload": lazy_offload, "save_decode_cache": True, "kv_role": "kv_both"}
    run_random(seed, kind=kind, sibling=sibling, **fixed)


@pytest.mark.slow
@some_examples
@given(st.data(), st.booleans(), seeds)
def test_a_prompt_is_restored_whoever_has_brought_its_kv(data, fails, seed):
    options = restoring_options(seed)
    sibling = attrs.evolve(
        data.draw(siblings(options.kind)),
        load_percent=100,
        fail_percent=100 * fails,
        failure_policy="recompute",
    )
    if fails and options.kind is ModelKind.SLIDING and vllm_is_before(0, 36):
        # Inside a step, vLLM would compute the blocks again without their window.
        sibling = attrs.evolve(sibling, load_async=True)
    recovers = sibling.load_async or not fails or not vllm_is_before(0, 36)
    options = attrs.evolve(
        options,
        sibling=sibling,
        async_scheduling=options.async_scheduling and recovers,
        pp_size=options.pp_size if recovers else 1,
        hosts=1,
    )
    engine = SimEngine(SimWorld(sim_model(options), seed=seed, capacity_objects=4000))
    assert answer(engine, range(33), 4).received == 4
    with mock.patch.object(SiblingConnector, "on_new_request"):  # It has no KV for later requests.
        assert restored(engine, range(33)) == 32


@pytest.mark.parametrize("recomputes", [False, True])
def test_a_failed_step_is_stored_only_if_the_model_runner_computes_it_again(recomputes):
    sibling = Sibling(load_async=False, load_percent=100, fail_percent=100)
    model = sim_model(EngineOptions(sibling=sibling, async_scheduling=False, num_blocks=44))
    with mock.patch("umbp.connector.setup.runner_rewinds", return_value=recomputes):
        engine = SimEngine(SimWorld(model, seed=0, capacity_objects=4000))
    answer(engine, range(33), 4)
    with mock.patch.object(SiblingConnector, "on_new_request"):
        is_stored = recomputes or not vllm_is_before(0, 36)  # vLLM then begins the prompt again.
        assert [restored(engine, range(33)) for _ in range(2)] == [32 * is_stored, 32]


@pytest.mark.slow
def test_a_failed_load_without_room_does_not_block_the_loaded_request_behind_it():
    """After the failure, the request needs blocks for more than its last window."""
    options = EngineOptions(
        kind=ModelKind.WINDOW,
        ranks=2,
        num_blocks=30,
        lazy_offload=True,
        sibling=Sibling(is_first=True),
    )
    for seed in range(40):  # About one in five lets the loads end in that order.
        outcome = run(scenario_of(options, "forget:621142", seed))
        assert (outcome.requests, outcome.stopped) == (3, False)


@pytest.mark.parametrize("length", [41, 45])
def test_two_failed_loads_with_windows_end_in_any_size_of_kv_memory(length):
    """The second still has the blocks that the first needs. Each may load only once."""
    sizes = {"step_tokens": 64, "max_tokens": 64, "kind": ModelKind.WINDOW}
    sibling = Sibling(load_percent=100, fail_percent=100)
    for blocks in range(26, 42):
        options = EngineOptions(num_blocks=blocks, sibling=sibling, **sizes)
        engine = SimEngine(SimWorld(sim_model(options), seed=blocks))
        requests = [engine.add(range(first, first + length), 1) for first in (3, 103)]
        engine.drain(200)
        for one in requests:
            assert one.received == 1
            assert getattr(one.source, "has_failed_kv_load", True), "vLLM must keep its note"


@pytest.mark.slow
@pytest.mark.parametrize("loaders", ["other umbp", "other umbp other"])
def test_a_restore_leaves_the_blocks_that_another_connectors_load_needs_to_start(loaders):
    """vLLM reserves nothing for the window of that request, whose first blocks are null."""
    sizes = {"max_tokens": 64, "kind": ModelKind.WINDOW}
    for blocks in range(26, 50):
        options = EngineOptions(num_blocks=blocks, sibling=Sibling(load_percent=0), **sizes)
        engine = SimEngine(SimWorld(sim_model(options), capacity_objects=4000))
        engine.world.faults.plan = FaultPlan(latency_s=(0.02, 0.02))
        answer(engine, range(29))
        engine.forget()
        other, requests = part_of(engine.scheduler.connector, SiblingConnector), []
        for at, loader in enumerate(loaders.split(), 1):
            prompt = range(29) if loader == "umbp" else range(100 * at, 100 * at + 56)
            requests.append(engine.add(prompt, 1))
            if loader == "other":
                other._offers[requests[-1].request_id] = range(48)
        engine.drain(100)
        assert {one.received for one in requests} == {1}
        assert engine.counters()["loads_settled"] == 1


def test_a_second_load_that_vllm_refuses_does_not_block_the_loads_behind_it():
    """umbp has the first prompt, and vLLM still reserves blocks for the other two."""
    sibling = Sibling(is_first=True, load_percent=100, fail_percent=100)
    for blocks in range(16, 22):
        sizes = {"num_blocks": blocks, "max_tokens": 64}
        engine = SimEngine(
            SimWorld(sim_model(EngineOptions(kind=ModelKind.HYBRID, sibling=sibling, **sizes)))
        )
        engine.world.faults.plan = FaultPlan(latency_s=(0.02, 0.02))
        answer(engine, range(21))
        engine.forget()
        requests = [engine.add(range(first, first + 21), 1) for first in (0, 100, 200)]
        engine.drain(60)
        assert [one.received for one in requests] == [1, 1, 1]


def test_a_second_load_that_waits_for_a_long_prefill_lets_a_short_request_pass():
    """vLLM refuses that load, because it reserves blocks for the rest of the running prompt."""
    sibling = Sibling(is_first=True, load_percent=0, fail_percent=100)
    for blocks in range(24, 28):
        options = EngineOptions(num_blocks=blocks, max_tokens=64, chunk_tokens=4, sibling=sibling)
        engine = SimEngine(SimWorld(sim_model(options), capacity_objects=4000))
        answer(engine, range(29))
        engine.forget()
        prompts = range(29), range(100, 105), range(200, 261)
        stored, short, long = (engine.add(prompt, 1) for prompt in prompts)
        other = part_of(engine.scheduler.connector, SiblingConnector)
        other._offers.update({one.request_id: range(4) for one in (stored, short)})
        for _ in range(6):
            engine.step()
        assert (short.received, long.received) == (1, 0)
        engine.drain(60)
        assert (stored.received, long.received) == (1, 1)
        assert engine.counters()["loads_settled"] == 1


@pytest.mark.parametrize("cause", ["reset", "failure of the other connector"])
def test_a_prompt_of_over_half_the_kv_memory_gets_a_second_load(cause):
    """vLLM still reserves blocks for the first load, and both would not fit."""
    percent = 0 if cause == "reset" else 100
    sibling = Sibling(is_first=True, load_percent=percent, fail_percent=100)
    options = EngineOptions(kind=ModelKind.WINDOW, num_blocks=30, sibling=sibling)
    engine = SimEngine(SimWorld(sim_model(options)))
    answer(engine, range(57))
    engine.forget()
    request = engine.add(range(57), 1)
    if cause == "reset":
        while not engine.counters()["loads_started"]:
            engine.step()
        assert engine.reset(running=True, connector=False)
    engine.drain()
    assert request.received == 1
    assert engine.counters()["loads_settled"] == (2 if cause == "reset" else 1)


@pytest.mark.skipif(vllm_is_before(0, 36), reason="vLLM lets a connector fail for ever")
def test_umbps_hit_does_not_let_another_connector_fail_for_ever():
    sibling = Sibling(is_first=True, load_percent=0, fail_percent=100)
    options = EngineOptions(kind=ModelKind.WINDOW, num_blocks=60, sibling=sibling)
    engine = SimEngine(SimWorld(sim_model(options)))
    answer(engine, range(57))
    engine.forget()
    other, request, loads = engine.scheduler.connector._connectors[0], engine.add(range(57), 1), 0
    for _ in range(200):
        other._offers[request.request_id] = range(56)
        loads += len(engine.schedule().sibling_loads)
        engine.complete()
        engine.idle()
    assert (request.received, loads) == (1, 2)


class LaggingCopies(Watcher):
    """Stores beyond the limit on pins are postponed from the start."""

    def __init__(self, engine):
        super().__init__(engine)
        side = engine.connector.scheduler_side
        side.core.stores_keep_up, side.core.store_queue.watch = False, lambda **_: ()


def test_a_postponed_store_takes_no_block_that_a_failed_load_has_reused_for_the_same_hash():
    options = EngineOptions(
        kind=ModelKind.SLIDING,
        async_scheduling=True,
        num_blocks=17,
        lookup_async=True,
        save_decode_cache=False,
        lazy_offload=True,
        load_failure_quarantine_ms=0,
        max_tokens=LAZY_MAX_TOKENS,
        sibling=Sibling(is_first=False, load_async=False, failure_policy="recompute"),
    )
    actions = "add:1 forget:1 add:10 add:0 add:4 add:0 add:0 add:0"
    # The pool checks each object that it gets. Few seeds make vLLM reuse the block in time.
    for seed in (300, 378, 380):
        assert not run(scenario_of(options, actions, seed), watchers=[LaggingCopies]).stopped
