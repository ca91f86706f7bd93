# SPDX-License-Identifier: Apache-2.0
"""In the benchmark of ``vllm serve``, all engines get the same conversations."""

import pytest

from benchmarks.serve import load as chat_load

pytestmark = pytest.mark.xslow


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
