# SPDX-License-Identifier: Apache-2.0
"""The model of reuse: priorities, and when a pool is too small."""

import math
import random
import statistics
from collections import defaultdict

import pytest

from umbp.retention.learning import Queued, ReuseModel
from umbp.retention.learning.size_judge import Reuse, SizeJudge


def prompt(name, length=10):
    return [(name, at) for at in range(length)]


def cycle(model, prompts, rounds):
    for number in range(prompts * rounds):
        model.observe(prompt(number % prompts))


def test_without_evidence_priorities_are_those_of_lru():
    model = ReuseModel(100, 100)
    assert [model.observe(prompt(name)) for name in range(200)] == list(range(1, 201))


@pytest.mark.parametrize("system", [[], prompt("system", 3), prompt("system", 125)])
def test_a_conversation_outranks_newer_prompts_that_rarely_come_back(system):
    model = ReuseModel(100, 100)
    for number in range(300):
        # The last block of a turn is not part of the next turn.
        talk = model.observe([*system, *prompt(number % 10, 10 + number // 10), number])
        once = model.observe(system + prompt(f"once {number}"))
    assert talk > once + 20


def lead_of_talks(systems=((),), samples=1, delay=0):
    """Returns by how many rounds most prompts that never come back rank below the turns of talks.

    Each sample after the first ends ``delay`` rounds later.
    """
    model, choose, later, leads = ReuseModel(100, 100), random.Random(0), defaultdict(list), []
    for number in range(600):
        talk = [*systems[number % 20 % len(systems)], *prompt(number % 20, 8 + number // 20)]
        once = [*choose.choice(systems), *prompt(f"once {number}", choose.randint(2, 20))]
        later[number + delay] += [(once, model.now), (talk, model.now)] * (samples - 1)
        ranks = [model.observe(once), model.observe(talk)]
        ranks += [model.observe(one, queued=Queued(at, at)) for one, at in later.pop(number, ())]
        leads.append((ranks[1] - max(ranks[::2])) / (2 * samples))
    return statistics.median(leads[300:])


@pytest.mark.slow
@pytest.mark.parametrize(
    "traffic",
    [
        {"systems": [prompt("system", 125)]},
        {"systems": [prompt(f"system {number}", 90 + number) for number in range(4)]},
        {"systems": [prompt("tools", 60) + prompt(name, 40) for name in "abc"]},
        {"samples": 2},
        {"samples": 8},
        {"samples": 2, "delay": 5},
        {"samples": 2, "systems": [prompt("system", 125)]},
    ],
)
def test_system_prompts_and_samples_say_nothing_about_who_comes_back(traffic):
    assert lead_of_talks(**traffic) > 0.7 * lead_of_talks() > 20


def test_a_common_prefix_stays_although_none_of_its_prompts_comes_back():
    model, best = ReuseModel(100, 100), -math.inf
    for number in range(600):
        talk = model.observe(prompt(number % 10, 8 + number // 10))
        once = model.observe(prompt("system", 50) + prompt(f"once {number}", 1 + number % 7))
        best = max(best, once)
        assert best > talk - 30


def test_a_popular_document_outranks_prompts_that_never_come_back():
    model = ReuseModel(100, 100)
    for number in range(1000):
        asked = model.observe(prompt(f"document {number % 40}", 30) + prompt(number, 2))
        once = model.observe(prompt(f"once {number}"))
        assert number < 500 or asked > once + 80


def test_each_of_many_system_prompts_is_ranked_by_its_mean_pause():
    model, choose, kept = ReuseModel(100, 100), random.Random(0), []
    for number in range(1000):
        model.observe(prompt(number % 10, 8 + number // 10))
        asked = prompt(f"system {choose.randrange(32)}", 30) + prompt(f"once {number}", 2)
        kept.append(model.observe(asked) == model.now)
    assert all(kept[500:])


def test_a_turn_that_adds_no_hash_is_no_sample():
    def last_priority(grows):
        model = ReuseModel(100, 100)
        for number in range(200):
            ranks = [model.observe(prompt(number), tokens=160 + turn * grows) for turn in range(2)]
        return ranks[1] - ranks[0]

    assert last_priority(grows=False) == 1 > last_priority(grows=True)


def test_a_system_prompt_takes_room_only_once():
    model = ReuseModel(100, 400)
    for number in range(25 * 6):
        model.observe(prompt("system", 60) + prompt(number % 25, 4 + number % 5 + number // 25))
    assert 250 < model.reuse.distance < 400
    assert not model.is_exclusive


def test_a_prefix_that_becomes_common_is_not_counted_again():
    model = ReuseModel(100, 400)
    model.observe(prompt("other"))
    for name in range(20):
        model.observe(prompt("system", 61) + prompt(name, 3))
    model.observe(prompt("other"))
    assert model.reuse.distance == 10 + 61 + 20 * 3


def test_a_prefix_takes_room_only_once_for_all_of_its_branches():
    model = ReuseModel(100, 400)
    model.observe(prompt("other"))
    for branch in range(5):
        model.observe(prompt("chat", 50) + prompt(branch, 5))
        model.observe(prompt("chat", 50))
    model.observe(prompt("other"))
    assert model.reuse.distance == pytest.approx(10 + 50 + 5 * 5, abs=5)


@pytest.mark.parametrize(("is_kept", "distance"), [(True, 10 * 24), (False, 10 * 14)])
def test_outputs_take_room_only_if_they_are_stored_however_well_they_pay(is_kept, distance):
    model = ReuseModel(50, 1000)
    for turn in range(2):
        for name in range(10):
            text = prompt(name, 14 + 10 * turn)
            model.observe(text[: 4 + 10 * turn], text[4 + 10 * turn :], is_kept=is_kept)
    model.observe(prompt(0, 24))
    assert model.reuse.distance == pytest.approx(distance, abs=10)


def test_states_take_room():
    model = ReuseModel(100, 400)
    for number in range(30 * 3):
        model.observe(prompt(number % 30), other_size=5)
    assert model.is_exclusive


def test_a_pool_that_fills_up_without_a_miss_is_not_exclusive():
    model = ReuseModel(100, 200)
    for name in range(50):
        model.observe(prompt(name))
        assert not model.wants_exclusive


@pytest.mark.parametrize(("waited", "expected"), [(0, True), (4, True), (5, False), (99, False)])
def test_a_prompt_does_not_age_while_its_request_waits(waited, expected):
    model = ReuseModel(100, 400)
    for number in range(45 * 3):
        model.observe(prompt(number % 45), queued=Queued(model.now - waited, model.now))
    assert model.is_exclusive == expected


def penalty_of_strangers(model, strangers):
    """Ten talks take turns. Each has 10 hashes, and so has each of the strangers after it."""
    for number in range(200):
        model.observe(prompt(number % 10))
        ranks = [model.observe(prompt(object())) for _ in range(strangers)]
    return model.now - ranks[-1]


@pytest.mark.parametrize("pool", [200, 250, 300, 400])
def test_in_an_ample_pool_each_prompt_outlasts_the_usual_pause(pool):
    depth = 10 * (penalty_of_strangers(ReuseModel(10, pool), strangers=1) - 1)
    assert depth + 200 <= pool
    assert depth >= pool - 280


def test_a_pool_that_misses_by_far_ranks_only_by_the_chance_to_come_back():
    model = ReuseModel(10, 400)
    assert penalty_of_strangers(model, strangers=3) <= 3
    assert penalty_of_strangers(model, strangers=5) > 20


@pytest.mark.parametrize("gpu", [10, 100])
@pytest.mark.parametrize("documents", [20, 50])
@pytest.mark.parametrize(("system", "instruction"), [(0, 0), (4, 0), (0, 4), (4, 4), (20, 0)])
def test_a_batch_that_is_larger_than_an_ample_pool_ranks_below_its_talks(
    documents, system, instruction, gpu
):
    model, talks, start = ReuseModel(gpu, 500), {}, prompt("system", system)
    for number in range(400):
        talks[number % 10] = model.observe(start + prompt(number % 10))
        model.observe(start + prompt(object(), 7 + number % 7))
    start += prompt("instruction", instruction)
    batch = [model.observe(start + prompt(object(), 27 + at % 9)) for at in range(documents)]
    assert max(batch) < min(talks.values())


@pytest.mark.parametrize(("distance", "expected"), [(440, True), (460, False)])
def test_a_pool_is_ample_while_the_exclusive_mode_makes_up_for_it(distance, expected):
    judge = SizeJudge(100, 400)
    for _ in range(20):
        judge.observe(Reuse(10, distance, 1000))
    assert judge.is_exclusive
    assert judge.is_ample == expected


@pytest.mark.parametrize(
    ("stores_twice", "strangers", "expected"),
    [(False, 21, True), (True, 21, False), (True, 2, True)],
)
def test_the_mode_must_pay_for_the_second_copies_of_new_prompts(stores_twice, strangers, expected):
    model = ReuseModel(100, 400, stores_twice=stores_twice)
    talks = 45 // (1 + strangers)
    for number in range(10 * talks):
        model.observe(prompt(number % talks))
        for _ in range(strangers):
            model.observe(prompt(object()))
    assert model.is_exclusive == expected


def test_the_first_late_prompt_does_not_start_the_mode():
    judge = SizeJudge(100, 400)
    for distance in (300, 300, 300, 450):
        judge.observe(Reuse(10, distance, 1000))
    assert not judge.wants_exclusive


def test_first_turns_rank_higher_if_only_they_come_back():
    model = ReuseModel(100, 100)
    for number in range(300):
        first, second = model.observe(prompt(number)), model.observe(prompt(number - 10, 12))
    assert first > second + 20


@pytest.mark.parametrize(
    ("prompts", "expected"), [(5, False), (35, False), (45, True), (99, False)]
)
def test_a_pool_is_exclusive_only_if_that_can_help(prompts, expected):
    model = ReuseModel(100, 400)
    cycle(model, prompts, 3)
    assert model.is_exclusive == expected


def test_the_exclusive_mode_ends_when_the_load_falls():
    model = ReuseModel(100, 400)
    cycle(model, 45, 3)
    cycle(model, 30, 40)
    assert not model.is_exclusive


@pytest.mark.parametrize(("late", "expected"), [(9, False), (20, True)])
def test_a_short_burst_of_late_prompts_does_not_start_the_mode(late, expected):
    model = ReuseModel(100, 400)
    for name in range(late):
        model.observe(prompt(f"late {name}"))
    cycle(model, 36, 6)
    for name in range(late):
        model.observe(prompt(f"late {name}"))
    assert model.is_exclusive == expected


def test_a_small_pool_is_not_exclusive_while_the_gpu_holds_everything():
    model = ReuseModel(100, 50)
    cycle(model, 10, 3)
    assert not model.is_exclusive
    cycle(model, 11, 1)
    assert model.is_exclusive


def test_a_pool_that_cannot_be_exclusive_never_is():
    model = ReuseModel(100, 0)
    cycle(model, 15, 3)
    assert not model.is_exclusive


def test_an_old_model_is_bounded_and_still_measures_distances(monkeypatch):
    monkeypatch.setattr("umbp.retention.learning.model._HISTORY", 64)
    model = ReuseModel(100, 400)
    for name in range(1000, 2000):
        model.observe(prompt(name, name % 11))
    assert len(model._by_sample) <= 64 * 4
    for name in range(1000):
        model.observe(prompt(name // 20, 8) + prompt(f"question {name}", 1))
    assert 0 < len(model._commons) <= len(model._forks) <= 5
    model.reset()
    cycle(model, 38, 10)
    assert not model.is_exclusive
    cycle(model, 42, 10)
    assert model.is_exclusive
