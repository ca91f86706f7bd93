# SPDX-License-Identifier: Apache-2.0
"""A step computes wrong KV and fails. No later request gets that KV, from either cache."""

import pytest
from engine import full_blocks, prompt

pytestmark = pytest.mark.slow

TOKENS = prompt(600, seed=7)


def test_a_prompt_gets_the_same_answer_after_one_of_its_steps_has_failed(engine):
    right = engine.answer(TOKENS).tokens
    assert engine.reset_all()
    engine.submit(TOKENS)
    engine.step(3)
    engine.fail_step()
    engine.settle()
    assert engine.unrest() == []
    after = engine.answer(TOKENS)
    assert after.tokens == right
    assert 0 < after.external_tokens < full_blocks(len(TOKENS)), "only the earlier steps are stored"
    assert engine.counters()["leases_stalled"] == 0
