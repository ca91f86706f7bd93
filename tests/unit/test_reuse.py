# SPDX-License-Identifier: Apache-2.0
"""The model of reuse: priorities, which answers to store, and when a pool is too small."""

import math
import random
import statistics
from collections import defaultdict

import pytest

from umbp import reuse
from umbp.answers import Dropped
from umbp.reuse import Queued, ReuseModel
from umbp.size_judge import Reuse, SizeJudge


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


@pytest.mark.parametrize("documents", [20, 50])
@pytest.mark.parametrize(("system", "instruction"), [(0, 0), (4, 0), (0, 4), (4, 4), (20, 0)])
def test_a_batch_that_is_larger_than_an_ample_pool_ranks_below_its_talks(
    documents, system, instruction
):
    model, talks, start = ReuseModel(100, 500), {}, prompt("system", system)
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
    monkeypatch.setattr(reuse, "_HISTORY", 64)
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


ROOMY, TIGHT, UNKNOWN = 10**6, 300, 0
"""Sizes of pools."""


class Talk:
    """A conversation. Its next prompt has the last answer if it ``continues``."""

    def __init__(self, model, name, start=(), first=4):
        self.model, self.name, self.tokens = model, name, 0
        self.hashes, self.answer = [*start, *prompt(name, first)], []

    def turn(self, *, continues=False, question=2, answer=8, samples=1, **facts):
        """Returns how many of the turn's answers are stored. The last sample is the best."""
        kept = self.answer if continues else []
        self.hashes = [*self.hashes, *kept, *prompt(object(), question)]
        self.tokens += 1
        keeps = [self.model.keeps_answer(self.hashes, tokens=self.tokens) for _ in range(samples)]
        for is_kept in keeps:
            self.answer = prompt(object(), answer)
            self.model.observe(
                self.hashes, self.answer, is_kept=is_kept, tokens=self.tokens, **facts
            )
        return sum(keeps)


def talks(model, count, turns, start=(), **how):
    """Lets new conversations take turns. Returns how many answers each round has stored."""
    all_talks = [Talk(model, object(), start) for _ in range(count)]
    return [sum(talk.turn(**how) for talk in all_talks) for _ in range(turns)]


def questions(model, start=(), question=4, **facts):
    """Asks about each of 12 documents. Returns how many answers are stored."""
    asked = (Talk(model, number, start, 20) for number in range(12))
    return sum(one.turn(question=question, **facts) for one in asked)


@pytest.mark.parametrize("pool", [ROOMY, TIGHT, UNKNOWN])
@pytest.mark.parametrize("system", [[], prompt("system", 100)])
@pytest.mark.parametrize("answer", [1, 8])
def test_only_answers_that_come_back_are_stored(pool, system, answer):
    assert talks(ReuseModel(100, pool), 200, 4, system, continues=True, answer=answer) == [200] * 4
    assert talks(ReuseModel(100, pool), 40, 4, system, answer=answer)[2:] == [0, 0]


@pytest.mark.parametrize("start", [[], prompt("instruction", 4), prompt("system", 30)])
@pytest.mark.parametrize("question", [0, 1, 4])
@pytest.mark.parametrize("chats", [0, 2, 30])
def test_a_full_pool_keeps_the_answers_of_chats_but_none_about_documents(start, question, chats):
    model = ReuseModel(100, TIGHT)
    for _ in range(8):
        about_documents = questions(model, start, question)
        of_chats = talks(model, chats, 2, start, continues=True)
    assert (about_documents, of_chats) == (0, [chats, chats])


@pytest.mark.parametrize("samples", [3, 4, 16])
def test_a_full_pool_gets_no_samples_of_which_one_comes_back(samples):
    assert talks(ReuseModel(100, TIGHT), 20, 4, continues=True, samples=samples)[2:] == [0, 0]


def test_a_full_pool_gets_few_answers_of_users_who_often_regenerate():
    model = ReuseModel(100, TIGHT)
    users = [Talk(model, number) for number in range(20)]
    for _ in range(3):
        stored = [one.turn(continues=True) for one in users]
        for one in users * 2:
            stored.append(model.keeps_answer(one.hashes, tokens=one.tokens))
            one.answer = prompt(object(), 8)
            model.observe(one.hashes, one.answer, is_kept=stored[-1], tokens=one.tokens)
    assert sum(stored) < len(stored) / 4


