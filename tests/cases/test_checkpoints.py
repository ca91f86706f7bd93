# SPDX-License-Identifier: Apache-2.0
"""As on a GPU, one step computes a whole prompt, and also keeps a state from near its end."""

import pytest
from partial_restores import check_partial_restores, serve
from test_gpu_blocks import start, text

from lab.releases import vllm_is_before
from lab.sim.models import ModelKind

pytestmark = [
    pytest.mark.usefixtures("quiet_simulation"),
    pytest.mark.skipif(vllm_is_before(0, 36), reason="the scheduler names no checkpoints"),
]


@pytest.mark.parametrize(
    "options",
    [{}, {"async_scheduling": True}, {"pp_size": 2}, {"ranks": 2}, {"load_overlap": True}],
    ids=str,
)
@pytest.mark.parametrize("length", [65, 69])
def test_a_prompt_is_restored_from_its_checkpoint(options, length):
    engine = start(ModelKind.HYBRID, checkpoint_tokens=1, **options)
    prompt = text(length, 1)
    engine.add(prompt, 3)
    (work,) = engine.schedule().work
    assert work.end == length
    assert [offset for offset, _ in work.checkpoints.values()] == [length - 1] * 2
    engine.drain()
    assert check_partial_restores(engine, prompt, (8, 48)) == length - 1


@pytest.mark.parametrize("length", range(63, 68))
def test_with_batch_invariance_a_restore_ends_where_vllms_own_hit_ends(length):
    """vLLM leaves two tokens, because a single one would run on the kernels of decoding."""
    begins = []
    for loads in (False, True):
        engine = start(ModelKind.HYBRID, checkpoint_tokens=2, aligned_tokens=2, enable_lookup=loads)
        prompt = text(length, 1)
        serve(engine, prompt[:-4])
        serve(engine, prompt)
        if loads:
            engine.forget()
        begins.append(serve(engine, prompt)[0])
    own, restored = begins
    assert 0 < own <= restored <= length - 2
    assert own == restored


@pytest.mark.parametrize("length", range(63, 70))
def test_a_prompt_whose_last_hash_ends_before_a_state_block_does_comes_back(length):
    options = {"checkpoint_tokens": 2, "aligned_tokens": 2, "hash_lookahead_tokens": 3}
    engine, prompt = start(ModelKind.HYBRID, **options), text(length, 1)
    serve(engine, prompt[:40])
    serve(engine, prompt)
    engine.forget()
    restored = serve(engine, prompt)[0]
    # With 65 and 66 tokens, the last hash ends at 62, and a block at 64.
    assert restored == (36 if length in (65, 66) else (length - 3) // 2 * 2)
