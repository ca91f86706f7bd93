# SPDX-License-Identifier: Apache-2.0
"""What a full pool keeps, on vLLM's real scheduler and with the memory backend's real pool."""

import functools
import itertools
import random

import pytest
import scheduler_rig
from held_pool import HeldPool
from kv_router import Router
from scheduler_rig import BLOCK_TOKENS
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

BLOCK_BYTES = 128
_names = map(str, itertools.count())


@pytest.fixture
def open_rig(make_rig, monkeypatch):
    def make(gpu, pool, **fields):
        sized = functools.partial(HeldPool, capacity_bytes=pool * BLOCK_BYTES)
        monkeypatch.setattr(scheduler_rig, "HeldPool", sized)
        return make_rig(blocks=gpu, **fields)

    return make


def text(blocks, seed):
    return random.Random(seed).choices(range(500), k=blocks * BLOCK_TOKENS)


def restored(rig, prompt, **fields):
    """Serves a prompt, and returns how many blocks came from the pool."""
    before = rig.side.counters()["tokens_restored"]
    rig.serve(next(_names), [*prompt, 0], **fields)
    rig.check_at_rest()
    return (rig.side.counters()["tokens_restored"] - before) // BLOCK_TOKENS


def test_a_system_prompt_that_only_hits_the_gpu_stays(open_rig):
    rig, system = open_rig(40, 120), text(4, 0)
    for user in range(1, 13):
        restored(rig, system + text(12, user))
    for other in (50, 51):
        restored(rig, text(22, other))
    assert restored(rig, system + text(12, 12)) == 16
    assert rig.side.counters()["bytes_stored"] == (4 + 12 * 12 + 44) * BLOCK_BYTES


@pytest.mark.parametrize("turns", [1, 12])
def test_a_busy_conversation_is_restored_like_a_quiet_one(open_rig, turns):
    rig = open_rig(64, 192)
    for turn in range(12 - turns, 12):
        restored(rig, text(13 + turn, 0))
        restored(rig, text(10, 1 + turn))
    for other in range(20, 26):
        restored(rig, text(10, other))
    assert restored(rig, text(24, 0)) == 24


@pytest.mark.parametrize("turns", [[28], [8, 16, 28]], ids=["steps", "turns"])
def test_a_prompt_loses_its_end_first(open_rig, turns):
    rig = open_rig(40, 80)
    for blocks in turns:
        restored(rig, text(blocks, 1))
    for seed in (2, 3):
        restored(rig, text(28, seed))
    assert restored(rig, text(28, 1)) == 24


def test_a_reset_makes_room_for_new_prompts(open_rig):
    rig = open_rig(40, 64)

    def ask(seed):
        rig.forget_local()
        return restored(rig, text(4, seed))

    for first in (100, 120, 140):
        for seed in [*range(12), *range(12), *range(first, first + 17)]:
            ask(seed)
    assert rig.scheduler.reset_prefix_cache(reset_connector=True)
    assert sum(map(ask, 2 * list(range(500, 512)))) == 48


@pytest.mark.parametrize("outputs", [1, 8], ids=["ended", "running"])
def test_a_hit_on_the_gpu_stores_what_the_pool_has_lost(open_rig, outputs):
    rig = open_rig(64, 24)
    restored(rig, text(12, 1))
    restored(rig, text(20, 2))
    restored(rig, text(12, 1), outputs=outputs)
    assert rig.pool.stores[-1].object_count == 8
    rig.forget_local()
    assert restored(rig, text(12, 1)) == 12


def test_an_open_refill_hides_no_loss_of_another_prompt_with_its_system_prompt(open_rig):
    rig, prompts = open_rig(64, 64), [text(1, 0) + text(8, seed) for seed in (1, 2)]
    for prompt in prompts:
        restored(rig, prompt)
    rig.pool.evict_all()
    rig.pool.holds_stores = True
    for name, prompt in zip("ab", prompts, strict=True):
        rig.add(name, [*prompt, 0], outputs=8)
        for _ in range(6):
            rig.step()
    rig.pool.release()
    rig.run()
    rig.forget_local()
    assert restored(rig, prompts[1]) == 9


