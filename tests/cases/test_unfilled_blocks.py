# SPDX-License-Identifier: Apache-2.0
"""Nothing reads or stores a block that vLLM has cached but not filled.

The simulator checks every read and every stored object. test_vllm_faults.py has vLLM without umbp.
"""

import copy
import random
from types import SimpleNamespace

import attrs
import pytest
import torch
from partial_restores import serve
from sim_driver import settle
from sim_families import family_model
from soak.models import plan_of
from vllm.v1 import kv_cache_interface as interface

from lab.cache_groups import Layer
from lab.releases import hybrid_may_run_ahead, vllm_is_before
from lab.sim import models
from lab.sim.engine import SimEngine
from lab.sim.faults import CALM, FaultPlan, TransferFault
from lab.sim.memory import OracleError
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.site import SimWorld
from umbp.connector.kv.pool_sizes import finer_unit
from umbp.errors import ConfigError

pytestmark = pytest.mark.usefixtures("quiet_simulation")

PRIORITIES = {"has_priorities": True, "chunk_tokens": 16}
SET_UPS = {
    "alone": {},
    "first": {"sibling": Sibling(load_percent=0)},
    "second": {"sibling": Sibling(is_first=True, load_percent=0)},
    "producer": {"kv_role": "kv_producer"},
    "lazy": {"lazy_offload": True},
}
each_set_up = pytest.mark.parametrize("set_up", SET_UPS.values(), ids=SET_UPS)


def text(count, seed):
    return random.Random(seed).choices(range(3, 500), k=count)


def start(kind, scheduling=(), **options):
    options = {"num_blocks": 200, "step_tokens": 96, **dict(scheduling), **options}
    model = sim_model(EngineOptions(kind=kind, **options))
    return SimEngine(SimWorld(model, capacity_objects=10_000))


def add_unstored(engine, prompt, answer=1, **fields):
    request = engine.add(prompt, answer, **fields)
    request.source.kv_transfer_params = {"max_offload_tokens": 0, "max_load_tokens": 0}
    return request


def first_tokens(engine):
    """Runs a step. Returns where each of its requests begins to compute."""
    batch = engine.schedule()
    engine.complete()
    return {work.request_id: work.begin for work in batch.work}


# ---------------------------------------------------------------- a hit that ends inside a block


def check_that_the_second_waits(engine, hit_tokens, *, has_source=True):
    """``has_source``: the filled block is cached, too. Since 0.36, vLLM then takes that at once."""
    first = engine.add(range(50), 1)
    second = engine.add([*range(20), 99, 98], 1)
    later = engine.add(text(5, "later"), 1)
    if vllm_is_before(0, 36) or not has_source:
        assert list(first_tokens(engine)) == [first.request_id]
    begins = first_tokens(engine)
    assert (begins[second.request_id], begins[later.request_id]) == (hit_tokens, 0)
    engine.drain()
    engine.forget()
    serve(engine, [*range(20), 99, 98])


@each_set_up
@pytest.mark.parametrize("block", ["copied", "computed"])
def test_a_hit_inside_a_block_of_the_same_step_waits_one_step(set_up, block):
    engine = start(ModelKind.HYBRID, **set_up)
    add_unstored(engine, range(7))
    engine.drain()
    if block == "computed":
        pool = engine.scheduler.kv_cache_manager.block_pool
        (attention,) = pool.get_cached_block(engine.requests[0].source.block_hashes[2], [2])
        pool.evict_blocks({attention.block_id})
    check_that_the_second_waits(engine, 6, has_source=block == "copied")


