# SPDX-License-Identifier: Apache-2.0
"""With a real EAGLE drafter, a model with windows gives equal answers after a restored answer."""

import pytest
from engine import BLOCK_TOKENS, EngineSettings, prompt
from random_model import make_model
from test_engine_points import WINDOW_ROOM, computed, restored
from tiny_models import LLAMA

from lab.releases import vllm_is_before

pytestmark = pytest.mark.xslow


def write_drafter(_, folder):
    """Writes one layer of Llama under the names that EAGLE has for it."""
    import torch
    from safetensors.torch import load_file, save_file

    (file,) = make_model(folder, LLAMA | {"num_hidden_layers": 1}).glob("*.safetensors")
    weights = {
        name.removeprefix("model."): tensor.clone()
        for name, tensor in load_file(file).items()
        if "layers" in name and "input_layernorm" not in name
    }
    width = LLAMA["hidden_size"]
    save_file(weights | {"fc.weight": torch.randn(width, 2 * width) / width}, file)


def with_drafter(engines, folder, **fields):
    """Returns vLLM's arguments."""
    process = engines.process()
    process.run(write_drafter, folder)
    process.close()
    drafter = {"method": "eagle", "model": str(folder), "num_speculative_tokens": 2}
    return {"speculative_config": drafter | fields, "num_gpu_blocks_override": 200}


@pytest.fixture
def settings(engines, tmp_path):
    arguments = WINDOW_ROOM | with_drafter(engines, tmp_path)
    return EngineSettings(model="gemma", options={"save_decode_cache": True}, arguments=arguments)


@pytest.mark.skipif(not vllm_is_before(0, 34), reason="later releases run no drafter on a CPU")
def test_a_turn_resumes_at_the_end_of_an_answer_that_is_longer_than_the_window(engine):
    first = prompt(100, seed=5)
    turn = [*first, *computed(engine, first, max_tokens=330).tokens, *prompt(20, seed=6)]
    answer = restored(engine, turn)
    assert answer.external_tokens == 416 - BLOCK_TOKENS * vllm_is_before(0, 35)
    assert answer.tokens == computed(engine, turn).tokens
    assert len(set(answer.tokens)) > 5
