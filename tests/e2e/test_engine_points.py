# SPDX-License-Identifier: Apache-2.0
"""Real engines give equal answers after a restore at each kind of a hybrid's checkpoints.

Before each restore, vLLM's prefix cache is emptied and the whole GPU KV cache is overwritten.
"""

import functools

import pytest
from engine import EngineSettings, prompt
from hybrids import admitting, has_no_transfers

from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow


def models(*names):
    return pytest.mark.parametrize("hybrid", names, indirect=True, scope="module")


KEEPS_STATES = pytest.mark.skipif(vllm_is_before(0, 35), reason="vLLM keeps no state of an answer")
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


@models("gemma", "mistral", "qwen_small")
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


@models("gemma", "mistral")
def test_a_turn_resumes_at_the_end_of_a_long_answer(engine, hybrid):
    first = prompt(100, seed=5)
    turn = [*first, *computed(engine, first, max_tokens=330).tokens, *prompt(20, seed=6)]
    answer = restored(engine, turn)
    assert answer.external_tokens == 416
    assert answer.tokens == computed(engine, turn).tokens


@models("gemma", "mistral")
def test_a_turn_resumes_although_its_template_drops_the_last_tokens(engine, hybrid):
    first = prompt(420, seed=7)
    turn = first[:-50] + prompt(60, seed=8)
    computed(engine, first)
    answer = restored(engine, turn)
    assert answer.external_tokens == 352
    assert answer.tokens == computed(engine, turn).tokens


@models("gemma")
def test_a_preempted_request_resumes_in_its_answer(engine, hybrid):
    prompts = [prompt(40, seed) for seed in range(10, 13)]
    before = engine.counters()
    answers = engine.generate(prompts, max_tokens=300)
    counts = {name: count - before[name] for name, count in engine.counters().items()}
    assert counts["preemptions"] > 0
    assert counts["loads_settled"] > 0 == counts["loads_failed"]
    alone = computed(engine, prompts[-1], max_tokens=300)
    assert answers[-1].tokens == alone.tokens


@KEEPS_STATES
@models("lfm", "qwen_small")
def test_a_turn_resumes_at_the_last_state_of_a_long_answer(engine, hybrid):
    block = hybrid.block_tokens
    first, turns = prompt(block - 9, seed=14), []
    for answer in (engine.answer, functools.partial(restored, engine)):
        said = computed(engine, first, max_tokens=block + 30).tokens
        turns.append(answer([*first, *said, *prompt(20, seed=15)]))
    cached, loaded = turns
    assert loaded.external_tokens == cached.local_tokens == 2 * block
    assert loaded.tokens == cached.tokens
    assert len(set(loaded.tokens)) > 5
    assert restored(engine, [*first, *said[:30], *prompt(20, seed=16)]).external_tokens < block


@models("mistral", pytest.param("lfm", marks=KEEPS_STATES))
def test_a_request_that_lacks_room_resumes_where_it_was_preempted(engine, hybrid):
    block = hybrid.block_tokens
    first, end = prompt(block - 9, seed=17), 2 * block if hybrid.states else 10 * block
    length = end - len(first) + 24
    if hybrid.states:  # A hit in vLLM's own cache has the same shapes as the restore.
        expected, _ = engine.run(_preempt_at, first, end, length, keeps_cache=True)
    else:
        expected = computed(engine, first, max_tokens=length)
    assert engine.reset_all()
    answer, restored_tokens = engine.run(_preempt_at, first, end, length, keeps_cache=False)
    assert restored_tokens == end
    assert answer.tokens == expected.tokens
    assert len(set(answer.tokens[-23:])) > 5


def _preempt_at(engine, tokens, end, length, *, keeps_cache):
    """Takes all free blocks, so that vLLM preempts the request when it has KV up to ``end``."""
    pool, taken = engine.scheduler.kv_cache_manager.block_pool, []
    request_id = engine.submit(tokens, max_tokens=length)
    engine.step_until(lambda _: len(tokens) + engine.token_count(request_id) > end - 9)

    def is_preempted(_):
        if engine.state(request_id) == "PREEMPTED":
            return True
        taken.extend(pool.get_new_blocks(pool.get_num_free_blocks()))
        return False

    with admitting(engine, "PAUSED_NEW"):
        engine.step_until(is_preempted)
        engine.step_until(has_no_transfers)
        pool.free_blocks(taken)
        assert keeps_cache or engine.reset_local()
    before = engine.counters()["tokens_restored"]
    (answer,) = engine.finish(request_id)
    engine.settle()
    return answer, engine.counters()["tokens_restored"] - before
