# SPDX-License-Identifier: Apache-2.0
"""Reused tokens count as missed only if a larger pool would have had them."""

import contextlib
import mmap
import random
import resource
from collections import Counter
from pathlib import Path

import pytest
from families import FAMILIES, MORE_HYBRIDS
from partial_restores import serve
from sim_families import family_model
from sim_resets import checked_reset
from soak.models import plan_of
from soak.scenario import ROOMY, has_one_group

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan, LookupFault, TransferFault
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.connector.kv.kinds import has_state
from umbp.connector.reporting.metric_table import CAUSES, COUNTED, prefilled
from umbp.connector.setup import open_scheduler_side
from umbp.retention.engine import PoolBlocks

pytestmark = pytest.mark.usefixtures("quiet_simulation")

THP = Path("/sys/kernel/mm/transparent_hugepage/enabled")

each_kind = pytest.mark.parametrize("kind", ModelKind, ids=lambda kind: kind.value)


def prompt(seed, tokens=81):
    return random.Random(seed).choices(range(3, 500), k=tokens)


@pytest.fixture
def start():
    with contextlib.ExitStack() as stack:

        def start(**options):
            options = {"num_blocks": 400, "step_tokens": 96, "max_tokens": 1024} | options
            engine = SimEngine(SimWorld(sim_model(EngineOptions(**options))))
            return stack.enter_context(contextlib.closing(engine))

        yield start


def counts(engine):
    return Counter({name: one for name, one in engine.counters().items() if "_after_" in name})


def returned(engine, tokens):
    """Serves a prompt. Returns where it began to compute, and its found and missed tokens."""
    before = counts(engine)
    begin, new = serve(engine, tokens)[0], counts(engine) - before
    assert set(new) <= COUNTED
    return begin, new["tokens_found_after_seconds"], new["tokens_missed_after_seconds"]


def lose_all(engine):
    engine.forget()
    for store in engine.world.stores:
        store.evict(list(store))


@each_kind
@pytest.mark.parametrize("load_async", [True, False])
def test_a_prompt_is_found_until_gpu_and_pool_have_lost_it(start, kind, load_async):
    engine = start(kind=kind, load_async=load_async or not has_one_group(kind))
    assert returned(engine, prompt(0)) == (0, 0, 0)
    assert returned(engine, prompt(0)) == (80, 80, 0)
    engine.forget()
    assert returned(engine, prompt(0)) == (80, 80, 0)
    lose_all(engine)
    assert returned(engine, prompt(0)) == (0, 0, 80)
    assert returned(engine, prompt(1)) == (0, 0, 0)


def causes(engine):
    return [engine.counters()[prefilled(cause)] for cause in CAUSES]


def prefill_of_chats(engine, seed, between, unit):
    """Plays chats behind two system prompts. Returns their prefill tokens."""
    dice, chats = random.Random(seed), []
    systems = [prompt(f"system {n}", dice.randrange(2 * unit, 8 * unit)) for n in range(2)]
    for turn in range(24):
        history = dice.choice(systems + [one for one in chats[-3:] if len(one) < 16 * unit])
        tokens = history + prompt(turn, dice.randrange(5, 3 * unit))
        between(engine)
        request = engine.add(tokens, dice.randrange(1, 30))
        engine.drain(2000)
        chats.append(tokens + list(request.source.output_token_ids) * (dice.random() < 0.7))
    return sum(causes(engine))


def check_against_twin(model, seed, unit):
    """One engine's pool keeps everything, and that of its twin loses everything at once."""
    with contextlib.ExitStack() as stack:
        engines = (
            contextlib.closing(SimEngine(SimWorld(model, capacity_objects=ROOMY))) for _ in range(2)
        )
        unlimited, empty = map(stack.enter_context, engines)
        least = prefill_of_chats(unlimited, seed, SimEngine.forget, unit)
        most = prefill_of_chats(empty, seed, lose_all, unit)
        assert causes(unlimited)[0] == 0
        assert causes(empty)[0] == pytest.approx(most - least, rel=0.05)


@each_kind
@pytest.mark.parametrize("seed", range(2))
def test_capacity_misses_are_what_a_pool_without_a_limit_restores(kind, seed):
    sizes = {"num_blocks": 400, "step_tokens": 96, "max_tokens": 1024}
    check_against_twin(
        sim_model(EngineOptions(kind=kind, save_decode_cache=True, **sizes)), seed, 12
    )


