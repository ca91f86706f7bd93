# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` predicts what two engines restore, each with a disk."""

import itertools
import json
import random
import sys

import pytest
from engine import BLOCK_TOKENS, EngineSettings, prompt

from umbp.cli.main import main

pytestmark = pytest.mark.xslow

OBJECT_BYTES = 64 << 10
GPU_BLOCKS = 40
# The disk holds much more than the pool, but not all conversations.
SIZES = {"total_capacity_bytes": 48 * OBJECT_BYTES, "disk_capacity_bytes": 128 * OBJECT_BYTES}
USERS, REQUESTS, ANSWER_TOKENS = 20, 200, 1


@pytest.fixture(scope="module")
def replicas(engines, tmp_path_factory):
    arguments = {"num_gpu_blocks_override": GPU_BLOCKS, "max_num_batched_tokens": 256}
    folders = [str(tmp_path_factory.mktemp("disk")) for _ in range(2)]
    # On a busy machine, the engines would otherwise compute what the disk has.
    options = [SIZES | {"disk_path": folder, "disk_restore": "always"} for folder in folders]
    return [engines.start(EngineSettings(options=one, arguments=arguments)) for one in options]


@pytest.mark.parametrize("routing", ["sticky", "spread"])
def test_the_restored_tokens_are_within_a_tenth(replicas, routing, tmp_path, capsys):
    lines, restored = chat(replicas, stays=routing == "sticky")

    def predicted(lines, *flags):
        log = tmp_path / "log.json"
        log.write_text(json.dumps(lines))
        # vLLM keeps one block for itself.
        command = f"size {log} --json --gpu-tokens {(GPU_BLOCKS - 1) * BLOCK_TOKENS} "
        command += f"--block-tokens {BLOCK_TOKENS} --bytes-per-token {OBJECT_BYTES // BLOCK_TOKENS}"
        config = json.dumps(SIZES | {"disk_path": "kv"})
        assert main([*command.split(), "--config", config, *flags]) == 0
        return json.loads(capsys.readouterr().out)

    logged = predicted(lines)
    assert (logged["replicas"], logged["routing"]) == (2, routing)
    own, unlimited = logged["configured"], logged["pools"][-1]
    sys.stderr.write(f"restored {restored}, predicted {own}\n")  # Shown if the test fails.
    assert restored == pytest.approx(own["restored_tokens"], rel=0.1)
    # A prediction would fail if it left out the disk, or its limit.
    assert own["disk_tokens"] > restored / 3
    assert restored != pytest.approx(unlimited["restored_tokens"], rel=0.1)
    # Without the column, umbp routes by itself. Chance alone moves a spread log of this length by
    # a tenth, so tests/unit/sizing/test_forecast.py compares that case with many such logs.
    if routing == "sticky":
        unrouted = predicted([line | {"pod": None} for line in lines], "--replicas", "2")
        assert restored == pytest.approx(unrouted["configured"]["restored_tokens"], rel=0.1)


def chat(replicas, *, stays):
    """Continues conversations in random order. Returns the access log, and the restored tokens."""
    assert all(engine.reset_all() for engine in replicas)
    choose, balancer, numbers = random.Random(1), random.Random(100), itertools.count()
    talks, lines, restored = {}, [], 0
    for at in range(REQUESTS):
        user = choose.randrange(USERS)
        if user not in talks or len(talks[user][1]) > 700:
            talks[user] = next(numbers), []
        session, text = talks[user]
        text += prompt(choose.randrange(60, 160), seed=at)
        pod = session % 2 if stays else balancer.randrange(2)
        answer = replicas[pod].answer(text, max_tokens=ANSWER_TOKENS)
        lengths = {"input_length": len(text), "output_length": ANSWER_TOKENS}
        lines.append({"timestamp": at, "session_id": session, "pod": pod, **lengths})
        text += answer.tokens
        restored += answer.external_tokens
    return lines, restored
