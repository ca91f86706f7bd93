# SPDX-License-Identifier: Apache-2.0
"""A restore loads only what the GPU lacks. The simulator checks every block that a step reads."""

import random
from unittest import mock

import attrs
import managers
import pytest
from partial_restores import check_partial_restores, drop_stored_attention, keep_attention, serve

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.faults import TransferFault
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.sibling import SiblingConnector, part_of
from lab.sim.site import SimWorld
from umbp.keys import split_prefix

pytestmark = [
    pytest.mark.usefixtures("quiet_simulation"),
    pytest.mark.parametrize("kind", [ModelKind.HYBRID, ModelKind.WINDOW]),
]


def text(count, seed):
    return random.Random(seed).choices(range(3, 500), k=count)


def model_of(kind, **options):
    sizes = {"num_blocks": 400, "max_tokens": 200, "step_tokens": 256, "timeout_ms": 30_000}
    return sim_model(EngineOptions(kind=kind, **(sizes | options)))


def start(kind, **options):
    return SimEngine(SimWorld(model_of(kind, **options), capacity_objects=10_000))


def stored(engine, length=65):
    request = engine.add(text(length, "prompt"), 3)
    engine.drain()
    return request, request.source.prompt_token_ids


@pytest.mark.parametrize("length", [65, 69])
@pytest.mark.parametrize(
    "options",
    [{}, {"ranks": 2, "lookup_async": True}, {"load_overlap": True}, {"margin_tokens": 3}],
    ids=str,
)
def test_no_attention_block_of_the_gpu_is_loaded(kind, options, length):
    """The last lengths end inside the window, so that it reaches below the GPU's blocks."""
    engine = start(kind, **options)
    end = check_partial_restores(engine, text(length, 1), (8, 21, 48, 56, 60, 64, length))
    assert end == length - 1


@pytest.mark.parametrize("length", [65, 69])
def test_the_pool_need_not_have_what_the_gpu_has(kind, length):
    engine = start(kind)
    request, prompt = stored(engine, length)
    keep_attention(engine, request, length)
    drop_stored_attention(engine, request, 64)
    assert serve(engine, prompt)[0] == length - 1


def test_a_block_in_which_the_hit_ends_is_loaded_and_not_shared(kind):
    """The GPU has a longer answer to the prompt, and the pool has only the prompt's end."""
    engine = start(kind)
    request = engine.add(text(69, "prompt"), 20)
    engine.drain()
    keep_attention(engine, request, 200)
    drop_stored_attention(engine, request, 64)
    begin, loaded = serve(engine, [request.text.token(at) for at in range(85)])
    groups = engine.world.model.groups
    assert (begin, loaded[len(groups) - 1]) == (68, bool(68 % groups[-1].block_tokens))


def test_blocks_from_the_gpu_are_stored_again_if_the_pool_lacks_them(kind, tmp_path):
    """With the real pool, which reports what it lacks."""
    pool = {"total_capacity_bytes": 1 << 24, "socket_dir": str(tmp_path)}
    engine = start(kind, lookup_timeout_ms=30_000, real_pool=tuple(pool.items()))
    request, prompt = stored(engine)
    manager = engine.workers.connectors[0].worker_side._pool._manager
    attention = len(engine.world.model.groups) - 1
    keys = [key for key in managers.held_keys(manager) if split_prefix(key)[1] == attention]
    managers.evict(manager, keys)
    # The worker may report the loss only after the request has ended.
    for _ in range(100):
        if managers.found(manager, *keys) != keys:
            keep_attention(engine, request, 64)
            assert serve(engine, prompt, 30)[0] == 64
    engine.forget()
    assert serve(engine, prompt)[0] == 64
    engine.close()


@pytest.mark.parametrize("lookup_async", [False, True])
@pytest.mark.parametrize(("pool_lacks", "left", "begin"), [(0, 16, 64), (16, 16, 64), (32, 16, 0)])
def test_the_gpu_may_lose_blocks_after_the_lookup(kind, lookup_async, pool_lacks, left, begin):
    engine = start(
        kind, num_blocks=60 if kind is ModelKind.WINDOW else 30, lookup_async=lookup_async
    )
    request, prompt = stored(engine)
    keep_attention(engine, request, 64)
    drop_stored_attention(engine, request, pool_lacks)
    pool = engine.scheduler.kv_cache_manager.block_pool
    taken = [one for one in pool.blocks if not (one.block_hash or one.is_null)]
    pool.touch(taken)  # So the request waits for room.
    engine.add(prompt, 3)
    for _ in range(5):
        engine.step()
    assert (engine.counters()["lookup_hits"], engine.counters()["loads_started"]) == (1, 0)
    keep_attention(engine, request, left)
    pool.free_blocks(taken)
    assert serve(engine, None)[0] == begin
    assert engine.counters()["loads_failed"] == 0