@pytest.mark.xslow
@pytest.mark.skipif(vllm_is_before(0, 35), reason="these models need vLLM 0.35")
@pytest.mark.parametrize("variant", ["plain", "drafter", "match unit"])
@pytest.mark.parametrize("family", [*FAMILIES, *MORE_HYBRIDS])
def test_they_are_so_with_the_cache_groups_of_real_models(family, variant):
    groups = plan_of(family)["groups"][0].kv_cache_config
    unit = max(64, groups.cache_hit_alignment_tokens)
    options = {"max_tokens": 21 * unit, "step_tokens": 4 * unit, "save_decode_cache": True}
    if variant == "drafter":
        options |= {
            "drafter": plan_of("Kimi K3 on two stages")["drafter"],
            "hash_lookahead_tokens": 1,
        }
    elif variant == "match unit" and has_state(groups):
        options["match_unit"] = 16
    check_against_twin(family_model(groups, requests=2, **options), variant, unit)


def test_a_next_turn_that_overtakes_the_stores_is_no_capacity_miss(start):
    engine = start()
    history = engine.connector.scheduler_side._history
    engine.world.faults.plan = FaultPlan(latency_s=(0.2, 0.2))
    request = engine.add(prompt(0), 1)
    while not request.finished:
        engine.step()
    hashes, epoch = request.source.block_hashes, engine.connector.scheduler_side.core.epoch
    assert not history.find(hashes, epoch).indexes.size
    engine.drain()
    assert history.find(hashes, epoch).indexes[-1] == 19


def test_a_short_question_behind_a_long_system_prompt_counts(start):
    engine, system = start(), prompt(0, 960)
    serve(engine, system + prompt(1, 13))
    lose_all(engine)
    serve(engine, system + prompt(2, 13))
    assert returned(engine, system + prompt(1, 13)) == (960, 960, 12)


@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.SLIDING])
def test_a_second_question_misses_what_a_pool_without_a_limit_restores(start, kind):
    unlimited, empty = (start(kind=kind, retention_tokens=0) for _ in range(2))
    first, second = (prompt(0, 700) + prompt(seed, 45) for seed in (1, 2))
    for engine, forget in ((unlimited, SimEngine.forget), (empty, lose_all)):
        serve(engine, first)
        forget(engine)
    assert returned(unlimited, second) == (680, 680, 0)
    assert returned(empty, second) == (0, 0, 680)


@pytest.mark.xslow
@pytest.mark.skipif(vllm_is_before(0, 35), reason="these models need vLLM 0.35")
@pytest.mark.parametrize("has_drafter", [False, True])
@pytest.mark.parametrize("family", ["Gemma 4", "Llama 4", "DeepSeek-V4"])
def test_a_second_question_hits_with_the_windows_of_real_models(family, has_drafter):
    groups = plan_of(family)["groups"][0].kv_cache_config
    options = {"max_tokens": 12_800, "step_tokens": 2048}
    if has_drafter:
        drafter = plan_of("Kimi K3 on two stages")["drafter"]
        options |= {"drafter": drafter, "hash_lookahead_tokens": 1}
    world = SimWorld(family_model(groups, requests=2, **options), capacity_objects=ROOMY)
    with contextlib.closing(SimEngine(world)) as engine:
        serve(engine, prompt(0, 11_500) + prompt(1, 700))
        engine.forget()
        assert returned(engine, prompt(0, 11_500) + prompt(2, 100))[0] > 11_000


def test_a_new_prompt_is_no_miss_only_if_the_engine_sees_all_requests(start, monkeypatch):
    alone = start()
    monkeypatch.setattr("umbp.connector.setup._open_history", lambda *_, **__: None)
    for engine, expected in ((alone, [0, 81, 0]), (start(), [0, 0, 81])):
        serve(engine, prompt(0))
        assert causes(engine) == expected


@pytest.mark.parametrize(("pool_blocks", "unknown"), [(100, 0), (1000, 81)])
def test_a_history_that_fades_sooner_than_its_pool_calls_no_prompt_new(
    start, monkeypatch, pool_blocks, unknown
):
    monkeypatch.setattr("umbp.backends.history._SLOTS", 256)
    monkeypatch.setattr("umbp.connector.setup._pool_blocks", lambda *_: PoolBlocks(pool_blocks))
    engine = start()
    for seed in range(2):
        serve(engine, prompt(seed))
    assert causes(engine) == [0, 2 * 81, 0]
    # These leave ten times as many samples as the history has slots.
    for seed in range(2, 130):
        serve(engine, prompt(seed))
    lose_all(engine)
    capacity, _, before = causes(engine)
    assert capacity == 0
    assert returned(engine, prompt(0)) == (0, 0, 0)
    assert causes(engine)[2] - before == unknown


