# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` predicts what an engine restores."""

import json
import random
import re
from pathlib import Path

import engine_worker
import pytest
import yaml
from engine import ANSWER_TOKENS, BLOCK_TOKENS, EngineSettings, prompt
from engine_process import EngineProcess
from hybrids import QWEN, cached_answer
from model_changes import log_start_line
from tiny_models import CONFIGS

from umbp import sizing
from umbp.cli.main import main

pytestmark = pytest.mark.xslow

OBJECT_BYTES = 64 << 10
POOL_BYTES = 100 * OBJECT_BYTES
GPU_BLOCKS = 64
CONVERSATIONS = 12


@pytest.fixture
def settings() -> EngineSettings:
    """An engine whose GPU and pool are too small for all conversations."""
    return EngineSettings(
        # An exclusive pool pins free blocks while it stores them, so its hits depend on timing.
        # tests/cases/test_size_predicts.py covers that mode.
        options={"total_capacity_bytes": POOL_BYTES, "eviction_policy": "lru"},
        # Each prompt is computed in one step, and stored as one.
        arguments={"num_gpu_blocks_override": GPU_BLOCKS, "max_num_batched_tokens": 1024},
    )


def test_the_replay_of_an_access_log_hits_what_the_engine_has_hit(
    engine: EngineProcess, tmp_path: Path
) -> None:
    lines, on_gpu, restored = chat(engine, turns=60, together=1)
    (tmp_path / "access.jsonl").write_text("\n".join(map(json.dumps, lines)))
    log = sizing.read_log(tmp_path / "access.jsonl", BLOCK_TOKENS)
    # vLLM keeps one block for itself.
    hits = sizing.gpu_hits(log, (GPU_BLOCKS - 1) * BLOCK_TOKENS)
    assert sum(hits) * BLOCK_TOKENS == on_gpu
    assert sizing.restored_tokens(log, hits, POOL_BYTES, OBJECT_BYTES) == restored
    unlimited = sizing.restored_tokens(log, hits, sizing.UNLIMITED_BYTES, OBJECT_BYTES)
    assert 0 < restored < unlimited


@pytest.mark.shared
@pytest.mark.parametrize("model", ["llama", "gemma", "granite"])
def test_the_predicted_pool_is_within_a_tenth_of_the_filled_one(engines, tmp_path, capsys, model):
    flags = {"dtype": "float32", "block_size": 128, "max_model_len": 4096}
    sizes = {"num_gpu_blocks_override": 256, "max_num_batched_tokens": 1024}
    settings = EngineSettings(model=model, arguments=flags | sizes)
    engine, lines, restored = engines.start(settings), [], 0
    for user in range(3):
        text = []
        for turn in range(3):
            text += prompt(630 + 170 * user, seed=10 * user + turn)
            answer = engine.answer(text, max_tokens=20)
            lines.append({"session_id": user, "input_length": len(text), "output_length": 20})
            text += answer.tokens
            restored += answer.external_tokens
            engine.settle()
            assert engine.reset_local()
    (filled,) = engine.workers(_used_bytes)
    engines.end_started()

    log, config = tmp_path / "log.json", tmp_path / "vllm.yaml"
    log.write_text(json.dumps(lines))
    config.write_text(yaml.safe_dump(flags | {"kv-transfer-config": settings.transfer_config()}))
    (tmp_path / "config.json").write_text(json.dumps(CONFIGS[model]))
    command = f"size {log} --gpu-tokens 0 --json --model {tmp_path} --config {config}"
    assert main(command.split()) == 0
    found = json.loads(capsys.readouterr().out)
    assert "config.json" not in str(found["warnings"])
    assert found["unlimited_pool_bytes"] == pytest.approx(filled, rel=0.1)
    assert found["pools"][-1]["restored_tokens"] == pytest.approx(restored, rel=0.1)


@pytest.mark.shared
def test_the_unit_that_the_start_line_advises_restores_a_prompt_below_one_block(engines):
    def start(unit):
        arguments = QWEN.arguments | {"prefix_match_unit": unit}
        engine, text = engines.process(), prompt(300, seed=1)
        engine.run(log_start_line)
        engine.start(EngineSettings(model=QWEN.name, arguments=arguments), engines.models)
        cached = cached_answer(engine, text)
        engine.settle()
        assert engine.reset_local()
        again, log = engine.answer(text), engine.log()
        engines.end_started()
        assert again.tokens == cached.tokens
        assert f"blocks of {QWEN.block_tokens} tokens" in log
        return again.external_tokens, set(re.findall(r"with --prefix-match-unit (\d+)", log))

    restored, (unit,) = start(None)
    assert restored == 0
    assert start(int(unit)) == (288, set())


def _used_bytes(_):
    return engine_worker.worker_pool().stats().used_bytes


def chat(engine: EngineProcess, turns: int, together: int) -> tuple[list[dict[str, int]], int, int]:
    """Continues conversations in random order.

    Returns:
        The access log, and how many tokens were found on the GPU and in the pool.
    """
    choose = random.Random(1)
    texts = [prompt(choose.randrange(40, 200), seed=800 + user) for user in range(CONVERSATIONS)]
    lines = []
    on_gpu = restored = 0
    for turn in range(turns):
        users = choose.sample(range(CONVERSATIONS), together)
        answers = engine.generate([texts[user] for user in users])
        for user, answer in zip(users, answers, strict=True):
            on_gpu += answer.local_tokens
            restored += answer.external_tokens
            text = texts[user]
            lines.append(
                {
                    "timestamp": turn,
                    "session_id": user,
                    "input_length": len(text),
                    "output_length": ANSWER_TOKENS,
                }
            )
            question = prompt(choose.randrange(20, 120), seed=1000 + 20 * turn + user)
            texts[user] = [*text, *answer.tokens, *question] if len(text) < 600 else question
    return lines, on_gpu, restored
