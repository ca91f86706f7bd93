# SPDX-License-Identifier: Apache-2.0
"""Every family of models in ``docs/models.md``, with KV cache groups that vLLM itself has made."""

import contextlib
import ctypes
import json
import pickle
import random
from collections import Counter
from typing import Any

import pytest
import torch
from bare_scheduler import BareScheduler
from families import ENGINES, FAMILIES, MORE_HYBRIDS
from kv_router import Router
from partial_restores import check_partial_restores, serve
from sim_driver import ROUGH, rough_actions, rough_engine, settle
from sim_families import family_model
from soak.actions import apply
from soak.models import plans_folder
from soak.runner import calm_down, run
from soak.scenario import Action, ActionKind, Feature, Scenario

from lab.cache_groups import scheduler_config
from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.site import SimWorld
from umbp.backends.standalone import StandaloneBackend, StandaloneOptions
from umbp.connector.kv.kinds import sparse_groups
from umbp.connector.kv.layout import kv_memory
from umbp.connector.kv.pool_sizes import PoolSizes, finer_unit
from umbp.connector.kv.topology import RankKV, Topology
from umbp.connector.vllm_compat import reachable_share
from umbp.connector.vllm_compat.dry_run import empty_kv_caches
from umbp.connector.vllm_compat.groups import largest_block_bytes, planned_block_bytes
from umbp.keys import split_prefix
from umbp.model_config import UnknownSize, read_model, token_bytes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("quiet_simulation"),
    pytest.mark.skipif(vllm_is_before(0, 35), reason="these models need vLLM 0.35"),
]

SEEDS = 6
ONE_RESTORE = (
    Action(ActionKind.ADD, 12),
    Action(ActionKind.STEP, 3),
    Action(ActionKind.RESTORE, 6),
)
"""A prompt of one block and a token comes twice. Random actions alone may restore nothing."""


@pytest.fixture(scope="module")
def cache_configs() -> dict[str, Any]:
    """vLLM's ``KVCacheConfig`` of each family, and the arguments of each of ``ENGINES``."""
    folder = plans_folder()
    files = {name: folder / f"{name}.pickle" for name in (*FAMILIES, *MORE_HYBRIDS, *ENGINES)}
    return {name: pickle.loads(file.read_bytes()) for name, file in files.items()}


@pytest.mark.parametrize("family", [*FAMILIES, *MORE_HYBRIDS])
def test_scheduler_and_workers_agree_on_the_size_of_a_block(cache_configs, family):
    workers = cache_configs[family]
    planned = planned_block_bytes(scheduler_config(workers))
    assert planned == workers.kv_cache_tensors[0].size // workers.num_blocks
    assert planned == pytest.approx(largest_block_bytes(workers), rel=0.1)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_prompt_is_restored_to_its_last_block(cache_configs: dict[str, Any], family: str) -> None:
    engine = SimEngine(SimWorld(family_model(cache_configs[family], requests=3)))
    model = engine.world.model
    tokens = 3 * model.prompt_unit
    for restored in (0, tokens):
        engine.add(list(range(tokens + 5)), 3)
        engine.drain()
        assert engine.counters()["tokens_restored"] == restored
        engine.forget()
    settle(engine)
    if not any(group.is_state for group in model.groups):
        config = model.kv_cache_config
        dense = sum(
            reachable_share(group, config) * tokens / group.block_size
            for group in config.kv_cache_groups
        )
        # The prompt's last two checkpoints leave out the 24 blocks of windows at its first.
        assert len(engine.world.stores[0]) == dense - 24 * (family == "DeepSeek-V4")


@pytest.mark.parametrize(("retention", "tokens"), [(0, 256), (256, 512)])
def test_deepseek_stores_an_output_only_if_it_can_resume_there(cache_configs, retention, tokens):
    options = {"save_decode_cache": True, "retention_tokens": retention}
    engine = SimEngine(SimWorld(family_model(cache_configs["DeepSeek-V4"], requests=3, **options)))
    request = engine.add(range(500), 40)
    engine.drain()
    assert engine.counters()["tokens_stored"] // 256 * 256 == tokens
    engine.forget()
    assert serve(engine, [*request.source.all_token_ids, 7])[0] == tokens
    settle(engine)


