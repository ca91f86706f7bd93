# SPDX-License-Identifier: Apache-2.0
"""Loads that overlap with their step, slowed down so that a missing wait gives wrong tokens."""

import attrs
import pytest
import torch
from engine import prompt
from gpu_engines import on_a_gpu
from overlapping import (
    HEAD_START,
    IN_STEP,
    hit_and_restored,
    prepare,
    skip_waits,
    staged_layers,
)

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU"),
]

GRAPHS = {"mode": 0, "cudagraph_mode": "FULL_AND_PIECEWISE", "cudagraph_capture_sizes": [1, 4, 16]}
PROMPTS = {"full graph": 641, "piecewise graph": 650, "no graph": 670}
"""640 tokens are restored, and the number of new ones decides how vLLM runs the step."""


@pytest.fixture
def engine(engines, model):
    settings = on_a_gpu("memory", model, is_measured=model == "gemma_wide")
    if model != "lfm":
        settings = attrs.evolve(
            settings,
            arguments=settings.arguments | {"compilation_config": GRAPHS},
            environment=settings.environment | {"VLLM_USE_BREAKABLE_CUDAGRAPH": "1"},
        )
    yield engines.shared(settings)
    assert engines.release(settings) == []


@pytest.mark.parametrize("step", PROMPTS)
@pytest.mark.parametrize("kind", [IN_STEP, HEAD_START])
@pytest.mark.parametrize("model", ["llama_wide", "gemma_wide"])
def test_the_answer_is_right_with_the_waits_and_wrong_without(engine, kind, step):
    prepare(engine, kind)
    hit, restored = hit_and_restored(engine, kind, prompt(PROMPTS[step], seed=2))
    assert restored == hit
    if step == "piecewise graph":
        assert engine.workers(staged_layers) == [(4, ["NONE", "PIECEWISE"])]
    engine.workers(skip_waits, True)
    hit, restored = hit_and_restored(engine, kind, prompt(PROMPTS[step], seed=3))
    assert restored != hit


@pytest.mark.parametrize("kind", [IN_STEP, HEAD_START])
@pytest.mark.parametrize("model", ["llama_wide"])
def test_requests_that_share_the_load_wait_for_it_too(engine, kind):
    prepare(engine, kind)
    hit, restored = hit_and_restored(engine, kind, prompt(650, seed=4), copies=4)
    assert restored == hit


@pytest.mark.parametrize("kind", [IN_STEP, HEAD_START])
@pytest.mark.parametrize("model", ["llama_wide"])
def test_kv_that_is_stored_by_the_loading_step_is_right(engine, kind):
    prepare(engine, kind)
    tokens = prompt(900, seed=5)
    engine.answer(tokens[:641], max_tokens=1)
    engine.answer(tokens, max_tokens=1)
    hit = engine.answer(tokens)
    assert engine.reset_all()
    engine.answer(tokens[:641], max_tokens=1)
    assert engine.reset_local()
    assert engine.answer(tokens, max_tokens=1).external_tokens == 640
    assert engine.reset_local()
    restored = engine.answer(tokens)
    assert (restored.external_tokens, restored.tokens) == (896, hit.tokens)


@pytest.mark.parametrize("token_count", [257, 305, 1500])
@pytest.mark.parametrize("model", ["lfm"])
def test_state_arrives_first_and_attention_overlaps(engine, token_count):
    prepare(engine, HEAD_START)
    hit, restored = hit_and_restored(engine, HEAD_START, prompt(token_count, seed=6))
    assert restored == hit
    engine.workers(skip_waits, True)
    hit, restored = hit_and_restored(engine, HEAD_START, prompt(token_count, seed=7))
    assert restored != hit
