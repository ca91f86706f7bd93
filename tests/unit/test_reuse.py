# SPDX-License-Identifier: Apache-2.0
"""The model of reuse: the priorities of prompts, and when a pool is too small."""

import pytest

from umbp import reuse
from umbp.reuse import ReuseModel


def prompt(name, length=10):
    return [(name, at) for at in range(length)]


def cycle(model, prompts, rounds):
    for number in range(prompts * rounds):
        model.observe(prompt(number % prompts))


def test_without_evidence_priorities_are_those_of_lru():
    model = ReuseModel(100, 100)
    assert [model.observe(prompt(name)) for name in range(200)] == list(range(1, 201))


@pytest.mark.parametrize("system", [[], prompt("system", 3)])
def test_a_conversation_outranks_newer_prompts_that_rarely_come_back(system):
    model = ReuseModel(100, 100)
    for number in range(300):
        # The last block of a turn is not part of the next turn.
        talk = model.observe([*system, *prompt(number % 10, 10 + number // 10), number])
        once = model.observe(system + prompt(f"once {number}"))
    assert talk > once + 20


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
    cycle(model, 38, 10)
    assert not model.is_exclusive
    cycle(model, 42, 10)
    assert model.is_exclusive