def test_after_a_failed_load_the_whole_prompt_is_computed(kind):
    engine = start(kind)
    request, prompt = stored(engine)
    keep_attention(engine, request, 48)
    faults = engine.world.faults
    faults.plan = attrs.evolve(faults.plan, loads=(TransferFault.PARTIAL,))
    assert serve(engine, prompt)[0] == 0
    assert engine.counters()["loads_failed"] == 1


def test_without_a_stored_state_or_window_vllm_keeps_its_own_hit(kind):
    engine = start(kind)
    request, prompt = stored(engine)
    keep_attention(engine, request, 64)
    for store in engine.world.stores:
        store.evict(list(store))
    assert serve(engine, prompt) == (0, {})


@pytest.mark.parametrize("at_once", [False, True])
def test_restored_conversations_share_their_system_prompt(kind, at_once):
    engine = start(kind)
    talks = [text(96, "system") + text(33, number) for number in range(6)]
    for talk in talks:
        serve(engine, talk, 1)
    engine.forget()
    running, before = [], engine.counters()["loads_started"]
    for talk in talks:
        running.append(engine.add([*talk, 7], 60))
        while (not at_once or len(running) == len(talks)) and not all(r.received for r in running):
            engine.step()
    manager = engine.scheduler.kv_cache_manager
    assert len({manager.get_block_ids(one.request_id)[-1][5] for one in running}) == 1
    assert engine.counters()["loads_started"] == before + len(talks)
    engine.drain()


@pytest.mark.parametrize("is_first", [False, True])
def test_only_the_first_connector_uses_the_gpus_blocks(kind, is_first):
    engine = start(kind, sibling=Sibling(is_first=is_first, load_percent=0))
    request, prompt = stored(engine)
    keep_attention(engine, request, 32)
    begin, loaded = serve(engine, prompt)
    groups = engine.world.model.groups
    assert begin == 64
    assert loaded[len(groups) - 1] * groups[-1].block_tokens == (64 if is_first else 32)


@pytest.mark.skipif(vllm_is_before(0, 36), reason="MultiConnector has no load_policy")
def test_a_second_connector_with_a_longer_hit_gets_only_vllms_own_hit(kind):
    """With this policy it wins, and it would not load what lies before umbp's lengthened hit."""
    sibling = Sibling(load_percent=0, fail_percent=0, load_policy="range_aware")
    engine = start(kind, sibling=sibling)
    request, prompt = stored(engine)
    keep_attention(engine, request, 64)
    longer = engine.add([*prompt, *range(9)], 3)
    end = 68 if kind is ModelKind.WINDOW else 72
    part_of(engine.scheduler.connector, SiblingConnector)._offers[longer.request_id] = range(end)
    assert serve(engine, None) == (end, {})


def test_no_hit_is_lengthened_beside_an_unknown_option_of_multiconnector(kind):
    model = model_of(kind, sibling=Sibling(load_percent=0))
    extra = model.vllm_config.kv_transfer_config.kv_connector_extra_config
    with mock.patch.dict(extra, choice="fastest"):
        engine = SimEngine(SimWorld(model, capacity_objects=10_000))
    request, prompt = stored(engine)
    keep_attention(engine, request, 32)
    begin, loaded = serve(engine, prompt)
    assert begin == loaded[len(model.groups) - 1] * model.groups[-1].block_tokens == 64


def test_blocks_from_before_a_reset_are_not_used(kind):
    """With auxiliary outputs, umbp cannot hide the KV of a running request at a reset."""
    engine = start(kind)
    request, prompt = stored(engine)
    engine.add(text(9, "other"), 4)
    engine.step()
    with mock.patch.object(engine.scheduler, "aux_output_connector", object()):
        assert engine.connector.reset_cache()
    engine.drain()
    engine.forget()
    serve(engine, prompt)
    keep_attention(engine, request, 32)
    groups = engine.world.model.groups
    assert serve(engine, prompt)[1][len(groups) - 1] * groups[-1].block_tokens == 64


@pytest.mark.parametrize("length", [17, 21])
def test_a_kept_block_is_still_zeroed_for_the_request_that_fills_it(kind, length):
    """vLLM 0.31 spares all blocks of a connector's tokens, also those that no load writes."""
    engine = start(kind)
    _, prompt = stored(engine, length)
    engine.forget()
    for block_id in range(1, engine.world.model.options.num_blocks):
        engine.site.memories[0].scribble(block_id)
    fills = engine.add(prompt + text(16, "more"), 1, sampling={"skip_reading_prefix_cache": True})
    keeps = engine.add(prompt, 1)
    engine.schedule()
    tables = engine.scheduler.kv_cache_manager.get_block_ids
    whole = 16 // engine.world.model.groups[-1].block_tokens
    assert tables(keeps.request_id)[-1][:whole] == tables(fills.request_id)[-1][:whole]
    engine.drain()
    assert engine.counters()["loads_settled"] == 1