def test_a_refill_keeps_the_limit_of_its_request(open_rig):
    rig = open_rig(64, 64)
    for limit in (0, 3 * BLOCK_TOKENS):
        restored(rig, text(8, 1), extra_args={"kv_transfer_params": {"max_offload_tokens": limit}})
    assert len(rig.pool.stored_keys) == 3


def test_a_refill_stores_no_block_that_vllm_has_reused(open_rig, monkeypatch):
    rig, late = open_rig(40, 200), []
    rig.pool.failing_stores = 1
    restored(rig, text(4, 1))
    with monkeypatch.context() as patch:
        patch.setattr(rig.side, "take_worker_metadata", late.append)
        restored(rig, text(4, 1))
    assert late[0].losses
    for seed in (2, 3):
        restored(rig, text(28, seed))
    rig.side.take_worker_metadata(late[0])
    rig.run()
    assert restored(rig, text(4, 1)) == 0


def test_refills_end_although_the_running_requests_outgrow_the_pool(open_rig):
    rig = open_rig(100, 24, step_tokens=512)
    for seed in range(4):
        rig.add(f"user {seed}", [*text(20, seed), 0], outputs=60)
    for seed in range(10, 20):
        rig.add(f"short {seed}", text(6, seed))
    for _ in range(30):
        rig.step()
    count = len(rig.pool.stores)
    for _ in range(25):
        rig.step()
    assert len(rig.scheduler.running) == 4
    assert len(rig.pool.stores) == count


def test_requests_that_share_a_new_prefix_store_it_once(open_rig):
    rig = open_rig(64, 64, step_tokens=512)
    rig.pool.holds_stores = True
    for user in range(4):
        rig.add(f"user {user}", [*text(8, 0), user], outputs=3)
    for _ in range(4):
        rig.step()
    assert sum(job.object_count for job in rig.pool.stores) == 8
    rig.pool.release()


@pytest.mark.parametrize("is_aborted", [False, True])
def test_blocks_stay_while_their_request_waits(open_rig, is_aborted):
    rig = open_rig(34, 40, requests=1)
    restored(rig, text(20, 0))
    rig.forget_local()
    for seed in (1, 2, 3):
        rig.add(f"ahead {seed}", text(20, seed))
    rig.add("waiting", [*text(20, 0), 0])
    rig.step()
    if is_aborted:
        rig.abort("waiting")
    rig.run()
    restored(rig, text(20, 0))
    assert rig.side.counters()["tokens_restored"] == (0 if is_aborted else 20 * BLOCK_TOKENS)


def test_a_prompt_that_the_pool_has_held_does_not_make_it_exclusive(open_rig):
    rig = open_small(open_rig, 128, requests=1)
    for seed in range(6):
        restored(rig, text(30, seed))
    for seed in range(6, 20):
        rig.add(f"ahead {seed}", text(30, seed))
    rig.add("waiting", [*text(30, 0), 0])
    rig.run()
    assert rig.side.counters()["tokens_restored"]
    assert not rig.side.retention.policy.is_exclusive


def test_lazy_offload_loses_nothing_to_a_long_load(open_rig):
    rig = open_rig(64, 1000, step_tokens=2 * BLOCK_TOKENS, lazy_offload=True)
    for seed in range(4):
        restored(rig, text(30, seed))
    assert [restored(rig, text(30, seed)) for seed in range(4)] == [30] * 4


def cycle(open_rig, prompts, pool):
    """Serves prompts in turn. Returns the blocks restored and stored in the third round."""
    rig = open_rig(512, pool, step_tokens=256, total_capacity_bytes=pool * BLOCK_BYTES)
    for _ in range(3):
        before = rig.side.counters()["bytes_stored"]
        blocks = sum(restored(rig, text(30, seed)) for seed in range(prompts))
    return blocks, (rig.side.counters()["bytes_stored"] - before) // BLOCK_BYTES


def test_a_pool_as_small_as_the_gpu_adds_to_it(open_rig):
    assert cycle(open_rig, 25, 512)[0] == 25 * 30


def test_a_pool_that_is_large_enough_copies_nothing_twice(open_rig):
    assert cycle(open_rig, 25, 800) == (25 * 30, 0)


