# SPDX-License-Identifier: Apache-2.0
"""The benchmark of conversations: all engines get the same load, and policies are replayed."""

import random
from functools import partial
from typing import Any

import pytest

from benchmarks.conversations import policies
from benchmarks.serve import load as chat_load
from umbp import sizing


def test_a_seed_gives_every_engine_the_same_conversations() -> None:
    load = chat_load.Load(conversations=3, turns=2)
    found = chat_load.conversations(load, 1, 1024)
    assert found == chat_load.conversations(load, 1, 1024)
    assert found != chat_load.conversations(load, 2, 1024)


def test_conversations_share_only_the_system_prompt_and_fit_the_limit() -> None:
    load = chat_load.Load(conversations=20)
    found = chat_load.conversations(load, 1, 1024)
    first, second = found[0][0].question, found[1][0].question
    assert first[: load.system_tokens] == second[: load.system_tokens]
    assert first[load.system_tokens :][:16] != second[load.system_tokens :][:16]
    lengths = [sum(len(turn.question) + turn.answer_tokens for turn in one) for one in found]
    assert max(lengths) <= load.max_tokens
    own = sum(lengths) - load.conversations * load.system_tokens
    assert load.system_tokens + own == pytest.approx(load.tokens, rel=0.2)


def log_of(prompts: str, blocks: int = 1) -> sizing.Log:
    """Each letter is a prompt. It has full blocks of two tokens, and one more token."""
    tokens = 2 * blocks + 1
    keys = [[f"{name}{index}".encode() for index in range(blocks)] for name in prompts]
    return sizing.Log(2, [sizing.LoggedRequest(tokens, tokens, own) for own in keys])


def test_lru_restores_as_much_as_a_real_pool_that_has_not_learnt_yet() -> None:
    log = log_of("".join(random.Random(1).choices("abcdefgh", k=60)), blocks=3)
    hits = sizing.gpu_hits(log, 0)
    real = sizing.restored_tokens(log, hits, pool_bytes=15 * 4096, block_bytes=4096)
    assert policies.restored_tokens(log, hits, 15, policies.Policy()) == real > 0


@pytest.mark.parametrize(
    ("changes", "prompts", "default_hits", "own_hits"),
    [
        ({"min_prompt_tokens": 4}, "aa", 1, 0),
        ({"only_repeated": True}, "aabcadea", 1, 2),
        ({"evicts_oldest": True}, "abaca", 2, 1),
    ],
)
def test_policies_differ_in_a_pool_of_two_blocks(
    changes: dict[str, Any], prompts: str, default_hits: int, own_hits: int
) -> None:
    restored = partial(policies.restored_tokens, log_of(prompts), [0] * len(prompts), 2)
    assert restored(policies.Policy()) == 2 * default_hits
    assert restored(policies.Policy(**changes)) == 2 * own_hits
