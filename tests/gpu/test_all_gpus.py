# SPDX-License-Identifier: Apache-2.0
"""An engine with a rank on each GPU fills its pool, and restores prompts from all parts of it.

``UMBP_TEST_POOL`` has options of umbp as a JSON object, through which ``make gpu`` gives the pool
a real size. Without a GPU, two ranks run on the CPU.
"""

import contextlib
import json
import os
import sys
import time

import attrs
import engine_process
import pytest
import torch
from engine import BLOCK_TOKENS, EngineSettings, full_blocks, prompt
from engine_process import Engines
from engine_worker import gpus_in_use
from gpu_engines import on_a_gpu
from pool_server import pool_server
from random_model import make_model
from tiny_models import LLAMA

HAS_GPU = torch.cuda.is_available()
RANKS = torch.cuda.device_count() if HAS_GPU else 2
TOKEN_COUNT = 2000 if HAS_GPU else 130
SAMPLES = 32 if HAS_GPU else 3
PATIENCE_S = 1800.0
"""AMD's driver needs minutes to register a large pool, and may pause a GPU for as long."""

# On a GPU, a token has as much KV on each rank as in a model of 8B, but needs little computing.
HEADS, HEAD_DIM, LAYERS, NUMBER_BYTES = (8, 128, 32, 2) if HAS_GPU else (1, 32, 4, 4)
MODEL = LLAMA | {
    "hidden_size": 64 * RANKS,
    "intermediate_size": 128 * RANKS,
    "vocab_size": 512 * RANKS,
    "num_attention_heads": HEADS * RANKS,
    "num_key_value_heads": HEADS * RANKS,
    "head_dim": HEAD_DIM,
    "num_hidden_layers": LAYERS,
}
TOKEN_BYTES = 2 * HEADS * HEAD_DIM * LAYERS * NUMBER_BYTES * RANKS
PROMPT_BYTES = (TOKEN_COUNT + BLOCK_TOKENS) * TOKEN_BYTES
POOL = {"total_capacity_bytes": 8 * PROMPT_BYTES} | json.loads(os.getenv("UMBP_TEST_POOL", "{}"))

pytestmark = (
    [pytest.mark.gpu] if HAS_GPU else [pytest.mark.e2e, pytest.mark.shared, pytest.mark.xslow]
)


def settings_of(backend, options, model):
    if HAS_GPU:
        settings = on_a_gpu(backend, ranks=min(RANKS, 2))
        arguments = {"kv_cache_memory_bytes": 2 << 30, "num_gpu_blocks_override": 256}
    else:
        cores = sorted(os.sched_getaffinity(0))
        bound = {"VLLM_CPU_OMP_THREADS_BIND": f"{cores[0]}|{cores[-1]}"}
        settings = EngineSettings(backend=backend, environment=bound)
        arguments = {"distributed_executor_backend": "mp"}
    arguments |= {"model": str(model), "tensor_parallel_size": RANKS}
    return attrs.evolve(settings, options=options, arguments=settings.arguments | arguments)


def _be_patient(_engine):
    sys.modules["engine"]._SETTLE_TIMEOUT_S = PATIENCE_S


@pytest.fixture(params=["memory", "shared"])
def engine(request, monkeypatch, tmp_path):
    engines = request.getfixturevalue("engines") if HAS_GPU else Engines(tmp_path)
    options = dict(POOL)
    with contextlib.ExitStack() as stack:
        stack.enter_context(monkeypatch.context()).setattr(
            engine_process, "_CALL_TIMEOUT_S", PATIENCE_S
        )
        if request.param == "shared":
            options |= stack.enter_context(pool_server()).options(POOL["total_capacity_bytes"])
            options["total_capacity_bytes"] = None
        stack.callback(engines.end_started)
        model, begun_s = make_model(tmp_path / "model", MODEL), time.monotonic()
        engine = engines.start(settings_of(request.param, options, model))
        sys.stdout.write(
            f"{RANKS} ranks and {POOL}: started in {time.monotonic() - begun_s:.0f} s\n"
        )
        engine.run(_be_patient)
        yield engine


def test_all_ranks_restore_from_all_parts_of_the_pool(engine):
    count, hits = int(0.9 * POOL["total_capacity_bytes"]) // PROMPT_BYTES, {}
    samples = {at * (count - 1) // (SAMPLES - 1) for at in range(SAMPLES)}
    for seed in range(count):
        engine.answer(prompt(TOKEN_COUNT, seed), max_tokens=1)
        if seed in samples:
            hits[seed] = engine.answer(prompt(TOKEN_COUNT, seed))
    assert len({hit.tokens for hit in hits.values()}) > 1, "equal answers prove nothing"
    for seed, hit in hits.items():
        assert engine.reset_local()
        restored = engine.answer(prompt(TOKEN_COUNT, seed))
        assert restored.external_tokens == hit.local_tokens == full_blocks(TOKEN_COUNT)
        assert restored.tokens == hit.tokens
    assert engine.unrest() == []
    if HAS_GPU:
        assert all(rank in used for rank, used in enumerate(engine.workers(gpus_in_use)))
