# SPDX-License-Identifier: Apache-2.0
"""How often the verdict errs on servers whose answers vary, and what a distance counts."""

import random
from collections import Counter

import pytest

from umbp.check.client import ModelAnswer
from umbp.check.compare import Trial, distance, limits_of
from umbp.check.prompts import CheckPrompt
from umbp.check.server import Counts
from umbp.check.text import Case
from umbp.check.verdict import LOOKS, PromptGroup, Result, judge

pytestmark = pytest.mark.slow

NOISES = {
    "dense": lambda chance: chance.lognormvariate(-3.5, 0.3),
    "experts, with rare jumps": lambda chance: chance.lognormvariate(-3.5, 0.8),
    "mostly none": lambda chance: (chance.random() < 0.03) * chance.uniform(0.02, 0.14),
}


def answer(*places):
    tokens = [max(place, key=place.get) for place in places]
    return ModelAnswer(0, tokens=tokens, logprobs=list(places))


def test_a_close_choice_counts_little_and_what_follows_it_nothing():
    hit = answer({"a": -0.70, "b": -0.71}, {"c": -1})
    assert distance(hit, answer({"a": -0.71, "b": -0.70}, {"c": -9})) == pytest.approx(0.01)


def test_a_token_that_one_answer_does_not_list_counts_as_its_least_likely():
    assert distance(answer({"a": -1, "b": -5}), answer({"c": -1, "b": -5})) == pytest.approx(8 / 3)


def verdicts(servers, noise, fault=lambda number: 0, conversations=64, computes_again=False):
    """Counts the verdicts on many servers. Each is restored again while answers stand out."""
    found, chance = Counter(), random.Random(0)

    def off(number, more=0):
        signs = {name: chance.choice((-1, 1)) for name in "abcde"}
        size = noise(chance) + more
        return answer({name: -5 - 9 * (number % 2) + size * signs[name] for name in signs})

    for _ in range(servers):
        prompt = CheckPrompt(Case(1, 100, 0.5), [], 0)
        trials = [Trial(prompt, [off(n)], (off(n), off(n))) for n in range(conversations)]
        group = PromptGroup(trials, 6400)
        for _ in range(LOOKS):
            group.restores.append(Counts(restored=6400))
            for number, trial in enumerate(trials):
                trial.restored.append(off(number, fault(number)))
            if (verdict := judge(group, [])).suspects and computes_again:
                for number, trial in enumerate(trials):
                    trial.computed.append(off(number))
                verdict = judge(group, [])
            if verdict.result is Result.WRONG or not verdict.suspects:
                break
        found[verdict.result] += 1
    return found


@pytest.mark.xslow
@pytest.mark.parametrize("kind", NOISES)
def test_noise_is_never_wrong_and_seldom_undecided(kind):
    found = verdicts(100, NOISES[kind])
    assert found[Result.WRONG] == 0
    assert found[Result.RIGHT] >= 97


@pytest.mark.parametrize("kind", NOISES)
@pytest.mark.parametrize(
    "fault",
    [lambda number: 0.4, lambda number: 8 * (number == 7)],
    ids=["all slightly", "one much"],
)
def test_a_fault_is_wrong_despite_noise(kind, fault):
    assert verdicts(10, NOISES[kind], fault) == {Result.WRONG: 10}


def test_rare_jumps_do_not_hide_a_small_fault_of_every_answer():
    assert verdicts(20, NOISES["experts, with rare jumps"], lambda _: 0.09)[Result.RIGHT] == 0


@pytest.mark.parametrize(("rate", "size"), [(0.03, 0.6), (0.01, 2), (0.06, 0.3)])
def test_jumps_do_not_convict_with_few_conversations(rate, size):
    def noise(chance):
        return size if chance.random() < rate else 0.01

    found = verdicts(200, noise, conversations=8, computes_again=True)
    assert found[Result.WRONG] <= 1
    assert found[Result.RIGHT] >= 160


def test_more_computed_answers_do_not_widen_the_limits_for_many_answers():
    trials = group_of([0] * 64).trials
    for first in range(4):
        for number, trial in enumerate(trials):
            off = 0.05 if number % 4 != first or number > 16 else 0.1
            trial.computed.append(answer({"a": -9 * (number % 2) - off}))
    assert (limits_of(trials).many, limits_of(trials).single) == pytest.approx((0.075, 0.3))


def group_of(*restores, unrelated=9):
    """Returns a group without noise. Each restore has how far its answers are off."""
    trials = []
    for number, offs in enumerate(zip(*restores, strict=True)):
        hit, *restored = (answer({"a": -unrelated * (number % 2) - off}) for off in (0, *offs))
        trials.append(Trial(CheckPrompt(Case(1, 100, 0.5), [], 0), [hit], (hit, hit), restored))
    return PromptGroup(trials, 800, [Counts(restored=800)] * len(restores))


CLEAN, TWO_FAR = [0] * 8, [1, 1] + [0] * 6


@pytest.mark.parametrize(
    ("restores", "of_conversations", "of_chats"),
    [
        ([TWO_FAR] * 2, Result.UNDECIDED, Result.UNDECIDED),
        ([TWO_FAR, CLEAN, CLEAN, CLEAN], Result.UNDECIDED, Result.UNDECIDED),
        ([TWO_FAR, CLEAN, TWO_FAR, TWO_FAR], Result.WRONG, Result.UNDECIDED),
        ([TWO_FAR, TWO_FAR[::-1]], Result.UNDECIDED, Result.UNDECIDED),
        ([TWO_FAR, [0] * 5 + [1] * 3], Result.WRONG, Result.WRONG),
        ([[0.1, 0.1] + [0] * 6] * 4, Result.UNDECIDED, Result.UNDECIDED),
        ([[0.1] * 4 + [0] * 4], Result.WRONG, Result.WRONG),
    ],
)
def test_a_difference_must_return_or_be_in_many_prompts(restores, of_conversations, of_chats):
    assert judge(group_of(*restores), []).result is of_conversations
    assert judge(group_of(CLEAN), [], group_of(*restores)).result is of_chats


@pytest.mark.parametrize(("unrelated", "result"), [(0.35, Result.UNDECIDED), (1.2, Result.RIGHT)])
def test_an_answer_within_the_limit_stands_out_if_wrong_kv_changes_little_more(unrelated, result):
    assert judge(group_of([0.14] + [0] * 7, unrelated=unrelated), []).result is result
