# SPDX-License-Identifier: Apache-2.0
"""The count of tokens that come back misses only what a larger pool would have had."""

import contextlib
import mmap
import random
from collections import Counter
from pathlib import Path

import pytest
from partial_restores import serve
from sim_resets import checked_reset
from soak.scenario import has_one_group

from umbp.connector.reporting.metric_table import COUNTED
from umbp.sim.engine import SimEngine
from umbp.sim.models import EngineOptions, ModelKind, sim_model
from umbp.sim.site import SimWorld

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


@each_kind
def test_a_prompt_that_leaves_an_earlier_one_misses_only_without_full_attention(start, kind):
    engine = start(kind=kind)
    serve(engine, prompt(0))
    engine.forget()
    assert returned(engine, prompt(0)[:40] + prompt(1, 41))[1:] == (
        (0, 40) if kind is ModelKind.SLIDING else (40, 0)
    )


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
def test_an_engine_with_few_requests_takes_little_memory_for_them(start):
    def resident_mib():
        serve(start(), prompt(0))
        return int(Path("/proc/self/statm").read_text().split()[1]) * mmap.PAGESIZE / 2**20

    sizes = [resident_mib() for _ in range(17)]
    assert (sizes[-1] - sizes[0]) / 16 < 3
