# SPDX-License-Identifier: Apache-2.0
"""Hard cases for the three promises of contributing/lifecycle.md, under the checks of the soak."""

import random
from unittest import mock

import pytest
from soak.engine import ScenarioEngine, open_world
from soak.models import model_of
from soak.promised_hits import NothingLost
from soak.promises import StoreWaitsEnd
from soak.runner import WATCHERS
from soak.scenario import Scenario

from lab.releases import hybrid_may_run_ahead, vllm_is_before
from lab.sim.adapters import adapter_request
from lab.sim.faults import TransferFault
from lab.sim.models import EngineOptions, ModelKind
from umbp.connector.scheduler import facts
from umbp.connector.vllm_compat.local_hits import LocalHits
from umbp.fsm import LeasePart, LossFound, Wait

ROOMY = {"num_blocks": 2000, "step_tokens": 256, "timeout_ms": 30_000, "lookup_timeout_ms": 100}


def start(**options):
    scenario = Scenario(
        options=EngineOptions(**ROOMY | options), copy_s=0.002, arrival_s=0.0, lookup_s=0.0001
    )
    engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
    engine.watchers += [watch(engine) for watch in WATCHERS]
    return engine


def text(seed, count=17):
    return random.Random(seed).choices(range(3, 500), k=count)


def ask(engine, seed, answer=1, adapter=0, count=17, **fields):
    return engine.add(text(seed, count), answer, lora_request=adapter_request(adapter), **fields)


def store(engine, prompts, *, load_s, **request):
    for seed in range(prompts):
        ask(engine, seed, **request)
    engine.drain()
    engine.forget()
    engine.plan(latency_s=(load_s, load_s))


def steps_until_answered(engine, request):
    """Returns all steps, and those that computed nothing."""
    steps = empty = 0
    while not request.received:
        steps, empty = steps + 1, empty + (not engine.step())
        assert steps < 500
    return steps, empty


def wait_of(engine, request):
    return engine.connector.scheduler_side.core.requests[request.request_id].wait


# ---------------------------------------------------------------- every wait ends


@pytest.mark.slow
@pytest.mark.parametrize("has_priorities", [False, True])
@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize(("pause", "answer"), [(1, 1), (3, 2)])
def test_loads_for_one_adapter_do_not_starve_another(has_priorities, is_stored, pause, answer):
    engine = start(max_loras=1, max_requests=32, has_priorities=has_priorities)
    ask(engine, "other" if is_stored else "unrelated", adapter=2)
    store(engine, 60, load_s=0.03, adapter=1)
    for step in range(60):
        if step == 10:
            other = ask(engine, "other", adapter=2)
        if step % pause == 0:
            ask(engine, step, answer, adapter=1, priority=1)
        engine.step()
        assert step < 25 or other.received
    engine.drain()
    assert engine.counters()["loads_settled"] == len(range(0, 60, pause)) + is_stored
    engine.close()


def test_only_the_adapter_in_the_owed_slot_is_held_up():
    engine = start(max_loras=2, max_requests=32)
    store(engine, 30, load_s=0.03, adapter=1)
    ask(engine, "runs", 60, adapter=3)
    for step in range(30):
        ask(engine, step, adapter=1)
        if step == 10:
            other = ask(engine, "other", adapter=2)
        bystander = ask(engine, f"beside {step}", adapter=3)
        engine.step()
        assert bystander.received
    assert other.received
    engine.drain()


def test_a_loaded_request_gets_back_the_slot_that_it_has_left_to_an_idle_engine():
    engine = start(max_loras=1)
    store(engine, 1, load_s=0.2, adapter=1)
    ask(engine, "holds the slot", 3, adapter=1)
    engine.step()
    first, loading = ask(engine, "first", 4, adapter=2), ask(engine, 0, adapter=1)
    assert steps_until_answered(engine, first)[0] < 15
    for step in range(30):
        ask(engine, f"later {step}", 4, adapter=2)
        engine.step()
    assert loading.received
    engine.drain()


