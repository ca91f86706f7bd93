# SPDX-License-Identifier: Apache-2.0
"""Hybrid models are restored where vLLM's own prefix cache would resume them, with equal output.

Recurrent state (gated delta nets), short convolutions and sliding windows beside full attention.
Before a prompt is restored, vLLM's prefix cache is emptied and the whole KV cache is overwritten.
"""

from typing import Any

import attrs
import managers
import pytest
from attention_blocks import keep_attention
from engine import Engine, EngineSettings, prompt
from engine_process import EngineProcess
from hybrids import HYBRIDS, MORE_HYBRIDS, WITH_FULL_ATTENTION, Hybrid, cached_answer

from lab.releases import vllm_is_before
from umbp.connector.vllm_compat import tokens_per_block

pytestmark = pytest.mark.slow


@pytest.fixture
def settings(backend: str, hybrid: Hybrid) -> EngineSettings:
    return EngineSettings(model=hybrid.name, backend=backend, arguments=hybrid.arguments)


def longest_block(engine):
    groups = engine.scheduler.kv_cache_config.kv_cache_groups
    return max(
        tokens_per_block(group, engine.scheduler.vllm_config.parallel_config) for group in groups
    )


@pytest.mark.parametrize(
    "hybrid",
    [*HYBRIDS, *(pytest.param(name, marks=pytest.mark.xslow) for name in MORE_HYBRIDS)],
    indirect=True,
    scope="module",
)
def test_restored_where_a_local_hit_ends_with_equal_output(
    engine: EngineProcess, hybrid: Hybrid
) -> None:
    assert engine.run(longest_block) == hybrid.block_tokens, "the lengths miss the blocks' ends"
    for length in hybrid.lengths:
        tokens = prompt(length, seed=length)
        cold = engine.answer(tokens)
        cached = cached_answer(engine, tokens)
        assert engine.reset_local()
        restored = engine.answer(tokens)
        assert cold.local_tokens == 0
        assert restored.local_tokens == 0
        assert restored.external_tokens == cached.local_tokens, length
        assert restored.tokens == cached.tokens, length
        assert length < 2 * hybrid.block_tokens or restored.external_tokens > 0
        assert len(set(restored.tokens)) > 10


@pytest.mark.parametrize(
    "hybrid",
    ["gemma", *(pytest.param(name, marks=pytest.mark.xslow) for name in ("mistral", "llama4"))],
    indirect=True,
    scope="module",
)
def test_the_second_question_on_a_document_is_restored_with_equal_output(engine, engines, settings):
    document = prompt(1770, seed=80)
    first, second = (document + prompt(150, seed=seed) for seed in (81, 82))
    # The reference keeps all windows, so that its KV comes from the same steps and rounds alike.
    arguments = {**settings.arguments, "prefix_cache_retention_interval": None}
    plain = engines.start(attrs.evolve(settings, backend=None, arguments=arguments))
    plain.answer(first)
    cached = plain.answer(second)
    engine.answer(first)
    assert engine.reset_local()
    restored = engine.answer(second)
    assert (restored.local_tokens, restored.external_tokens) == (0, cached.local_tokens)
    assert restored.tokens == cached.tokens
    assert len(set(restored.tokens)) > 10


def test_two_continuations_that_arrive_together(engine, engines, settings, hybrid):
    """The second one's hit ends inside the block into which vLLM copies the first one's."""
    if hybrid.name != "lfm":
        pytest.skip("the other models' tokens do not show the fault")
    shared = prompt(hybrid.block_tokens + 5, seed=70)
    turn, second = shared[:-45], shared + prompt(20, seed=71)
    first = shared + prompt(hybrid.block_tokens, seed=72)  # vLLM keeps no state of its first block.

    def arrive_together(engine):
        engine.answer(turn)
        ids = engine.submit(first), engine.submit(second)
        engine.step()
        engine.abort(ids[0])  # In a batch, the other answer could be rounded differently.
        return engine.finish(ids[1])[0]

    if vllm_is_before(0, 36):
        engine.answer(turn)
        right = engine.answer(second)
        assert engine.reset_all()
    else:
        # vLLM takes the turn's own block instead, so both prompts are rounded in one batch.
        right = arrive_together(engines.start(attrs.evolve(settings, backend=None)))
    together = arrive_together(engine)
    assert together.local_tokens == right.local_tokens > 0
    assert together.tokens == right.tokens