def test_the_first_sample_of_a_proved_conversation_goes_with_the_others():
    model = ReuseModel(100, TIGHT)
    talks(model, 20, 3, continues=True, samples=4)
    talk = Talk(model, "chat")
    talk.turn()
    model.take_dropped()
    assert talk.turn(continues=True, samples=4) == 4 == len(model.take_dropped())


@pytest.mark.parametrize("pool", [ROOMY, UNKNOWN])
def test_a_pool_with_room_keeps_answers_that_seldom_come_back(pool):
    model = ReuseModel(100, pool)
    assert [questions(model) for _ in range(10)] == [12] * 10
    assert talks(model, 20, 4, continues=True, samples=8) == [160] * 4
    assert talks(model, 100, 2, continues=True) == [100, 100]
    assert not model.take_dropped()


@pytest.mark.parametrize(("found", "waited", "stored"), [(0, 0, 0), (24, 0, 12), (0, 99, 12)])
def test_a_pool_of_unknown_size_is_full_once_it_has_lost_a_prompt(found, waited, stored):
    model = ReuseModel(100, UNKNOWN)
    for _ in range(3):
        questions(model, found=found, queued=Queued(model.now + 12 - waited, model.now + 12))
    assert questions(model) == stored


def test_a_pool_that_has_room_again_gets_answers_again(monkeypatch):
    monkeypatch.setattr("umbp.answers._LATELY", 50)
    model = ReuseModel(100, UNKNOWN)
    for _ in range(3):
        questions(model, found=0)
    talks(model, 30, 2, continues=True)
    assert questions(model) == 12


@pytest.mark.parametrize(("continues", "dropped"), [(False, 30), (True, 0)])
def test_a_pool_that_fills_up_gives_up_answers_unless_some_have_come_back(continues, dropped):
    model = ReuseModel(500, 1000)
    talks(model, 10, 1 + continues, continues=True)
    assert talks(model, 20, 1) == [20]
    model.observe(prompt("long", 200))
    assert len(model.take_dropped()) == dropped


def test_a_pool_that_fills_up_takes_answers_back_once_others_have_come_back():
    model = ReuseModel(500, 1000)
    chats = [Talk(model, number) for number in range(40)]
    assert all(one.turn() for one in chats)
    assert [one.priority for one in model.take_dropped()] == [None] * 40
    assert all(one.turn(continues=True) for one in chats[-7:])
    taken_back = {one.number: one.priority for one in model.take_dropped()}
    assert taken_back == {number: number for number in range(1, 34)}


def test_an_old_pool_that_has_missed_nothing_keeps_the_answers_of_new_chats():
    model = ReuseModel(100, 1000)
    talks(model, 200, 1)
    model.take_dropped()
    assert talks(model, 20, 2, continues=True) == [20, 20]
    assert not model.take_dropped()


def test_a_full_pool_keeps_first_answers_again_soon_after_documents_give_way_to_chats():
    model = ReuseModel(100, TIGHT)
    for _ in range(10):
        talks(model, 12, 1)
        questions(model)
    assert talks(model, 8, 3, continues=True) == [0, 8, 8]
    assert talks(model, 8, 1) == [8]


@pytest.mark.parametrize(("pool", "dropped"), [(TIGHT, 3), (UNKNOWN, 0)])
def test_a_preemption_has_the_next_answers_stored_while_their_requests_run(pool, dropped):
    model = ReuseModel(100, pool)
    for _ in range(4):
        questions(model, found=0)
    Talk(model, "preempted").turn(was_resumed=True)
    model.take_dropped()
    assert [questions(model) for _ in range(2)] == [3, 0]
    assert len(model.take_dropped()) == dropped


def test_each_conversation_of_a_mix_keeps_its_habit():
    model = ReuseModel(100, 100)
    mix = [(Talk(model, number), number % 3 == 0) for number in range(60)]
    for _ in range(3):
        stored = [talk.turn(continues=is_agent) for talk, is_agent in mix]
    assert stored == [is_agent for _, is_agent in mix]
    # With large blocks, a turn may add no hash.
    for _ in range(3):
        assert [talk.turn(continues=one, question=0, answer=one) for talk, one in mix] == stored