def test_no_load_begins_for_a_slot_that_is_only_lent():
    engine = start(max_loras=1, max_requests=32)
    ask(engine, "later", adapter=2)
    store(engine, 1, load_s=0.3, adapter=1)
    ask(engine, 0, adapter=1)
    borrower, later = ask(engine, "new", 4, adapter=2), ask(engine, "later", adapter=2)
    steps_until_answered(engine, borrower)
    assert wait_of(engine, later) is Wait.LORA_SLOT
    engine.drain()
    assert engine.counters()["loads_settled"] == 2


def test_a_request_that_waits_for_a_store_keeps_its_slot():
    """Before 0.33, vLLM counts only the adapters of a step, and then fails its own assertion."""
    engine = start(
        max_loras=1, num_blocks=20, step_tokens=16, max_tokens=64, max_pinned_percent=100
    )
    engine.plan(latency_s=(0.1, 0.1))
    steps_until_answered(engine, ask(engine, "stores", count=40))
    long = ask(engine, "long", 8, adapter=1, count=24)
    engine.step()
    held = engine.scheduler.kv_cache_manager.block_pool.get_new_blocks(4)
    ask(engine, "other", 30, adapter=2, count=1)
    for _ in range(2):
        engine.step()
    assert engine.scheduler.running == [long.source]
    engine.scheduler.kv_cache_manager.block_pool.free_blocks(held)
    engine.drain()


@pytest.mark.parametrize("store_s", [0.002, 0.4, 20.0])
def test_slow_deferred_stores_delay_a_request_only_as_long_as_promised(store_s):
    sizes = {"num_blocks": 160, "step_tokens": 64, "max_tokens": 128, "max_requests": 4}
    engine = start(lazy_offload=True, **sizes)
    for seed in range(12):
        ask(engine, seed, count=101)
    engine.drain()
    engine.plan(latency_s=(store_s, store_s))
    batch = [ask(engine, seed, 4, count=101) for seed in range(12, 36)]
    for request in batch:
        steps_until_answered(engine, request)
    (watcher,) = (one for one in engine.watchers if isinstance(one, StoreWaitsEnd))
    assert watcher.judged


@pytest.mark.parametrize(
    ("count", "waits", "blocks"), [(33, True, 3), (37, True, 4), (45, False, 6), (61, False, 6)]
)
def test_with_only_windows_a_request_waits_only_for_a_load_that_it_will_read(count, waits, blocks):
    engine, loads = start(kind=ModelKind.SLIDING), {}
    for tokens in (33, count):
        ask(engine, "same", count=tokens)
    store(engine, 0, load_s=0.02)
    for tokens in (33, count):
        ask(engine, "same", count=tokens)
    while engine.has_work():
        engine.step()
        loads |= engine.connector.scheduler_side.core.loads
    assert engine.counters()["loads_shared"] == waits
    assert sum(load.block_count for load in loads.values()) == blocks


# ---------------------------------------------------------------- no idle engine


@pytest.mark.slow
@pytest.mark.parametrize("fault", [TransferFault.NONE, TransferFault.HELD])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"async_scheduling": True, "lookup_async": True},
        {"has_priorities": True},
        {"max_loras": 1},
        {"num_blocks": 31, "max_tokens": 64},
    ],
    ids=["places", "late answers", "urgent loads", "a slot", "memory"],
)
def test_a_new_prompt_starts_behind_any_number_of_slow_loads(options, fault):
    engine, adapter = start(max_requests=8, **options), options.get("max_loras", 0)
    store(engine, 70, load_s=0.5, adapter=adapter, count=33)
    engine.plan(loads=(fault,))
    for seed in range(70):
        ask(engine, seed, 2, adapter, count=33)
    engine.step()
    new = ask(engine, "new", adapter=2 * adapter, count=3, priority=1)
    assert steps_until_answered(engine, new)[1] <= 10
    assert engine.counters()["loads_started"] <= 9


def test_a_new_prompt_takes_a_free_sequence_slot_beside_a_request_that_runs():
    engine = start(max_requests=8)
    store(engine, 20, load_s=0.5)
    ask(engine, "runs", 100)
    for seed in range(20):
        ask(engine, seed)
    assert steps_until_answered(engine, ask(engine, "new"))[0] <= 10