def test_a_hit_far_beyond_the_last_sample_still_counts(start, monkeypatch):
    monkeypatch.setattr("umbp.connector.scheduler.capacity_misses._NEAR_HASHES", 1)
    monkeypatch.setattr("umbp.connector.scheduler.capacity_misses._EVEN_SAMPLES", 2)
    engine = start()
    serve(engine, prompt(0, 960))
    assert returned(engine, prompt(0, 600) + prompt(1, 9)) == (600, 600, 0)


def test_decode_kv_for_which_a_pool_has_no_room_is_a_capacity_miss(start, monkeypatch):
    monkeypatch.setattr("umbp.retention.learning.ReuseModel.stores_decode_kv", lambda _: False)
    engine = start(save_decode_cache=True)
    request = engine.add(prompt(0, 80), 41)
    engine.drain()
    engine.forget()
    tokens = prompt(0, 80) + list(request.source.output_token_ids)
    assert returned(engine, tokens) == (80, 80, 40)
    assert causes(engine) == [40, 81, 0]


@pytest.mark.parametrize(
    "plan",
    [
        FaultPlan(lookups=[LookupFault.UNKNOWN]),
        FaultPlan(lookups=[LookupFault.SILENT]),
        FaultPlan(loads=[TransferFault.LOST]),
    ],
    ids=["failed lookup", "late lookup", "failed load"],
)
def test_a_fault_is_no_capacity_miss(start, plan):
    engine = start()
    serve(engine, prompt(0))
    engine.forget()
    engine.world.faults.plan = plan
    assert returned(engine, prompt(0)) == (0, 0, 80)
    assert causes(engine)[0] == 0


@pytest.mark.parametrize("lengths", [(81, 700), (700, 81), (700, 701), (255, 258)], ids=str)
def test_prompts_of_any_two_lengths_count_nearly_all_that_they_share(start, lengths):
    engine = start()
    serve(engine, prompt(0, lengths[0]))
    lose_all(engine)
    missed = returned(engine, prompt(0, lengths[1]))[2]
    assert min(lengths) - max(lengths) / 16 <= missed <= min(lengths)


def test_each_counter_exists_from_the_start(start):
    assert set(counts(start())) == {name for name in COUNTED if "_after_" in name}


def test_a_reset_is_no_miss(start):
    engine = start()
    serve(engine, prompt(0))
    checked_reset(engine)
    assert returned(engine, prompt(0)) == (0, 0, 0)


@pytest.mark.parametrize("options", [{"kv_role": "kv_consumer"}, {"enable_lookup": False}], ids=str)
def test_an_engine_that_does_not_restore_its_own_kv_misses_nothing(start, options):
    engine = start(**options)
    serve(engine, prompt(0))
    engine.forget()
    assert returned(engine, prompt(0)) == (0, 0, 0)


def test_equal_prompts_that_run_together_miss_nothing(start):
    engine = start()
    for _ in range(3):
        engine.add(prompt(0), 3)
    engine.drain()
    assert not any(counts(engine).values())


def test_a_preempted_request_counts_once(start):
    engine = start(num_blocks=40, save_decode_cache=True, max_tokens=128)
    prompts = [prompt(seed, 17) for seed in range(4)]
    for tokens in prompts:
        serve(engine, tokens)
    for tokens in prompts:
        engine.add(tokens, 60)
    engine.drain(2000)
    assert any(one.source.num_preemptions for one in engine.requests)
    assert counts(engine).total() == 4 * 16


@pytest.mark.parametrize(
    ("pause_s", "name"),
    [(50, "seconds"), (70, "minutes"), (700, "tens_of_minutes"), (10**6, "hours")],
)
def test_the_pause_counts_from_the_last_use(start, pause_s, name):
    engine = start()
    serve(engine, prompt(0))
    for _ in range(2):
        engine.world.clock.advance(pause_s)
        serve(engine, prompt(0))
    assert +counts(engine) == {f"tokens_found_after_{name}": 160}


@pytest.mark.skipif(
    THP.exists() and "[always]" in THP.read_text(), reason="all memory has huge pages here"
)
def test_a_simulated_engine_with_few_requests_takes_little_memory_for_them(start):
    def resident_mib():
        serve(start(), prompt(0))
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE / 2**20

    sizes = [resident_mib() for _ in range(17)]
    assert (sizes[-1] - sizes[0]) / 16 < 3


def test_a_real_engine_faults_its_history_in_before_its_first_request(start, monkeypatch):
    def open_with_default(*given, **named):
        del named["prefaults"]
        return open_scheduler_side(*given, **named)

    monkeypatch.setattr("lab.sim.connector.open_scheduler_side", open_with_default)
    history = start().connector.scheduler_side._history
    hashes = [random.Random(seed).randbytes(32) for seed in range(2000)]
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    history.record(hashes, [True] * len(hashes), 0, 0.0)
    assert resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before < len(hashes) / 10
