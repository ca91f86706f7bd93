# SPDX-License-Identifier: Apache-2.0
"""A hybrid's decode engine pulls no more over NIXL with umbp than alone, and restores rightly."""

import contextlib
import time

import pytest
from engine import EngineSettings, prompt
from hybrids import QWEN
from ports import free_port

from lab.releases import vllm_is_before

pytestmark = [
    pytest.mark.xslow,
    pytest.mark.skipif(vllm_is_before(0, 35), reason="the newest vLLM is enough"),
]


def nixl(role):
    return {"kv_connector": "NixlConnector", "kv_role": role, "kv_buffer_device": "cpu"}


def start(engines, transfer):
    plain = {"kv_connector_module_path": None, "kv_connector_extra_config": {}}
    variables = {
        "VLLM_SSM_CONV_STATE_LAYOUT": "DS",
        "VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port()),
    }
    settings = EngineSettings(
        model=QWEN.name, arguments=QWEN.arguments, transfer=plain | transfer, environment=variables
    )
    return contextlib.closing(engines.start(settings))


def hand_over(engine, tokens):
    """Prefills a prompt, and returns what the decode engine needs to pull it."""
    extra = {"kv_transfer_params": {"do_remote_decode": True}}
    name = engine.submit(tokens, max_tokens=1, extra_args=extra)
    while not (name in engine._outputs and engine._outputs[name].finished):
        engine.step()
    return engine._outputs[name].kv_transfer_params


def rest(engine, seconds):
    end_s = time.monotonic() + seconds
    while engine.scheduler.has_requests() and time.monotonic() < end_s:
        engine.step()


def chat(prefill, decode):
    """Returns the answers of four turns, the tokens that were pulled, and the next prompt."""
    tokens, answers, pulled = prompt(900, seed=1), [], 0
    for turn in range(4):
        extra = {"kv_transfer_params": prefill.run(hand_over, tokens)}
        answers.append(decode.answer(tokens, extra_args=extra))
        pulled += answers[-1].external_tokens
        tokens = [*tokens, *answers[-1].tokens, *prompt(200, seed=2 + turn)]
        prefill.run(rest, 1)
    return [one.tokens for one in answers], pulled, tokens


def test_it_keeps_the_attention_blocks_that_its_gpu_has(engines):
    connectors = [nixl("kv_consumer"), EngineSettings().transfer_config()]
    both = {
        "kv_connector": "MultiConnector",
        "kv_connector_extra_config": {"connectors": connectors},
    }
    with start(engines, nixl("kv_producer")) as prefill:
        with start(engines, nixl("kv_consumer")) as decode:
            right, least, follow_up = chat(prefill, decode)
            later = decode.answer(follow_up).tokens
        assert least < len(follow_up) * 2
        assert all(len(set(one)) > 3 for one in right), "output does not vary, so it proves nothing"
        with start(engines, both) as decode:
            assert chat(prefill, decode) == (right, least, follow_up)
            for _ in range(2):
                assert decode.reset_local()
                again = decode.answer(follow_up)
                assert again.tokens == later
            assert again.external_tokens