def test_a_new_prompt_passes_no_request_while_loads_are_fast():
    engine = start(max_requests=2)
    store(engine, 12, load_s=0.02)
    earlier = [ask(engine, seed) for seed in range(12)]
    steps_until_answered(engine, ask(engine, "new"))
    assert all(one.source.num_computed_tokens for one in earlier)


def test_no_load_passes_a_request_that_waits_for_room_in_an_idle_engine():
    engine, counts = start(num_blocks=20, max_tokens=64), {"slow": 33, "long": 49, "short": 9}
    for name, count in counts.items():
        ask(engine, name, count=count)
    store(engine, 0, load_s=1.0)
    _, long, _ = (ask(engine, name, count=count) for name, count in counts.items())
    for _ in range(30):
        engine.step()
    assert wait_of(engine, long) is Wait.RESERVED
    assert engine.counters()["loads_started"] == 1
    engine.drain()


def test_a_failed_load_without_blocks_lets_no_request_pass_one_that_waits_for_stores():
    sizes = {"num_blocks": 20, "max_tokens": 64, "max_pinned_percent": 100}
    engine = start(max_loras=1, has_priorities=True, **sizes)
    store(engine, 1, load_s=0.2, adapter=1, count=9)
    engine.plan(loads=(TransferFault.LOST,), stores=(TransferFault.HELD,))
    failed = ask(engine, 0, adapter=1, count=9, priority=1)
    while not engine.counters()["loads_started"]:
        engine.step()
    steps_until_answered(engine, ask(engine, "stores", 40, adapter=2, count=24))
    long, _ = ask(engine, "long", count=60), ask(engine, "short", count=3, priority=1)
    for _ in range(100):
        engine.step()
    assert (wait_of(engine, long), failed.received) == (Wait.ROOM, 0)
    assert engine.connector.scheduler_side.core.parked_loads


def test_an_idle_engine_does_not_go_through_its_queue_in_every_step():
    engine = start(max_requests=2)
    store(engine, 70, load_s=1.0)
    last = [ask(engine, seed) for seed in range(70)][-1]
    side, searches = engine.connector.scheduler_side, 0
    for _ in range(60):
        engine.step()
        searches += side.core.requests[last.request_id] in side.delayed
    assert 0 < searches <= 12


# ---------------------------------------------------------------- nothing is lost


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID, ModelKind.WINDOW])
@pytest.mark.parametrize("blocks", [36, 90])
def test_a_batch_with_one_token_outputs_is_stored_whole(kind, is_async, blocks):
    if is_async and kind is ModelKind.HYBRID and not hybrid_may_run_ahead():
        pytest.skip("umbp refuses recurrent state with asynchronous scheduling on vLLM 0.31")
    engine = start(
        kind=kind, async_scheduling=is_async, num_blocks=blocks, step_tokens=96, max_tokens=64
    )
    for seed in range(24):
        ask(engine, seed, count=49)
    engine.drain()
    assert engine.counters()["tokens_stored"] == 24 * 48
    engine.close()


@pytest.mark.skipif(vllm_is_before(0, 35), reason="0.35 caches a state when its hash comes")
def test_a_state_whose_hash_needs_the_output_costs_at_most_a_block():
    engine = start(kind=ModelKind.HYBRID, hash_lookahead_tokens=1, save_decode_cache=True)
    block = engine.world.model.groups[0].block_tokens
    first = ask(engine, "turn", count=3 * block)
    engine.drain()
    longer = [*first.source.all_token_ids, 7]
    engine.add(longer, 1)
    next(one for one in engine.watchers if isinstance(one, NothingLost)).before_close()
    engine.forget()
    engine.add(longer, 1)
    engine.drain()
    assert 2 * block <= engine.counters()["tokens_restored"] < 3 * block


def test_an_abort_during_a_step_costs_at_most_the_state_inside_a_block():
    """vLLM caches that state, and never offers it."""
    engine = start(kind=ModelKind.HYBRID)
    aborted = ask(engine, "same", count=11)
    engine.step()
    engine.schedule()
    engine.abort(aborted.request_id)
    engine.complete()
    for _ in range(2):
        ask(engine, "same", count=11)
        engine.drain()
        engine.forget()
    assert engine.counters()["tokens_restored"] == 8
    engine.close()