@pytest.mark.parametrize("pause", [2, 3, 4])
@pytest.mark.parametrize("pp_size", [1, 2])
def test_a_postponed_store_takes_no_state_that_a_request_goes_on_from(pp_size, pause):
    """vLLM fills the block again for the same hash, and the next step overwrites it."""
    options = {"num_blocks": 60, "max_pinned_percent": 5, "timeout_ms": 30_000}
    engine = start(ModelKind.HYBRID, pp_size=pp_size, **options)
    core, pool = engine.connector.scheduler_side.core, engine.scheduler.kv_cache_manager.block_pool

    def step(count):
        for _ in range(count):
            engine.turn()
            engine.world.clock.advance(0.1)

    engine.world.faults.plan = FaultPlan(stores=(TransferFault.HELD,))
    for prompt in ([1, 2, 3], [4, 5, 6]):
        engine.add(prompt, 2)
        step(20)
    (postponed,) = core.postponed
    wanted = [block for part in postponed.parts for block in part.block_ids]
    free = {one.block_id: one for one in pool.get_new_blocks(pool.get_num_free_blocks())}
    pool.free_blocks([*map(free.pop, wanted), *free.values()])
    engine.world.faults.plan = FaultPlan(latency_s=(0.5, 0.5))
    for one in engine.site.pools:
        one.revive()
    step(pause)
    engine.add([4, 5, 6], 4)
    step(20)
    settle(engine)


def test_it_also_waits_with_context_parallelism_and_no_match_unit():
    engine = start(ModelKind.HYBRID, ranks=2, context_ranks=2, match_unit=None)
    add_unstored(engine, range(9))
    engine.drain()
    check_that_the_second_waits(engine, 8)


def test_hits_inside_a_filled_block_start_together():
    """The first turn is still decoding into that block, and neither prompt fills its own copy."""
    engine = start(ModelKind.HYBRID)
    add_unstored(engine, range(11), 20)
    for _ in range(4):
        engine.step()
    both = [engine.add([*range(10), last], 1).request_id for last in (98, 99)]
    begins = first_tokens(engine)
    assert [begins.get(one) for one in both] == [10, 10]
    engine.drain()


def test_only_the_requests_of_the_last_step_are_remembered():
    engine = start(ModelKind.HYBRID)
    for number in range(3):
        serve(engine, text(9, number))
    assert len(engine.connector._unfilled._planned) <= 1


def test_a_hit_waits_for_no_step_that_is_already_under_way():
    if not hybrid_may_run_ahead():
        pytest.skip("umbp refuses this engine on vLLM 0.31")
    engine = start(ModelKind.HYBRID, async_scheduling=True)
    add_unstored(engine, range(7))
    engine.drain()
    engine.add(range(50), 1)
    second = engine.add([*range(20), 99, 98], 1)
    if vllm_is_before(0, 36):
        engine.schedule()
    begins = {one.request_id: one.begin for one in engine.schedule().work}
    assert begins[second.request_id] == 6
    engine.drain()


@pytest.fixture
def inklings_window(monkeypatch):
    """Gives ``ModelKind.WINDOW`` the group that Inkling's own layer asks for."""
    from vllm.models.inkling.nvidia.sconv_swa_attn import InklingConvState

    fields = {"block_size": 4, "num_kv_heads": 1, "head_size": 2, "_dtype": torch.float32}
    conv, plain = SimpleNamespace(sliding_window=10, **fields), Layer.group

    def group(layer, name):
        if layer.sliding_window is None:
            return plain(layer, name)
        if vllm_is_before(0, 35):
            return interface.KVCacheGroupSpec(
                [name], InklingConvState.get_kv_cache_spec(conv, None)
            )
        config = InklingConvState.get_kv_cache_config(conv, None)
        return interface.KVCacheGroup.from_layers({name: config})

    monkeypatch.setattr(Layer, "group", group)


@pytest.mark.parametrize("is_inkling", [False, True])
def test_a_hit_on_a_convolutions_inputs_of_the_same_step_waits_one_step(request, is_inkling):
    if is_inkling:
        request.getfixturevalue("inklings_window")
    options = EngineOptions(kind=ModelKind.WINDOW, num_blocks=200, step_tokens=96)
    engine = SimEngine(SimWorld(sim_model.__wrapped__(options)))
    first = engine.add(range(21), 1)
    second = engine.add([*range(20), 99, 98], 1)
    steps = [first_tokens(engine), first_tokens(engine)]
    assert steps[0][first.request_id] == 0
    assert steps[is_inkling][second.request_id] == 20
    engine.drain()