def forget_but_attention(engine, tokens):
    return keep_attention(engine.scheduler, tokens)


@pytest.mark.xslow
@pytest.mark.parametrize("hybrid", WITH_FULL_ATTENTION, indirect=True, scope="module")
def test_a_restore_onto_the_gpus_attention_blocks_has_equal_output(engine, hybrid):
    length = hybrid.lengths[-1]
    tokens = prompt(length, seed=11)
    engine.answer(tokens)
    cached = cached_answer(engine, tokens)
    loaded = []
    for kept in (0, hybrid.block_tokens, length - 100, length):
        on_gpu, before = engine.run(forget_but_attention, kept), engine.counters()["bytes_loaded"]
        restored = engine.answer(tokens)
        assert on_gpu > kept - hybrid.block_tokens - 1
        assert restored.local_tokens + restored.external_tokens == cached.local_tokens
        assert (
            0 < restored.external_tokens <= max(cached.local_tokens - on_gpu, hybrid.block_tokens)
        )
        assert restored.tokens == cached.tokens, kept
        loaded.append(engine.counters()["bytes_loaded"] - before)
    assert loaded[0] > loaded[1] >= loaded[2] >= loaded[3] > 0


@pytest.mark.xslow
def test_prefixes_shared_by_requests_that_run_together(
    engine: EngineProcess, hybrid: Hybrid
) -> None:
    """Concurrent, with decoding across a block's end, on prefixes that end inside blocks."""
    shared = prompt(hybrid.block_tokens * 2 - 50, seed=7)
    prompts = [shared + prompt(40 + 5 * index, seed=70 + index) for index in range(4)]
    alone = []
    for tokens in prompts:
        engine.answer(tokens)
        alone.append(cached_answer(engine, tokens))
    assert engine.reset_local()
    before = engine.counters()
    engine.generate(prompts)
    after = engine.counters()
    assert after["tokens_restored"] > before["tokens_restored"]
    assert after["loads_failed"] == 0
    # Sums round otherwise in a batch; alone, on what the batch has restored and computed.
    for tokens, answer in zip(prompts, alone, strict=True):
        again = engine.answer(tokens)
        assert again.local_tokens > 0
        assert again.tokens == answer.tokens


def test_stored_again_and_restored_again_after_a_reset(
    engine: EngineProcess, hybrid: Hybrid
) -> None:
    tokens = prompt(hybrid.lengths[-1], seed=8)
    engine.answer(tokens)
    cached = cached_answer(engine, tokens)
    assert engine.reset_all()
    assert engine.answer(tokens).external_tokens == 0
    engine.answer(tokens)
    assert engine.reset_local()
    restored = engine.answer(tokens)
    assert restored.external_tokens == cached.local_tokens > 0
    assert restored.tokens == cached.tokens


def spoil_objects(engine: Engine, group: int) -> int:
    """Inverts every byte of the newest object of a group, in the memory backend's pool."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    pool: Any = get_kv_transfer_group().worker_side._pool
    keys = [
        key
        for key in managers.held_keys(pool._manager)
        if int.from_bytes(key[24:26], "big") == group
    ]
    size = pool._layouts[group].object_bytes if keys else 0
    for offset in managers.load(pool._manager, *keys, size=size).offsets[0]:
        pool._buffer[offset : offset + size].bitwise_not_()
    return len(keys)


@pytest.mark.parametrize("group", range(4))
def test_spoiled_objects_of_any_group_change_the_output(
    engine: EngineProcess, hybrid: Hybrid, backend: str, group: int
) -> None:
    """What makes the other comparisons worth something, for state, windows and attention alike."""
    if backend != "memory":
        pytest.skip("objects can be reached in the memory backend's pool only")
    # One token after the boundary: a short convolution's state reaches two tokens.
    tokens = prompt(hybrid.block_tokens + 33, seed=9)
    engine.answer(tokens)
    cached = cached_answer(engine, tokens)
    assert engine.reset_local()
    assert engine.run(spoil_objects, group) > 0
    restored = engine.answer(tokens)
    assert restored.external_tokens == cached.local_tokens == hybrid.block_tokens + 32
    assert restored.tokens != cached.tokens
