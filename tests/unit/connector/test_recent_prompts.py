# SPDX-License-Identifier: Apache-2.0
"""Long prompts are compared by samples, and only the last prompts are kept."""

import hashlib
import itertools
import random

import pytest

from umbp.connector.reporting import recent_prompts
from umbp.connector.reporting.recent_prompts import RecentPrompts

UNIT = 16


def text(count, seed):
    return random.Random(seed).choices(range(150_000), k=count)


def note(recent, name, tokens, hit_tokens=0):
    blocks = (repr(tokens[at : at + UNIT]).encode() for at in range(0, len(tokens), UNIT))
    hashes = itertools.accumulate(blocks, lambda a, b: hashlib.sha256(a + b).digest(), initial=b"")
    return recent.note(name, tokens, list(hashes)[1:], hit_tokens).parting


@pytest.mark.parametrize(("old", "new"), [(300, 0), (40_000, 500), (30_000, 30_000)])
def test_the_repeated_tokens_are_estimated(old, new):
    recent, tools, history = RecentPrompts(UNIT), text(1000, "tools"), text(old, "history")
    assert note(recent, "a", [*tools, 1, *history]) is None
    prompt = [*tools, 2, 3, *history, *text(new, "new")]
    parting = note(recent, "b", prompt, 992)
    assert (parting.at_tokens, parting.repeated_tokens) == (992, pytest.approx(old, rel=0.3))
    assert note(recent, "b", prompt, 992) == parting


def test_old_prompts_are_forgotten_whole(monkeypatch):
    monkeypatch.setattr(recent_prompts, "_PROMPTS_KEPT", 3)
    recent = RecentPrompts(UNIT)
    for seed in range(20):
        note(recent, str(seed), text(200, seed))
    assert len(set(recent._owners.values())) == 3
    assert note(recent, "kept", [1, *text(200, 19)]).at_tokens == 0
    assert note(recent, "gone", [1, *text(200, 0)]) is None