def ask_all(rig, seeds):
    return sum(restored(rig, text(30, seed)) for seed in seeds)


def open_small(open_rig, gpu, **fields):
    """An engine whose pool holds 17 prompts of ``ask_all``."""
    return open_rig(gpu, 512, step_tokens=256, total_capacity_bytes=512 * BLOCK_BYTES, **fields)


@pytest.mark.slow
@pytest.mark.parametrize("prompts", [16, 20])
def test_resets_cost_nothing_if_the_gpu_has_evicted_nothing(open_rig, prompts):
    # 20 prompts take the last block.
    rig = open_small(open_rig, 602)
    for first in (0, 100, 200):
        seeds = range(first, first + prompts)
        ask_all(rig, seeds)
        rig.forget_local()
        assert ask_all(rig, seeds[-16:]) == 16 * 30
        rig.forget_local()


def test_no_copy_stays_evict_first_after_a_reset(open_rig):
    rig = open_small(open_rig, 256)
    ask_all(rig, range(17))
    rig.forget_local()
    ask_all(rig, range(100, 104))
    assert ask_all(rig, range(13, 17)) == 4 * 30


def test_a_store_that_is_open_during_a_reset_leaves_no_evict_first_copy(open_rig):
    rig = open_small(open_rig, 256)
    ask_all(rig, range(16))
    rig.pool.holds_stores = True
    request = rig.add("last", [*text(4, 50), 0])
    for _ in range(3):
        rig.step()
    assert request.is_finished()
    rig.forget_local()
    rig.pool.release()
    rig.run()
    ask_all(rig, range(100, 104))
    assert restored(rig, text(4, 50)) == 4


def test_only_the_first_reset_finds_a_pool_exclusive_without_a_gain(open_rig):
    rig, found = open_small(open_rig, 512), []
    for first in (0, 100, 200):
        ask_all(rig, range(first, first + 22))
        rig.forget_local()
        found.append(ask_all(rig, range(first + 18, first + 22)))
    assert found[0] < found[1] == found[2] == 4 * 30


def test_a_pool_becomes_exclusive_again_after_a_reset(open_rig):
    rig = open_small(open_rig, 512)
    ask_all(rig, range(25))
    rig.forget_local()
    assert [ask_all(rig, range(25)) for _ in range(5)][-1] == 25 * 30


@pytest.mark.slow
def test_a_router_knows_what_an_exclusive_pool_holds(open_rig):
    rig = open_small(open_rig, 512, events=True)
    router = rig.scheduler.kv_event_publisher = Router()
    # This prompt stays on the GPU while all other blocks are replaced several times.
    hot = text(8, 99)
    for seed in 3 * list(range(25)):
        restored(rig, hot, salt="tenant")
        restored(rig, text(30, seed))
        keys = list(rig.pool.stored_keys)
        held = itertools.compress(keys, rig.pool.contains(keys))
        assert router.on_host == {(0, maybe_convert_block_hash(key[-32:])) for key in held}
    assert ask_all(rig, range(25)) == 25 * 30
    known = set(router.on_host)
    assert restored(rig, hot, salt="tenant") == 8
    hashes = list(rig.requests.values())[-1].block_hashes
    assert known >= {(0, maybe_convert_block_hash(one)) for one in hashes}
    gpu = rig.scheduler.connector._kv_events._gpu
    assert len(gpu._kept) + len(gpu._unswept) <= 3 * 512


@pytest.mark.slow
@pytest.mark.parametrize("upset", ["reset", "late router"])
def test_a_router_comes_to_know_an_exclusive_pool_again(open_rig, upset):
    rig = open_small(open_rig, 512, events=True)
    router = rig.scheduler.kv_event_publisher = Router()
    assert [ask_all(rig, range(25)) for _ in range(3)][-1] == 25 * 30
    if upset == "reset":
        rig.forget_local()
        ask_all(rig, [0])
    else:
        router = rig.scheduler.kv_event_publisher = Router()
        ask_all(rig, range(25))
    keys = list(rig.pool.stored_keys)
    held = itertools.compress(keys, rig.pool.contains(keys))
    assert router.copies["CPU"] == {(0, maybe_convert_block_hash(key[-32:])): 1 for key in held}
