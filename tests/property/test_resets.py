# SPDX-License-Identifier: Apache-2.0
"""Simulated engines on one pool are reset in any order, while they work.

The weights change before each reset of a connector, so the simulation finds any use of older KV.
"""

import random

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sim_actions import Action, ActionKind, apply, random_actions
from sim_driver import calm_down
from sim_scenarios import answer, engine_options, push_out, restored, seeds, some_examples

from umbp.sim.engine import SimEngine
from umbp.sim.faults import LATE_ARRIVALS, FaultPlan, TransferFault
from umbp.sim.models import sim_model
from umbp.sim.site import SimWorld

pytestmark = pytest.mark.usefixtures("quiet_simulation")

SYSTEM = list(range(16))
"""Half of the prompts that scenarios draw begin like this."""


def open_engines(options, seed, count=1):
    options = attrs.evolve(options, sibling=None, num_blocks=44, max_pinned_percent=100)
    world = SimWorld(sim_model(options), seed=seed, capacity_objects=4000, shares_epoch=count > 1)
    return [SimEngine(world) for _ in range(count)]


@some_examples
@given(engine_options(), seeds, st.booleans(), st.booleans())
def test_open_stores_do_not_make_a_reset_fail(options, seed, running, connector):
    (engine,) = open_engines(attrs.evolve(options, lazy_offload=False), seed)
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


@some_examples
@given(engine_options(), seeds, st.integers(1, 3), st.integers(1, 4))
def test_every_engine_stores_and_restores_after_any_resets(options, seed, count, resets):
    source, engines = random.Random(seed), open_engines(options, seed, count)
    for engine in engines:
        answer(engine, [*SYSTEM, 7])
    engines[0].world.faults.plan = LATE_ARRIVALS
    for _ in range(resets):
        kind = source.choice((ActionKind.RESET, ActionKind.RESET_RUNNING))
        work = random_actions(source, source.randrange(8 * count))
        for action in (*work, Action(kind, source.randrange(12))):
            apply(source.choice(engines), action)
    for engine in engines:
        calm_down(engine)
    engines[0].world.clock.advance(options.load_failure_quarantine_ms / 1000)
    engines = [engine for engine in engines if not engine.stopped]
    prompts = [[*SYSTEM, *[400 + number] * 17] for number in range(len(engines))]
    for engine, prompt in zip(engines, prompts, strict=True):
        # A request stores nothing in the step of its synchronous load, so it needs another.
        answer(engine, prompt, 2)
        push_out(engine)
    for engine, prompt in zip(engines, prompts[1:] + prompts[:1], strict=True):
        assert restored(engine, prompt) == 32
