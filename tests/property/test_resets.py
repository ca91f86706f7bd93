# SPDX-License-Identifier: Apache-2.0
"""Simulated engines on one pool are reset in any order, while they work.

The weights change before each reset of a connector, so the simulation finds any use of older KV.
"""

import random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from sim_driver import ROUGH, rough_actions
from sim_scenarios import answer, push_out, restored, restoring_options, seeds, some_examples
from soak.actions import apply
from soak.engine import ScenarioEngine, open_world
from soak.runner import calm_down
from soak.scenario import Action, ActionKind, Feature, Scenario

from lab.sim.faults import FaultPlan, TransferFault
from lab.sim.models import sim_model

pytestmark = pytest.mark.usefixtures("quiet_simulation")

SYSTEM = list(range(16))
"""Half of the prompts that scenarios draw begin like this."""


def open_engines(seed, count=1, *, refreshes=False, **fixed):
    options = restoring_options(seed, sibling=None, **fixed)
    features = ROUGH | {Feature.REFRESHES} if refreshes else ROUGH
    scenario = Scenario(options=options, features=features, arrival_s=0.12, seed=seed)
    world = open_world(scenario, sim_model(options), shares_epoch=count > 1)
    return [ScenarioEngine(scenario, world) for _ in range(count)]


def has_lost_blocks(engines):
    """Returns whether a planted fault has evicted a block, or has made a store fail."""
    has_evicted = any(store.evicted_count for one in engines for store in one.world.stores)
    return has_evicted or any(one.counters()["stores_failed"] for one in engines)


@some_examples
@given(seeds, st.booleans(), st.booleans())
def test_open_stores_do_not_make_a_reset_fail(seed, running, connector):
    (engine,) = open_engines(seed, lazy_offload=False)
    engine.world.faults.plan = FaultPlan(stores=(TransferFault.HELD,))
    prompt = [*SYSTEM, *[7] * 17]
    request = engine.add(prompt, 20 if running else 1)
    while not request.received:
        engine.step()
    while engine.pending:
        engine.complete()
    assert engine.counters()["blocks_pinned"]
    assert engine.reset(running=running, connector=connector)
    pool = engine.scheduler.kv_cache_manager.block_pool
    assert all(block.block_hash is None for block in pool.blocks)
    engine.add(prompt, 1)
    engine.step()
    calm_down(engine)


@pytest.mark.slow
@some_examples
@given(seeds, st.integers(1, 3), st.integers(1, 4), st.booleans())
# Faults keep ``SYSTEM`` out of the pool, and no reset takes it from vLLM's cache.
@example(seed=14503, count=1, resets=4, refreshes=False)
@example(seed=14503, count=1, resets=4, refreshes=True)
def test_every_engine_stores_and_restores_after_any_resets(seed, count, resets, refreshes):
    source, engines = random.Random(seed), open_engines(seed, count, refreshes=refreshes)
    for engine in engines:
        answer(engine, [*SYSTEM, 7])
    for _ in range(resets):
        kind = source.choice((ActionKind.RESET, ActionKind.RESET_RUNNING))
        work = rough_actions(source, source.randrange(8 * count))
        for action in (*work, Action(kind, source.randrange(12))):
            apply(source.choice(engines), action)
    for engine in engines:
        calm_down(engine)
    engines[0].world.clock.advance(engines[0].options.load_failure_quarantine_ms / 1000)
    engines = [engine for engine in engines if not engine.stopped]
    if not refreshes and has_lost_blocks(engines):
        # Only a refresh finds out that the pool lacks a block on which a request hits locally.
        for engine in engines:
            push_out(engine)
    prompts = [[*SYSTEM, *[400 + number] * 17] for number in range(len(engines))]
    for engine, prompt in zip(engines, prompts, strict=True):
        # A request stores nothing in the step of its synchronous load, so it needs another.
        answer(engine, prompt, 2)
        push_out(engine)
    for engine, prompt in zip(engines, prompts[1:] + prompts[:1], strict=True):
        assert restored(engine, prompt) == 32