def test_no_call_of_a_step_is_patched_since_vllm_0_36():
    manager = start(ModelKind.HYBRID).scheduler.kv_cache_manager
    assert ("allocate_slots" in vars(manager)) == vllm_is_before(0, 36)


# ---------------------------------------------------------------- a preemption in the same step


def preempt_planned_chunk(kind, prepare, **options):
    """Yields engines in which vLLM has planned a chunk of a prompt, and preempted its request."""
    count = 0
    for room in range(12):
        engine = start(kind, PRIORITIES, step_tokens=33, timeout_ms=30_000, **options)
        prompt = prepare(engine)
        victim = add_unstored(engine, prompt, 3, priority=1)  # vLLM would wait for a store.
        engine.step()
        urgent = add_unstored(engine, text(24, "urgent"), 3)
        engine.step()
        computed, pool = (
            victim.source.num_computed_tokens,
            engine.scheduler.kv_cache_manager.block_pool,
        )
        taken = pool.get_new_blocks(pool.get_num_free_blocks() - room)
        engine.step()
        pool.free_blocks(taken)
        if victim.source.num_preemptions:
            count += 1
            yield engine, victim, urgent, computed
    assert count


@pytest.mark.slow
@each_set_up
@pytest.mark.parametrize("kind", ModelKind)
def test_a_request_that_is_preempted_as_it_is_planned_leaves_only_its_kv(kind, set_up):
    for engine, victim, _, computed in preempt_planned_chunk(
        kind, lambda _: text(65, "prompt"), **set_up
    ):
        blocks = engine.scheduler.kv_cache_manager.block_pool.blocks
        own = set(victim.source.block_hashes)
        ends = [one.block_hash_num_tokens for one in blocks if (one.block_hash or b"")[:-4] in own]
        assert max(ends, default=0) <= computed
        engine.drain()
        serve(engine, victim.source.prompt_token_ids)


def test_the_blocks_that_it_has_filled_stay_cached():
    engine = start(ModelKind.DENSE, PRIORITIES, num_blocks=15, step_tokens=20)
    victim = add_unstored(engine, range(52), priority=1)
    engine.step()
    add_unstored(engine, range(100, 104), 2)
    engine.step()
    computed = victim.source.num_computed_tokens
    engine.step()
    assert victim.source.num_preemptions
    assert engine.scheduler.kv_cache_manager.get_computed_blocks(victim.source)[1] == computed > 0
    engine.drain()


@pytest.mark.parametrize("kind", [ModelKind.HYBRID, ModelKind.WINDOW])
def test_a_restore_keeps_none_of_the_empty_blocks(kind):
    def store(engine):
        prompt = text(129, "prompt")
        serve(engine, prompt)
        engine.forget()
        return prompt

    for engine, victim, urgent, _ in preempt_planned_chunk(kind, store, max_tokens=200):
        engine.abort(victim.request_id)
        engine.abort(urgent.request_id)
        engine.drain()
        engine.forget(lambda _: True)
        assert serve(engine, victim.source.prompt_token_ids)[0] == 128


@pytest.mark.parametrize("store", ["postponed", "deferred"])
def test_a_store_that_waits_takes_none_of_the_empty_blocks(store):
    """vLLM gives the victim the very blocks that an earlier request had for the same tokens."""
    is_lazy = store == "deferred"
    sizes = {"num_blocks": 19, "max_tokens": 56, "step_tokens": 20, "max_pinned_percent": 25}
    engine = start(ModelKind.DENSE, PRIORITIES, lazy_offload=is_lazy, **sizes)
    pool, side = engine.scheduler.kv_cache_manager.block_pool, engine.connector.scheduler_side
    if not is_lazy:
        engine.world.faults.plan = attrs.evolve(CALM, stores=(TransferFault.HELD,))
        engine.add(text(4 * side.core.limits.pinned_blocks_max + 1, "slow"), 1)  # Takes all pins.
        for _ in range(100):  # Until it has stalled, vLLM would wait for it and preempt no one.
            engine.step()
        engine.world.faults.plan = CALM
    for is_preempted in (False, True):
        free = pool.get_new_blocks(pool.get_num_free_blocks())
        for block in free:
            engine.site.memories[0].scribble(block.block_id)
        pool.free_blocks(sorted(free, key=lambda one: one.block_id))
        taken = pool.get_new_blocks(pool.get_num_free_blocks() - 14)
        victim = engine.add(text(52, "prompt"), 1, priority=1)
        if is_preempted:
            victim.source.kv_transfer_params = {"max_offload_tokens": 0, "max_load_tokens": 0}
        engine.step()
        add_unstored(engine, text(4, "urgent"), 1 + is_preempted)
        engine.step()
        engine.step()
        assert victim.source.num_preemptions == is_preempted
        assert side._lazy.has_deferred if is_lazy else side.core.postponed
        pool.free_blocks(taken)
    engine.abort(victim.request_id)
    engine.site.pools[0].revive(for_good=True)
    engine.drain()
    for number in range(3):
        serve(engine, text(50, number))


