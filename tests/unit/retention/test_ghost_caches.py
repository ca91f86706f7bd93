# SPDX-License-Identifier: Apache-2.0
"""The two ghost caches decide whether to store outputs. answer_judge.py judges random traffic."""

import pytest

from umbp.retention.learning import Dropped, HitEnds, Queued, ReuseModel
from umbp.retention.learning.ghost_caches import Horizon

GPU, TIGHT, ROOMY = 50, 400, 20_000


def text(length):
    name = object()
    return [(name, at) for at in range(length)]


def own(size, **more):
    return ReuseModel(GPU, size, **more)


def shared(size, **more):
    return ReuseModel(GPU, 0, capacity=size, **more)


POOLS = pytest.mark.parametrize("pool", [own, shared])


def ask(model, prompt, length=8, **facts):
    """Returns the output, and whether it is stored."""
    output, is_kept = text(length), model.stores_decode_kv()
    model.observe(prompt, output, is_kept=is_kept, tokens=len(prompt), **facts)
    return output, is_kept


def talks(model, count, turns, brings=list, first=4, **facts):
    """Lets new conversations take turns in lock step. Returns the stored outputs of each turn."""
    prompts, stored = [text(first) for _ in range(count)], []
    for _ in range(turns):
        asked = [(prompt, *ask(model, prompt, **facts)) for prompt in prompts]
        prompts = [prompt + brings(output) + text(2) for prompt, output, _ in asked]
        stored.append(sum(is_kept for *_, is_kept in asked))
    return stored


def lap(model, documents, length=8, **facts):
    """Asks about each document. Returns how many outputs are stored."""
    return sum(ask(model, one + text(1), length, **facts)[1] for one in documents)


def nothing(_):
    return []


@POOLS
def test_the_first_wave_into_an_empty_pool_is_stored_and_so_are_all_that_pay(pool):
    model = pool(ROOMY)
    assert [talks(model, 900, 2) for _ in range(2)] == [[900, 900]] * 2


