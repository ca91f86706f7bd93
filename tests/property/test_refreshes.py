# SPDX-License-Identifier: Apache-2.0
"""Refreshes, refills and the exclusive mode in simulated engines, which check every stored byte."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from sim_driver import run_random
from sim_scenarios import seeds, some_examples
from soak.engine import ScenarioEngine, open_world
from soak.scenario import Feature, Scenario

from lab.sim.models import EngineOptions, ModelKind, sim_model
from umbp.keys import split_prefix

pytestmark = pytest.mark.usefixtures("quiet_simulation")
every_kind = pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID, ModelKind.WINDOW])
PROMPT = list(range(100, 133))


def open_engine(kind, feature=Feature.REFRESHES):
    options = EngineOptions(kind=kind, ranks=2, num_blocks=80, step_tokens=8)
    scenario = Scenario(options=options, features=[feature])
    return ScenarioEngine(scenario, open_world(scenario, sim_model(options)))


def restored(engine, tokens):
    before = engine.counters()["tokens_restored"]
    engine.add(tokens, 1)
    engine.drain()
    return engine.counters()["tokens_restored"] - before


@pytest.mark.slow
@some_examples
@given(seeds, st.sampled_from((Feature.REFRESHES, Feature.EXCLUSIVE_POOL)))
def test_any_scenario_stores_only_right_kv(seed, feature):
    run_random(seed, features=[feature])


@every_kind
def test_a_hit_on_the_gpu_refills_every_group_that_one_rank_has_lost(kind):
    engine = open_engine(kind)
    restored(engine, PROMPT)
    engine.world.stores[1].evict_oldest(4000)
    assert restored(engine, PROMPT) == 0
    engine.forget()
    assert restored(engine, PROMPT) == 32


@every_kind
def test_a_hit_on_the_gpu_keeps_all_groups_together(kind):
    engine = open_engine(kind)
    store = engine.world.stores[0]
    restored(engine, PROMPT)
    count = len(store)
    for tokens in (PROMPT[::-1], PROMPT, [1]):
        restored(engine, tokens)
    store.evict_oldest(count)
    engine.forget()
    assert restored(engine, PROMPT) == 32


def test_a_state_goes_before_the_attention_blocks_that_it_needs():
    engine = open_engine(ModelKind.HYBRID)
    for tokens in (PROMPT, [1]):
        restored(engine, tokens)
    oldest = list(engine.world.stores[0]._objects)[:3]
    assert [split_prefix(key)[1] for key in oldest] == [1, 0, 2]
    assert len({key[-32:] for key in oldest}) == 1


@pytest.mark.slow
@every_kind
def test_evict_first_blocks_are_stored_again_before_vllm_reuses_them(kind):
    engine = open_engine(kind, Feature.EXCLUSIVE_POOL)
    for first in range(24):
        restored(engine, [first, *PROMPT[1:]])
    assert engine.world.stores[0].evicted_count
    assert [restored(engine, [first, *PROMPT[1:]]) for first in range(24)] == [32] * 24