@pytest.mark.parametrize("family", ["Kimi K3", "GLM 5"])
def test_four_ranks_keep_one_object_for_each_mla_block(cache_configs, family) -> None:
    model = family_model(cache_configs[family], requests=3, ranks=4)
    engine, tokens = SimEngine(SimWorld(model)), 3 * model.prompt_unit

    def restored():
        before = engine.counters()["tokens_restored"]
        engine.add(range(tokens + 5), 3)
        engine.drain()
        engine.forget()
        return engine.counters()["tokens_restored"] - before

    assert [restored(), restored()] == [0, tokens]
    (store,) = set(engine.world.stores)
    states = {(group, rank): 1 for group in range(3) for rank in range(4)}
    assert Counter(split_prefix(key)[1:] for key in store) == {**states, (3, 0): 3}
    # Without one rank's state, the lookup misses, and no load is tried.
    store.evict([key for key in store if split_prefix(key)[1:] == (1, 3)])
    assert [restored(), restored()] == [0, tokens]
    assert engine.counters()["loads_failed"] == 0
    settle(engine)


def test_only_a_server_keeps_one_copy_of_a_small_state(cache_configs) -> None:
    model = family_model(cache_configs["Qwen3.8-Flash-Next"], requests=3, ranks=2)
    assert SimWorld(model).topology == Topology(2)
    ranks = [RankKV.of(model.vllm_config, model.kv_cache_config)] * 2
    found = Topology.of_ranks(ranks, StandaloneBackend, StandaloneOptions())
    assert found == Topology(2, frozenset({3}))


def test_kimi_restores_with_context_parallelism(cache_configs: dict[str, Any]) -> None:
    model = family_model(cache_configs["Kimi K3"], requests=3, ranks=4, context_ranks=2)
    # Ranks split the tokens of attention blocks, but not the recurrent state.
    assert [group.block_tokens for group in model.groups] == [128, 128, 128, 256]
    engine = SimEngine(SimWorld(model))
    for restored in (0, 384):
        engine.add(range(389), 3)
        engine.drain()
        assert engine.counters()["tokens_restored"] == restored
        engine.forget()
    settle(engine)


def after_faults(model, seed):
    """Returns an engine at rest that has gone through a random scenario. None: it has stopped."""
    engine = rough_engine(model, seed)
    for action in (*ONE_RESTORE, *rough_actions(random.Random(seed), 24)):
        apply(engine, action)
    calm_down(engine)
    return None if engine.stopped else engine


def test_a_load_of_another_connector_may_fail_beside_scratch_memory(cache_configs):
    sibling = Sibling(load_percent=100, fail_percent=100)
    model = family_model(cache_configs["GLM 5"], requests=3, sibling=sibling)
    assert model.groups[-1].is_scratch
    engine = SimEngine(SimWorld(model))
    for blocks in (1, 3):  # The second load begins behind a hit.
        engine.add(list(range(blocks * model.prompt_unit + 5)), 3)
        engine.drain()
    settle(engine)


def first_computed(engine, prompt, answer=6):
    """Serves a prompt, and returns the position from which the engine has computed it."""
    return serve(engine, prompt, answer)[0]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_restore_announces_the_groups_that_a_cache_keeps(cache_configs, family):
    """The block of a ring buffer is shorter than the unit of hashes."""
    model = family_model(cache_configs[family], requests=3, has_kv_events=True)
    engine, tokens = SimEngine(SimWorld(model)), 3 * model.prompt_unit
    router = engine.scheduler.kv_event_publisher = Router()
    for restored in (0, tokens):
        assert first_computed(engine, range(tokens + 5)) == restored
        engine.forget()
    kept = {index for index, group in enumerate(model.groups) if not group.is_scratch}
    assert {index for index, _ in router.on_host} == kept