@POOLS
@pytest.mark.parametrize("turns", [1, 4])
def test_outputs_that_never_come_back_are_not_stored_for_long(pool, turns):
    model = pool(TIGHT)
    for _ in range(20 // turns):
        stored = talks(model, 5, turns, nothing)
    assert stored == [0] * turns


@POOLS
@pytest.mark.parametrize(("size", "stored"), [(TIGHT, 0), (4 * TIGHT, 12)])
def test_outputs_go_if_they_cost_documents_more_than_they_bring_to_chats(pool, size, stored):
    model, documents = pool(size), [text(20) for _ in range(12)]
    for _ in range(6):
        about_documents = lap(model, documents, length=20)
        talks(model, 6, 2, first=2, length=4)
    assert about_documents == stored


@pytest.mark.parametrize(("disk_size", "stored"), [(0, 0), (4 * TIGHT, 12)])
def test_a_disk_is_room_for_outputs_only_while_it_keeps_up(disk_size, stored):
    model, documents = own(TIGHT, capacity=4 * TIGHT), [text(20) for _ in range(12)]
    for _ in range(6):
        about_documents = lap(model, documents, length=20, disk_size=disk_size)
        talks(model, 6, 2, first=2, length=4, disk_size=disk_size)
    assert about_documents == stored


@pytest.mark.parametrize(("disk_size", "drops"), [(0, True), (TIGHT, True), (4 * TIGHT, False)])
def test_no_output_is_given_up_above_a_large_disk(disk_size, drops):
    model = own(TIGHT, capacity=4 * TIGHT)
    talks(model, 5, 2, nothing, disk_size=disk_size)
    assert bool(model.take_dropped()) == drops


@POOLS
def test_the_ghost_caches_learn_from_outputs_that_were_not_stored(pool):
    model = pool(TIGHT)
    talks(model, 200, 1)
    assert talks(model, 12, 3) == [0, 11, 12]


@POOLS
def test_outputs_that_come_back_too_late_do_not_pay(pool):
    assert talks(pool(TIGHT), 100, 3)[1:] == [0, 0]


@POOLS
def test_one_return_in_a_hundred_keeps_outputs_in_a_pool_with_room(pool):
    """Behind a balancer that ignores KV, the other next turns horizon other engines."""
    model = pool(2500)
    for _ in range(12):
        stored = talks(model, 90, 1) + talks(model, 10, 1, brings=nothing)
        output, _ = ask(model, prompt := text(4))
        talks(model, 5, 1)
        ask(model, prompt + output + text(2))
    assert stored == [90, 10]


@pytest.mark.parametrize(("checkpoint_size", "stored"), [(0, 8), (2, 0)])
def test_a_rewritten_output_pays_only_if_a_hit_can_end_inside_it(checkpoint_size, stored):
    model = own(TIGHT, ends=HitEnds(checkpoint_size=checkpoint_size))
    for _ in range(20):
        turns = talks(model, 8, 2, lambda output: output[:5] + text(3), other_size=checkpoint_size)
    assert turns == [stored] * 2


@pytest.mark.parametrize(("checkpoint_size", "stored"), [(0, 12), (20, 0)])
def test_an_output_takes_the_room_of_its_states_also_if_it_was_not_stored(checkpoint_size, stored):
    model, documents = (
        own(600, ends=HitEnds(checkpoint_size=checkpoint_size)),
        [text(20) for _ in range(12)],
    )
    for _ in range(8):
        turns = [
            ask(model, one + text(1), 2, other_size=checkpoint_size * model.stores_decode_kv())[1]
            for one in documents
        ]
        talks(model, 3, 2, length=2, first=2, other_size=checkpoint_size * model.stores_decode_kv())
    assert sum(turns) == stored


def test_outputs_that_the_gpu_restores_insure_but_evict_no_document():
    quiet, busy, documents = own(TIGHT), own(TIGHT), [text(20) for _ in range(12)]
    for _ in range(8):
        for one in documents:
            lap(busy, [one], length=0)
            chats = [talks(model, 1, 2, first=1, length=12, on_gpu=13) for model in (quiet, busy)]
    assert chats == [[1, 1], [0, 0]]


@pytest.mark.parametrize(("on_gpu", "dropped"), [(12, 10), (4, 0)])
def test_outputs_that_come_back_at_once_go_first_only_if_the_gpu_had_them(on_gpu, dropped):
    model = own(TIGHT)
    for _ in range(10):
        talks(model, 1, 2, on_gpu=on_gpu)
    assert len(model.take_dropped()) == dropped


def test_an_own_pool_evicts_outputs_first_until_they_pay():
    model, prompts = own(TIGHT), [text(4) for _ in range(10)]
    outputs = [ask(model, prompt)[0] for prompt in prompts]
    assert model.take_dropped() == [Dropped(at, one) for at, one in enumerate(outputs, 1)]
    ask(model, prompts[0] + outputs[0] + text(2))
    assert model.take_dropped() == [Dropped(at, outputs[at - 1], at) for at in range(2, 11)]
    assert not model.take_dropped()


def test_no_other_pool_is_asked_to_drop():
    model = shared(TIGHT)
    talks(model, 10, 1)
    assert not model.take_dropped()


def test_a_change_of_the_leader_is_spread_over_steps():
    model = own(ROOMY)
    talks(model, 100, 1)
    assert [len(model.take_dropped()) for _ in range(5)] == [32, 32, 32, 4, 0]


@pytest.mark.parametrize("retries_before", [0, 1])
def test_an_output_that_came_back_is_not_dropped_as_that_of_a_retry(retries_before):
    model, prompt, output = own(ROOMY), text(10), text(8)
    for _ in range(1 + retries_before):
        model.observe(prompt, output)
    model.observe(prompt + output + text(1), on_gpu=18)
    model.observe(prompt, output)
    talks(model, 30, 1)
    dropped = [one.hashes for one in model.take_dropped()]
    assert len(dropped) == 30
    assert output not in dropped


@POOLS
def test_a_preemption_has_the_next_outputs_stored_while_their_requests_run(pool):
    model = pool(TIGHT)
    talks(model, 200, 1)
    ask(model, text(4), was_resumed=True)
    assert talks(model, 10, 1) == [3]


@POOLS
def test_an_emptied_pool_has_room_for_outputs_again(pool):
    model = pool(TIGHT)
    talks(model, 200, 1)
    model.reset()
    assert talks(model, 25, 2) == [25, 25]


def documents_beside_chats(model, **facts):
    """Returns how many outputs the last lap has stored. With outputs, a lap takes 600 hashes."""
    documents = [text(20) for _ in range(12)]
    for _ in range(6):
        found = {"found": 0 if model.stores_decode_kv() else 20} | facts
        stored = lap(model, documents, length=20, **found)
        talks(model, 6, 2, first=2, length=4)
    return stored


@pytest.mark.parametrize("capacity", [0, ROOMY])
def test_misses_show_the_share_of_a_pool_that_others_use(capacity):
    assert documents_beside_chats(ReuseModel(2 * GPU, 0, capacity=capacity)) == 0


@pytest.mark.parametrize(
    "facts", [{"found": 20}, {"found": 18}, {"stored": 5}, {"queued": Queued(0, 0)}]
)
def test_a_miss_that_the_pool_has_not_caused_shows_nothing(facts):
    assert documents_beside_chats(shared(ROOMY), **facts) == 12


def test_the_size_of_an_own_pool_is_known():
    assert documents_beside_chats(own(ROOMY), found=0) == 12


def test_a_horizon_follows_misses_until_hits_contradict_them():
    horizon, sizes = Horizon(1000, 100), []
    for distance, is_hit in [*((one, False) for one in (10, 500, 400, 450)), *[(420, True)] * 3]:
        horizon.note(1, distance, is_hit=is_hit)
        sizes.append(horizon.size)
    assert sizes == [1000, 1000, 500, 450, 500, 1000, 1000]


def test_a_horizon_forgets_old_misses():
    horizon = Horizon(1000, 100)
    for number in range(50):
        horizon.note(number, 400, is_hit=False)
    horizon.note(150, 10, is_hit=True)
    assert horizon.size == 1000


def test_hits_show_that_a_pool_is_larger_than_it_says():
    horizon = Horizon(1000, 100)
    for distance in (1100, 3000, 3000, 3000):
        horizon.note(1, distance, is_hit=True)
    assert horizon.size == 4000


def test_the_model_remembers_no_more_outputs_than_a_pool_can_have(monkeypatch):
    monkeypatch.setattr("umbp.retention.learning.model._HISTORY", 64)
    model = own(24)
    talks(model, 100, 1)
    outputs = model._outputs
    assert len(outputs._open) == (24 / 0.8 + GPU) // 8
    for _ in range(100):
        talks(model, 1, 2)
    assert len(outputs._back) <= 64 // 2
    model.reset()
    assert not any((outputs._by_key, outputs._back, *outputs._stored))
