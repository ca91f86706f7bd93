# SPDX-License-Identifier: Apache-2.0
"""How often the verdict errs on servers whose answers vary, and what a distance counts."""

import random
from collections import Counter

import pytest

from umbp.check.client import ModelAnswer
from umbp.check.compare import Trial, distance
from umbp.check.prompts import CheckPrompt
from umbp.check.server import Counts
from umbp.check.text import Case
from umbp.check.verdict import PromptGroup, Result, judge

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


def verdicts(servers, noise, fault=lambda number: 0):
    """Counts the verdicts on many servers. Each gets a second restore if that may change it."""
    found, chance = Counter(), random.Random(0)

    def off(number, more=0):
        signs = {name: chance.choice((-1, 1)) for name in "abcde"}
        size = noise(chance) + more
        return answer({name: -5 - 9 * (number % 2) + size * signs[name] for name in signs})

    for _ in range(servers):
        prompt = CheckPrompt(Case(1, 100, 0.5), [], 0)
        trials = [Trial(prompt, [off(n)], (off(n), off(n))) for n in range(64)]
        group = PromptGroup(trials, 6400, [Counts(restored=6400)])
        for _ in range(2):
            for number, trial in enumerate(trials):
                trial.restored.append(off(number, fault(number)))
            if not (verdict := judge(group, [])).may_change:
                break
        found[verdict.result] += 1
    return found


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