@pytest.mark.xslow
@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("unit", [None, 16])
@pytest.mark.parametrize("stages", ["two", "three"])
def test_kimi_on_stages_restores_as_far_as_vllms_cache(cache_configs, stages, unit, asynchronous):
    arguments = cache_configs[f"Kimi K3 on {stages} stages"]
    model = family_model(
        **arguments,
        hosts=len(arguments["groups"]),
        requests=1.5,
        match_unit=unit,
        async_scheduling=asynchronous,
    )
    assert any(len(rank.originals) < len(model.groups) for rank in model.ranks)
    size, hits = model.prompt_unit, []
    for seed, length in enumerate((2 * size, 2 * size + 1, 2 * size + 2, 3 * size + 37)):
        if engine := after_faults(model, seed):
            prompt = [499, *range(length - 1)]
            assert first_computed(engine, prompt) == 0
            hits.append(first_computed(engine, prompt))
            prompt[0] = 498
            first_computed(engine, prompt)
            engine.forget()
            assert first_computed(engine, prompt) == hits[-1]
    assert len(hits) > 2
    assert min(hits) >= size


@pytest.mark.parametrize("stages", ["two", "three"])
def test_the_state_of_an_output_is_stored_only_if_every_stage_has_it(cache_configs, stages):
    """The last step fills a block, and earlier stages hear late which drafts it accepted."""
    arguments = cache_configs[f"Kimi K3 on {stages} stages"]
    model = family_model(**arguments, requests=3, async_scheduling=True, save_decode_cache=True)
    end, resumed = 2 * model.prompt_unit, set()
    for seed in range(12):
        engine = SimEngine(SimWorld(model, seed=seed))
        request = engine.add(range(end - 3), 4 + seed % 2)
        engine.drain()
        engine.forget()
        resumed.add(first_computed(engine, [request.text.token(at) for at in range(end + 9)]))
    assert resumed == {end if stages == "two" else model.prompt_unit}


@pytest.mark.parametrize("family", ["MiniMax M3", "Kimi K3"])
def test_with_a_drafter_a_prompt_that_fills_the_kv_memory_restores(cache_configs, family):
    """As with ``--max-model-len auto``. Beside a load, vLLM keeps blocks free for drafts."""
    drafter = cache_configs["Kimi K3 on two stages"]["drafter"]
    model = family_model(cache_configs[family], drafter=drafter, requests=1)
    engine = SimEngine(SimWorld(model))
    for restored in (0, 3 * model.prompt_unit):
        assert first_computed(engine, range(4 * model.prompt_unit - 2), 1) == restored
        engine.forget()


@pytest.mark.parametrize(("hosts", "shards"), [(1, [0, 4]), (2, [0, 4]), (4, [0, 2, 4, 6])])
def test_eight_ranks_keep_each_of_qwens_two_heads_once_on_a_host(cache_configs, hosts, shards):
    arguments = cache_configs["Qwen3.8-Flash-Next on eight ranks"]
    copies = 8 // FAMILIES["Qwen3.8-Flash-Next"]["num_key_value_heads"]
    model = family_model(**arguments, head_copies=copies, hosts=hosts, requests=1.5)
    engine, tokens = after_faults(model, seed=hosts), 3 * model.prompt_unit
    for store in engine.world.stores:
        store.evict(list(store))
    for restored in (0, tokens):
        assert first_computed(engine, [499, *range(tokens + 4)]) == restored
        engine.forget()
    found = Counter(split_prefix(key)[1:] for store in set(engine.world.stores) for key in store)
    attention = [at for at, one in enumerate(model.groups) if not (one.is_state or one.is_scratch)]
    assert attention
    for group in attention:
        objects = {rank: count for (at, rank), count in found.items() if at == group}
        assert objects == dict.fromkeys(shards, 3)