def test_the_model_learns_from_turns_that_are_shorter_than_a_block():
    model = ReuseModel(100, ROOMY)
    chats = [Talk(model, number) for number in range(20)]
    stored = [sum(one.turn(question=turn % 2) for one in chats) for turn in (1, 2, 3, 4, 5)]
    assert stored == [20, 20, 0, 0, 0]


def test_the_model_learns_again_from_answers_that_were_not_stored():
    model = ReuseModel(100, ROOMY)
    talks(model, 100, 3)
    assert talks(model, 20, 2, continues=True) == [20, 20]
    agents = [Talk(model, number) for number in range(20)]
    stored = [sum(one.turn(continues=turn % 2 == 0) for one in agents) for turn in range(6)]
    assert stored[1] == 0
    assert stored[4:] == [20, 20]


def test_a_few_edits_are_no_habit():
    assert talks(ReuseModel(100, ROOMY), 1, 8) == [1] * 8


@pytest.mark.parametrize("pool", [ROOMY, TIGHT])
def test_answers_are_stored_if_they_often_come_back_after_a_drop(pool):
    """An agent's template drops its reasoning whenever the user speaks."""
    model = ReuseModel(100, pool)
    agents = [Talk(model, number) for number in range(20)]
    stored = [sum(one.turn(continues=turn % 3 != 2) for one in agents) for turn in range(9)]
    assert stored[3:] == [20] * 6


def test_the_rollouts_of_one_prompt_do_not_drop_each_other():
    model = ReuseModel(100, 1000)
    for name in range(50):
        rollouts = [Talk(model, name) for _ in range(4)]
        assert all(one.turn(question=0) for one in rollouts)
        for _ in range(2):
            assert all(one.turn(continues=True) for one in rollouts)
    assert not model.take_dropped()


def test_traffic_without_next_turns_stops_storing_answers():
    model = ReuseModel(100, 100)
    assert talks(model, 1000, 1) == [1000]
    talks(model, 100, 1)
    assert talks(model, 100, 1) == [0]


def test_answers_stay_if_most_next_turns_go_to_other_engines():
    model = ReuseModel(100, UNKNOWN)
    for _ in range(100):
        assert talks(model, 30, 1) == [30]
        talks(model, 1, 2, continues=True, found=0)


def test_a_lookup_that_is_repeated_counts_once():
    model = ReuseModel(100, 100)
    talk = Talk(model, "chat")
    talk.turn()
    assert all(model.keeps_answer([*talk.hashes, "question"]) for _ in range(100))
    assert model.take_dropped() == [Dropped(1, talk.answer)]


def test_the_part_of_an_answer_that_came_back_is_not_dropped():
    model = ReuseModel(100, 100)
    model.observe(prompt(1), answer := prompt("answer", 12))
    model.keeps_answer([*prompt(1), *answer[:2], "question"])
    assert model.take_dropped() == [Dropped(1, answer[2:])]


@pytest.mark.parametrize("retries_before", [0, 1])
def test_an_answer_that_came_back_is_not_dropped_as_that_of_a_retry(retries_before):
    model, answer = ReuseModel(100, 1000), prompt("answer", 8)
    for _ in range(1 + retries_before):
        model.observe(prompt(1), answer)
    model.observe([*prompt(1), *answer, "question"])
    model.observe(prompt(1), answer)
    talks(model, 5, 1, samples=4)
    model.observe(prompt("long", 500))
    dropped = [one.hashes for one in model.take_dropped()]
    assert len(dropped) == 20
    assert answer not in dropped


def test_another_question_about_a_document_drops_no_answer():
    model = ReuseModel(100, 100)
    for _ in range(2):
        Talk(model, "document").turn()
    assert not model.take_dropped()


def test_the_model_remembers_no_more_answers_than_the_pool_holds(monkeypatch):
    monkeypatch.setattr(reuse, "_HISTORY", 64)
    model = ReuseModel(100, 20)
    talks(model, 100, 1)
    stored = sum(len(one.stored) for one in model._answers._accounts.values())
    assert (stored, len(model._answers._by_key)) == (2, 64)
    model.reset()
    assert not model._answers._by_key