def test_stores_that_lag_do_not_slow_the_engine_down():
    def steps(store_s):
        engine = start(num_blocks=90, step_tokens=96, max_tokens=64)
        engine.watchers.clear()
        engine.plan(latency_s=(store_s, store_s))
        batch = [ask(engine, seed, count=49) for seed in range(120)]
        return steps_until_answered(engine, batch[-1])[0]

    assert steps(0.5) <= 1.25 * steps(0.002)


def test_stores_that_hang_keep_only_their_share_of_the_blocks():
    engine = start(num_blocks=90, step_tokens=96, max_tokens=64)
    engine.plan(stores=(TransferFault.HELD,))
    batch = [ask(engine, seed, count=49) for seed in range(24)]
    assert steps_until_answered(engine, batch[-1])[1] <= 10
    assert engine.counters()["blocks_pinned"] <= 45


def test_a_shutdown_stores_what_is_deferred_also_with_slow_copies():
    engine = start(num_blocks=120, step_tokens=16, max_tokens=64, lazy_offload=True)
    engine.plan(latency_s=(2.0, 2.0))
    for seed in range(6):
        ask(engine, seed, count=49)
    engine.drain()
    assert not engine.counters()["stores_started"]
    engine.connector.scheduler_side.store_deferred()
    engine.drain()
    assert engine.counters()["lazy_blocks_stored"] == 6 * 12


def test_no_store_waits_for_ever_behind_one_that_hangs():
    """vLLM preempts no request while it expects a store to free blocks."""
    engine = start(num_blocks=90, step_tokens=96, max_tokens=64, max_pinned_percent=15)
    side = engine.connector.scheduler_side
    sources = [ask(engine, seed, count=49).source for seed in range(2)]
    engine.drain()
    engine.plan(stores=(TransferFault.HELD,))
    pool = engine.scheduler.kv_cache_manager.block_pool
    for source in sources:
        ids = [pool.get_cached_block(one, [0])[0].block_id for one in source.block_hashes]
        side._driver.give(LossFound((LeasePart(0, source.block_hashes, ids),), source))
    for _ in range(20):
        engine.step()
    assert side.core.pinned_blocks == 12


# ---------------------------------------------------------------- no search in each step


@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.HYBRID])
def test_a_hit_that_waits_for_room_is_searched_again_only_if_the_gpu_loses_a_block(kind):
    blocks = 150 if kind is ModelKind.WINDOW else 50
    engine = start(
        kind=kind, num_blocks=blocks, max_tokens=400, step_tokens=64, has_priorities=True
    )
    ask(engine, 0, count=49)
    engine.drain()
    steps_until_answered(engine, ask(engine, "runs", 40, count=230 if blocks > 50 else 150))
    engine.forget(keeps=lambda _: True)
    waiting = ask(engine, 0, count=340, priority=1)
    search = mock.patch.object(
        LocalHits, "_search_attention", autospec=True, side_effect=LocalHits._search_attention
    )
    with search as searched:
        for _ in range(4):
            engine.step()
        assert (searched.call_count, wait_of(engine, waiting)) == (1, Wait.ROOM)
        # Other blocks take the same hashes, so vLLM's own hit looks as before.
        engine.forget()
        ask(engine, 0, count=49, sampling={"skip_reading_prefix_cache": True})
        for _ in range(6):
            engine.step()
        engine.forget(keeps=lambda _: True)
        engine.step()
        assert (searched.call_count, wait_of(engine, waiting)) == (2, Wait.ROOM)
    engine.drain()


def test_blocks_in_use_are_not_counted_in_each_step_of_a_wait_for_the_reserve():
    engine = start(num_blocks=60, max_tokens=240)
    store(engine, 1, load_s=0.04, count=49)
    ask(engine, "shared", 20, count=41)
    engine.step()
    ask(engine, 0, count=60)
    waiting = ask(engine, "shared", count=220)
    with mock.patch.object(facts, "needed_blocks", wraps=facts.needed_blocks) as counted:
        for _ in range(4):
            engine.step()
    assert (counted.call_count, wait_of(engine, waiting)) == (1, Wait.RESERVED)