@pytest.mark.parametrize("lookahead", [0, 1, 3])
@pytest.mark.parametrize("family", ["Granite 4", "Kimi K3", "GLM 5", "Qwen3.8-Flash-Next"])
def test_a_hybrid_resumes_inside_an_attention_block(
    cache_configs: dict[str, Any], family: str, lookahead: int
) -> None:
    """Also with a drafter, whose hashes cover further tokens."""
    model = family_model(
        cache_configs[family],
        requests=3,
        match_unit=16,
        max_tokens=1024,
        hash_lookahead_tokens=lookahead,
    )
    assert 832 % model.groups[0].block_tokens
    engine = SimEngine(SimWorld(model))
    for restored in (0, 832):
        engine.add(range(840), 3)
        engine.drain()
        assert engine.counters()["tokens_restored"] == restored
        engine.forget()
    settle(engine)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_unit_is_advised_only_if_a_prompt_below_one_block_then_comes_back(cache_configs, family):
    config = cache_configs[family]

    def restored(unit):
        model = family_model(config, requests=3, match_unit=unit, max_tokens=1024)
        engine = SimEngine(SimWorld(model))
        for _ in range(2):
            engine.add(range(250), 3)
            engine.drain()
            engine.forget()
        settle(engine)
        return engine.counters()["tokens_restored"], finer_unit(model.vllm_config, config)

    tokens, unit = restored(None)
    if unit:
        assert (tokens, restored(unit)) == (0, (240, 0))
    elif not tokens:
        with contextlib.suppress(ValueError):  # vLLM refuses the unit.
            assert restored(16)[0] == 0


