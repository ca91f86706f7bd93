# SPDX-License-Identifier: Apache-2.0
"""Later requests get right tokens from the KV that a prompt with streaming input has left."""

import pytest
from engine import ANSWER_TOKENS, EngineSettings, full_blocks, prompt
from engine_process import schedule_asynchronously
from hybrids import LFM

from lab.releases import vllm_is_before


def stream(engine, name, pieces, **sampling):
    """Sends pieces as ``AsyncLLM`` does, and returns vLLM's prompt, and its last answer."""
    from vllm import SamplingParams

    client, process = engine._client, engine._engine.input_processor.process_inputs
    for piece in pieces:
        parameters = SamplingParams(temperature=0, ignore_eos=True, detokenize=False, **sampling)
        tokens = {"type": "token", "prompt_token_ids": list(piece)}
        request = process(name, tokens, parameters, supported_tasks=("generate",), resumable=True)
        request.external_req_id = name
        client.add_request(request)
        while engine.scheduler.requests[name].status.name != "WAITING_FOR_STREAMING_REQ":
            client.get_output()
    session = engine.scheduler.requests[name]
    made = list(session.prompt_token_ids), list(session.output_token_ids)
    client.abort_requests([name])
    engine.settle()
    return made


def restored_tokens(engine, tokens):
    """Checks the answer after a restore against one without any hit."""
    assert engine.reset_local()
    restored, right = engine.answer(tokens), engine.answer(tokens, salt="right")
    assert restored.tokens == right.tokens
    return restored.external_tokens


@pytest.mark.xslow
def test_a_request_goes_on_from_an_answer_whose_last_token_the_next_piece_has_replaced(engine):
    for number in range(4):
        first = prompt(128 - ANSWER_TOKENS, seed=number)
        answer = engine.answer(first, salt="alone").tokens
        pieces = first, prompt(70, seed=10 + number)
        streamed, _ = engine.run(stream, f"stream {number}", pieces, max_tokens=ANSWER_TOKENS)
        assert restored_tokens(engine, [*first, *answer, 5, 6, 7]) == 96
        assert restored_tokens(engine, streamed) == full_blocks(len(streamed))


def state_block_tokens(engine):
    return engine.scheduler.vllm_config.cache_config.mamba_block_size


@pytest.mark.slow
@pytest.mark.skipif(vllm_is_before(*LFM.release), reason="this vLLM cannot run the model")
def test_neither_the_next_piece_nor_another_request_resumes_from_a_dropped_token(engines):
    """The state is short, so it shows the token that vLLM has dropped only to a short piece."""
    arguments = LFM.arguments | {"prefix_match_unit": None}
    engine = engines.process()
    engine.run(schedule_asynchronously)
    engine.start(EngineSettings(model=LFM.name, arguments=arguments), engines.models)
    end = engine.run(state_block_tokens)
    for number, length in enumerate((end - 1, end - 1, end + 9, end + 9)):
        pieces = prompt(length, seed=number), prompt(2, seed=10 + number)
        stop = list(engine.answer(pieces[0], salt="alone").tokens[:1])
        sampling = {"max_tokens": ANSWER_TOKENS, "stop_token_ids": stop}
        streamed, answer = engine.run(stream, f"stop {number}", pieces, **sampling)
        assert answer == list(engine.answer(streamed, salt="whole").tokens[: len(answer)])
        assert restored_tokens(engine, streamed) == end

    # vLLM plans no step beyond ``max_tokens``, so this state is right.
    pieces = prompt(end - 1, seed=20), prompt(2, seed=21)
    streamed, _ = engine.run(stream, "length", pieces, max_tokens=1)
    assert engine.reset_local()
    assert engine.answer(streamed).external_tokens == end
