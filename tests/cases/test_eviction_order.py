# SPDX-License-Identifier: Apache-2.0
"""vLLM evicts blocks in the same order, whether or not umbp has pinned them for a store."""

import random

import pytest

UNSTORED = {"max_offload_tokens": 0}


def order(rig):
    queue = rig.scheduler.kv_cache_manager.block_pool.free_block_queue
    return [one.block_hash for one in queue.get_all_free_blocks() if one.block_hash]


def tokens(seed, count):
    return random.Random(seed).choices(range(3, 500), k=count)


def with_and_without_stores(make_rig, program, **fields):
    """Returns vLLM's order of eviction after ``program(rig, add)``, twice."""
    orders = []
    for params in (None, UNSTORED):
        rig = make_rig(eviction_policy="lru", **fields)

        def add(name, prompt, outputs, rig=rig, params=params):
            request = rig.add(name, prompt, outputs=outputs)
            request.kv_transfer_params = params
            return request

        program(rig, add)
        rig.run()
        rig.check_at_rest()
        assert bool(rig.pool.stores) == (params is None)
        orders.append(order(rig))
        rig.stop_lookups()
    return orders


@pytest.mark.slow
@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("outputs", [1, 20, 50])
def test_requests_that_end_one_after_the_other(make_rig, outputs, asynchronous):
    def program(rig, add):
        for seed in range(3):
            add(f"chat {seed}", tokens(0, 20) + tokens(seed + 1, 130), outputs + 3 * seed)

    ours, theirs = with_and_without_stores(make_rig, program, asynchronous=asynchronous)
    assert len(ours) > 24
    assert ours == theirs


@pytest.mark.parametrize("last_first", [False, True])
def test_stores_that_end_late_and_in_any_order(make_rig, last_first):
    def program(rig, add):
        slow = add("slow", tokens(1, 250), 20)
        for _ in range(2):
            rig.step()
        rig.pool.holds_stores = True
        while not slow.is_finished():
            rig.step()
        later = add("later", tokens(2, 10), 10)
        later.kv_transfer_params = UNSTORED
        while not later.is_finished():
            rig.step()
        held, rig.pool._held = rig.pool._held, []
        for job in reversed(held) if last_first else held:
            rig.pool._submit(*job)
            rig.step()
        rig.pool.release()

    ours, theirs = with_and_without_stores(make_rig, program)
    assert len(ours) == 17
    assert ours == theirs


def test_a_request_that_is_aborted_during_its_prompt(make_rig):
    def program(rig, add):
        add("aborted", tokens(1, 400), 1)
        for _ in range(4):
            rig.step()
        rig.abort("aborted")

    ours, theirs = with_and_without_stores(make_rig, program)
    assert len(ours) == 16
    assert ours == theirs


def test_blocks_that_are_stored_again(make_rig):
    rig, prompt = make_rig(eviction_policy="lru"), tokens(1, 130)
    rig.serve("first", prompt)
    before = order(rig)
    rig.pool.evict_all()
    rig.pool.holds_stores = True
    again = rig.add("again", prompt, outputs=4)
    while not again.is_finished():
        rig.step()
    assert len(order(rig)) < len(before)
    rig.pool.release()
    rig.run()
    assert order(rig) == before