@pytest.mark.parametrize(("family", "ratio"), [("GLM 5", 16), ("Qwen3.8-Flash-Next", 4)])
def test_umbp_and_vllm_refuse_the_same_units(cache_configs, family, ratio) -> None:
    config = cache_configs[family]
    family_model(config, requests=3, match_unit=ratio)
    assert not sparse_groups(config, ratio)
    with pytest.raises(ValueError, match="compression"):
        family_model(config, requests=3, match_unit=ratio // 2)
    assert sparse_groups(config, ratio // 2)


@pytest.mark.parametrize(
    ("family", "unit"),
    [*((name, None) for name in FAMILIES), ("GLM 5", 16), ("Qwen3.8-Flash-Next", 16)],
)
def test_what_is_read_is_right_under_preemptions_evictions_and_faults(
    cache_configs: dict[str, Any], family: str, unit: int | None
) -> None:
    total: Counter[str] = Counter()
    for asynchronous in (False, True):
        # Few more blocks than one request needs. Lazy offload needs some headroom.
        model = family_model(
            cache_configs[family],
            requests=1.9 if asynchronous else 1.2,
            lazy_offload=asynchronous,
            async_scheduling=asynchronous,
            ranks=2,
            match_unit=unit,
        )
        for seed in range(10 * SEEDS):
            if seed >= SEEDS and (asynchronous or total["preemptions"]):  # Few scenarios preempt.
                break
            actions = [*ONE_RESTORE, *rough_actions(random.Random(seed), 24)]
            scenario = Scenario(
                options=model.options,
                pool_objects=256 if seed % 2 else 24,
                arrival_s=0.12,
                features=ROUGH,
                seed=seed,
                actions=actions,
            )
            total.update(run(scenario, model=model).counters)
    assert total["preemptions"]
    assert total["tokens_restored"]


@pytest.mark.xslow
@pytest.mark.parametrize("drafts", [False, True])
@pytest.mark.parametrize(
    ("family", "unit"),
    [
        *((name, None) for name in (*FAMILIES, *MORE_HYBRIDS, "Step 3.5")),
        *((name, 16) for name in ("Kimi K3", "Qwen3.8-Flash-Next", "Kimi K3 on two stages")),
    ],
)
def test_a_restore_uses_the_gpus_attention_blocks(cache_configs, family, unit, drafts):
    arguments = cache_configs[family]
    if family not in ENGINES:
        drafter = cache_configs["Kimi K3 on two stages"]["drafter"]
        arguments = {
            "groups": arguments,
            "ranks": 2,
            "drafter": drafter,
            "hash_lookahead_tokens": 1,
        }
    if not drafts:
        arguments = arguments | {"drafter": None, "hash_lookahead_tokens": 0}
    model = family_model(
        **arguments, requests=2, match_unit=unit, async_scheduling=drafts, load_overlap=drafts
    )
    size, checked = model.prompt_unit, 0
    for seed in range(3):
        source = random.Random(seed)
        engine = rough_engine(model, seed, Feature.PARTIAL_RESTORES)
        restores = [Action(ActionKind.RESTORE_REST, source.randrange(1 << 20)) for _ in range(4)]
        others = rough_actions(source, 16)
        for action in (*ONE_RESTORE, *source.sample([*restores, *others], 20)):
            apply(engine, action)
        calm_down(engine)
        if not engine.stopped:
            assert engine.reset()
            prompt = [499, *range(3 * size + size // 2 * seed // 2 + 3)]
            assert check_partial_restores(engine, prompt, (size, 2 * size, 3 * size)) >= 3 * size
            checked += 1
    assert checked


@pytest.mark.parametrize("family", FAMILIES)
def test_an_object_has_all_bytes_of_a_block(cache_configs: dict[str, Any], family: str) -> None:
    from vllm.v1.kv_cache_layout import KVCacheLayout
    from vllm.v1.worker.utils import allocate_kv_cache

    config = cache_configs[family]
    layout = KVCacheLayout[config.kv_cache_layout]
    caches = allocate_kv_cache(config, torch.device("cpu"), layout)
    for objects in kv_memory(caches, config).layouts:
        group = config.kv_cache_groups[objects.group_index]
        views = [caches[name].view(torch.uint8) for name in group.layer_names]
        for view in views:
            view[1:4] = torch.randint(256, view[1:4].shape, dtype=torch.uint8)
        last = [view[3].clone() for view in views]
        for base, stride, size in zip(
            objects.base_addresses, objects.block_strides, objects.range_bytes, strict=True
        ):
            ctypes.memmove(int(base + 2 * stride), int(base + stride), int(size))
        for view, before in zip(views, last, strict=True):
            assert torch.equal(view[2], view[1])
            assert torch.equal(view[3], before)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_prompt_takes_its_tokens_and_one_state(cache_configs, family):
    config = cache_configs[family]
    model = family_model(config, requests=3)
    engine, tokens = SimEngine(SimWorld(model)), 3 * model.prompt_unit
    engine.add(range(tokens + 5), 3)
    engine.drain()
    layouts = kv_memory(empty_kv_caches(config), config).layouts
    object_bytes = {layout.group_index: layout.object_bytes for layout in layouts}
    stored = sum(object_bytes[split_prefix(key)[1]] for key in engine.world.stores[0])
    sizes = PoolSizes.of(layouts, Topology(), model.vllm_config, config)
    # A template may drop the last five tokens and more. Gemma's window is longer than the prompt.
    sets = {"DeepSeek-V4": 2, "Gemma 4": tokens / max(1, sizes.window_tokens)}.get(family, 1)
    expected = tokens * sizes.attention_bytes + sets * sizes.state_bytes
    assert stored == pytest.approx(expected, rel=0.001)
    settle(engine)


@pytest.mark.parametrize("family", FAMILIES)
def test_config_json_gives_the_engines_size_of_a_token_or_none(cache_configs, tmp_path, family):
    from vllm.v1.kv_cache_layout import KVCacheLayout
    from vllm.v1.worker.utils import allocate_kv_cache

    (tmp_path / "config.json").write_text(json.dumps({"text_config": FAMILIES[family]}))
    _, text = read_model(tmp_path / "config.json")
    if family not in ("Gemma 4", "Llama 4"):
        with pytest.raises(UnknownSize):
            token_bytes(text, 1)
        return
    config = cache_configs[family]
    caches = allocate_kv_cache(config, torch.device("cpu"), KVCacheLayout[config.kv_cache_layout])
    assert token_bytes(text, 1) == sum(
        objects.object_bytes * reachable_share(group, config) / group.block_size
        for objects, group in zip(
            kv_memory(caches, config).layouts, config.kv_cache_groups, strict=True
        )
    )


before_0_36 = pytest.mark.skipif(
    not vllm_is_before(0, 36), reason="these steps no longer copy a state"
)


@pytest.mark.xslow
@before_0_36
def test_a_step_that_only_copies_states_gives_their_blocks_back(cache_configs):
    """vLLM would wait for a step that computes, although that may need these very blocks."""
    options = {"async_scheduling": True, "has_priorities": True, "num_blocks": 37}
    engine = SimEngine(SimWorld(family_model(cache_configs["Granite 4"], match_unit=16, **options)))
    unstored = {"extra_args": {"kv_transfer_params": {"max_offload_tokens": 0}}}
    engine.add(range(383), 1, sampling=unstored, priority=1)
    engine.schedule()
    engine.add(range(400, 500), 1, sampling=unstored)
    engine.schedule()
    engine.complete()
    engine.complete()
    batch = engine.schedule()
    assert len(batch.output.preempted_req_ids) == 2
    targets = [one.dst_block_id for one in batch.output.kv_cache_block_copies]
    pool = engine.scheduler.kv_cache_manager.block_pool
    assert targets
    assert all(pool.blocks[block_id].ref_cnt for block_id in targets)
    engine.complete()
    assert pool.get_num_free_blocks() == 36
    # Another connector's load does not wait for the GPU.
    assert not any(map(engine.site.memories[0].stream.uses, targets))
    engine.drain()


@pytest.mark.xslow
@before_0_36
@pytest.mark.parametrize("has_connector", [False, True])
def test_vllm_hangs_beside_a_connector_after_a_step_that_only_copies(cache_configs, has_connector):
    """The same steps without umbp. vLLM defers its frees only beside a connector."""
    options = {"async_scheduling": True, "has_priorities": True, "num_blocks": 37}
    model = family_model(cache_configs["Granite 4"], match_unit=16, **options)
    vllm = BareScheduler(model, has_connector=has_connector)
    vllm.add("low", range(383), priority=1)
    first = vllm.plan()
    vllm.add("high", range(400, 500))
    for step in (first, vllm.plan()):
        vllm.scheduler.update_from_output(*step)
    output = vllm.step()
    assert output.preempted_req_ids == {"low", "high"}
    assert output.kv_cache_block_copies
    hangs = not any(vllm.step().num_scheduled_tokens for _ in range(4))
    assert hangs == has_connector, "vLLM has mended this: VllmScheduler.free_copied is needless"


@pytest.mark.parametrize(("has_umbp", "is_foreign"), [(False, False), (True, False), (True, True)])
def test_only_umbp_frees_the_blocks_of_a_step_that_only_copies(has_umbp, is_foreign):
    """The KV cache is nearly full. vLLM plans a copy for one request, and then preempts both."""
    options = {
        "async_scheduling": True,
        "has_priorities": True,
        "num_blocks": 60,
        "step_tokens": 48,
        "has_foreign_scheduler": is_foreign,
    }
    model = sim_model(EngineOptions(kind=ModelKind.HYBRID, kv_role="kv_consumer", **options))
    if has_umbp:
        engine = SimEngine(SimWorld(model))
        scheduler, add = engine.scheduler, lambda one, **fields: engine.add(one, 1, **fields)

        def step():
            batch = engine.schedule()
            engine.complete()
            return batch.output
    else:
        vllm = BareScheduler(model, has_connector=True)
        scheduler, step = vllm.scheduler, vllm.step

        def add(prompt, **fields):
            vllm.add(str(prompt), prompt, **fields)

    pool = scheduler.kv_cache_manager.block_pool
    add(range(15), priority=1)
    step()
    add(range(200, 320))
    step()
    taken = pool.get_new_blocks(pool.get_num_free_blocks() - 2)
    output = step()
    assert output.kv_cache_block_copies
    assert not output.num_scheduled_tokens
    is_all_free = pool.get_num_free_blocks() + len(taken) == 59
    assert is_all_free == has_umbp, "if vLLM frees them, VllmScheduler.free_copied is needless"


@pytest.mark.parametrize("has_drafter", [False, True])
def test_vllm_holds_a_result_only_if_loads_do_not_wait_for_the_gpu(cache_configs, has_drafter):
    drafter = cache_configs["Kimi K3 on two stages"]["drafter"] if has_drafter else None
    model = family_model(cache_configs["Qwen 3.5"], requests=2, drafter=drafter)
    engine = SimEngine(SimWorld(model))
    (worker,) = engine.workers.connectors
    assert worker.has_unordered_loads != has_drafter
    assert worker.has_unordered_loads or worker.worker_side._make_load_fence is not None
