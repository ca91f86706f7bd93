# SPDX-License-Identifier: Apache-2.0
"""Real engines give equal answers after a restore at each kind of point of a hybrid's prompt.

Before each restore, vLLM's prefix cache is emptied and all KV memory is overwritten.
"""

import pytest
from engine import EngineSettings, prompt

ONLY_WINDOWS = pytest.mark.parametrize("hybrid", ["gemma"], indirect=True, scope="module")
WINDOW_ROOM = {
    # The rest of a restored prompt has another shape, so bfloat16 would round it differently.
    "dtype": "float32",
    "max_num_batched_tokens": 100,
    "max_model_len": 768,
    "num_gpu_blocks_override": 72,
}


@pytest.fixture
def settings(hybrid):
    arguments = hybrid.arguments | ({} if hybrid.states else WINDOW_ROOM)
    options = {"save_decode_cache": True}
    return EngineSettings(model=hybrid.name, options=options, arguments=arguments)


def restored(engine, tokens, **sampling):
    assert engine.reset_local()
    return engine.answer(tokens, **sampling)


def computed(engine, tokens, **sampling):
    assert engine.reset_all()
    answer = engine.answer(tokens, **sampling)
    assert answer.local_tokens == answer.external_tokens == 0
    return answer


@pytest.mark.parametrize("hybrid", ["gemma", "qwen_small"], indirect=True, scope="module")
def test_a_question_resumes_where_two_earlier_ones_have_parted(engine, hybrid):
    document, length = prompt(max(384, hybrid.block_tokens), seed=1), hybrid.block_tokens + 70
    first, second, third = (document + prompt(length, seed) for seed in (2, 3, 4))
    # A hit in vLLM's own cache has the same shapes as the restore.
    for tokens in (first, second):
        engine.answer(tokens)
    cached = engine.answer(third)
    computed(engine, first)
    assert restored(engine, second).external_tokens == 0
    answer = restored(engine, third)
    assert answer.external_tokens == cached.local_tokens == len(document)
    assert answer.tokens == cached.tokens
    assert len(set(answer.tokens)) > 5


@ONLY_WINDOWS
def test_a_turn_resumes_at_the_end_of_a_long_answer(engine, hybrid):
    first = prompt(100, seed=5)
    turn = [*first, *computed(engine, first, max_tokens=330).tokens, *prompt(20, seed=6)]
    answer = restored(engine, turn)
    assert answer.external_tokens == 416
    assert answer.tokens == computed(engine, turn).tokens


@ONLY_WINDOWS
def test_a_turn_resumes_although_its_template_drops_the_last_tokens(engine, hybrid):
    first = prompt(420, seed=7)
    turn = first[:-50] + prompt(60, seed=8)
    computed(engine, first)
    answer = restored(engine, turn)
    assert answer.external_tokens == 352
    assert answer.tokens == computed(engine, turn).tokens


@ONLY_WINDOWS
def test_a_preempted_request_resumes_in_its_answer(engine, hybrid):
    prompts = [prompt(40, seed) for seed in range(10, 13)]
    before = engine.counters()
    answers = engine.generate(prompts, max_tokens=300)
    counts = {name: count - before[name] for name, count in engine.counters().items()}
    assert counts["preemptions"] > 0
    assert counts["loads_settled"] > 0 == counts["loads_failed"]
    alone = computed(engine, prompts[-1], max_tokens=300)
    assert answers[-1].tokens == alone.tokens