# ---------------------------------------------------------------- states on vLLM 0.31


def test_vllm_0_31_may_not_run_ahead_with_states_inside_blocks():
    if hybrid_may_run_ahead():
        assert serve(start(ModelKind.HYBRID, async_scheduling=True), range(18))[0] == 0
    else:
        with pytest.raises(ConfigError, match=r"\(2 tokens.* \(8\); set --no-async-scheduling"):
            start(ModelKind.HYBRID, async_scheduling=True)


@pytest.mark.parametrize("options", [{}, {"ranks": 2, "context_ranks": 2}], ids=str)
def test_every_release_may_run_ahead_with_states_at_the_ends_of_blocks(options):
    engine = start(ModelKind.HYBRID, async_scheduling=True, match_unit=None, **options)
    serve(engine, range(18))
    engine.forget()
    assert serve(engine, range(30))[0] == 16


@pytest.mark.parametrize("runs_ahead", [False, True])
def test_no_unit_is_advised_that_umbp_would_refuse(monkeypatch, runs_ahead):
    monkeypatch.setattr(models, "_HYBRID_BLOCK", 256)
    monkeypatch.setattr(models, "_base_configs", models._base_configs.__wrapped__)
    options = EngineOptions(kind=ModelKind.HYBRID, async_scheduling=runs_ahead, match_unit=None)
    model = sim_model.__wrapped__(options)
    is_refused = runs_ahead and not hybrid_may_run_ahead()
    assert finer_unit(model.vllm_config, model.kv_cache_config) == (0 if is_refused else 16)


def next_turn_hits(retention, answer):
    """Plays chats whose answer begins just before the end of a block, with a drafter."""
    plan = plan_of("Kimi K3 on three stages")
    stages = copy.deepcopy(plan["groups"])
    for stage in stages:
        stage.kv_cache_config.prefix_cache_retention_interval = retention
    model = family_model(
        stages, drafter=plan["drafter"], requests=4, async_scheduling=True, hash_lookahead_tokens=1
    )
    engine, size, hits = SimEngine(SimWorld(model)), model.block_tokens, set()
    for seed in range(8):
        first = add_unstored(engine, text(size - 1, seed), answer)
        engine.drain()
        add_unstored(engine, [*first.source.all_token_ids, *text(9, 99)])
        while not (begins := first_tokens(engine)):
            pass
        hits.update(begin // size for begin in begins.values())
        engine.drain()
    return hits


has_plans = pytest.mark.skipif(vllm_is_before(0, 35), reason="plans of real models need 0.35")


@pytest.mark.slow
@has_plans
@pytest.mark.parametrize("retention", [0, None])
def test_no_turn_resumes_from_a_state_that_an_earlier_stage_has_not_written(retention, monkeypatch):
    for answer in (2, 3, 4):  # With its two drafts, one step may compute all of these.
        assert next_turn_hits(retention, answer) == {0}
    monkeypatch.setattr("umbp.connector.connector.late_state_tokens", lambda *_: 0)
    with pytest.raises(OracleError, match="is not the state"):
        next_turn_hits(retention, answer=2)


@pytest.mark.slow
@has_plans
def test_a_state_from_an_earlier_step_of_the_output_stays_cached():
    assert next_turn_hits(0, answer=5) == {1}
