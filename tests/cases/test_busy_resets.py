# SPDX-License-Identifier: Apache-2.0
"""Resets while transfers and requests hold blocks, on vLLM's real scheduler."""

import pytest

PROMPT = list(range(1, 130))


def cached_tokens(rig):
    request = rig.add("probe", PROMPT)
    tokens = rig.scheduler.kv_cache_manager.get_computed_blocks(request)[1]
    rig.abort("probe")
    return tokens


def test_an_open_store_neither_fails_a_reset_nor_loses_its_blocks(make_rig):
    rig = make_rig(step_tokens=512)
    rig.pool.holds_stores = True
    first = rig.add("first", PROMPT)
    rig.step()
    assert rig.scheduler.reset_prefix_cache()
    assert cached_tokens(rig) == 0
    rig.add("other", [7] * 400)
    rig.step()
    rig.pool.release()
    rig.run()
    assert rig.serve("again", PROMPT) == list(first.output_token_ids)
    assert rig.side.counters()["tokens_restored"] == 128
    rig.check_at_rest()


def test_a_step_under_way_does_not_fail_a_reset_of_running_requests(make_rig):
    rig = make_rig(asynchronous=True)
    rig.add("first", PROMPT)
    rig.schedule()
    assert not rig.scheduler.reset_prefix_cache()
    assert rig.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
    assert cached_tokens(rig) == 0


@pytest.mark.parametrize("load", ["open", "ended", "cached", "aborted"])
def test_a_loading_request_starts_over_like_a_running_one(make_rig, load):
    rig = make_rig()
    answer = rig.serve("first", PROMPT)
    rig.forget_local()
    rig.pool.holds_loads = load in ("open", "aborted")
    request, pool = rig.add("second", PROMPT), rig.scheduler.kv_cache_manager.block_pool
    rig.step()
    if load == "aborted":
        rig.abort("second")
        request = rig.add("third", PROMPT)
    elif load == "cached":
        taken = pool.get_new_blocks(pool.get_num_free_blocks())
        rig.step()
        pool.free_blocks(taken)
    assert rig.scheduler.reset_prefix_cache(reset_running_requests=True, reset_connector=True)
    rig.pool.release()
    assert sum(rig.step().total_num_scheduled_tokens for _ in range(8)) == len(PROMPT)
    assert list(request.output_token_ids) == answer
    rig.check_at_rest()


def test_after_a_refused_reset_old_kv_is_hidden_and_new_kv_is_stored(make_rig):
    rig = make_rig(step_tokens=32)
    rig.add("old", PROMPT)
    rig.step()
    assert not rig.scheduler.reset_prefix_cache(reset_connector=True)
    rig.run()
    assert cached_tokens(rig) == 0
    rig.serve("beginning", PROMPT[:33])
    assert cached_tokens(rig) == 32
    rig.serve("new", PROMPT)
    rig.forget_local()
    rig.serve("again", PROMPT)
    assert rig.side.counters()["tokens_restored"] == 128
    rig.check_at_rest()


@pytest.mark.parametrize("sleeps", [False, True])
def test_a_store_that_is_not_sent_yet_survives_a_reset_but_not_a_sleep(make_rig, sleeps):
    rig = make_rig()
    first = rig.add("first", PROMPT, outputs=17)
    while not first.is_finished():
        rig.step()
    assert rig.scheduler.reset_prefix_cache(reset_running_requests=True)
    if sleeps:
        rig.worker.fall_asleep()
        rig.kv.fill_(-1)
        rig.worker.wake_up()
    rig.run()
    rig.serve("next turn", first.all_token_ids)
    assert rig.side.counters()["tokens_restored"] == (128 if sleeps else 144)
    rig.check_at_rest()
