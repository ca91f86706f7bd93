# SPDX-License-Identifier: Apache-2.0
"""A slow disk gives right answers, and the engine's log says that it is slow."""

import os
import time

import pytest
from engine import EngineSettings, full_blocks, prompt
from model_changes import log_start_line
from waiting import until

pytestmark = pytest.mark.shared

BLOCK_BYTES = 1 << 16


def slow_down_reads(_):
    read = os.preadv
    os.preadv = lambda *arguments: time.sleep(0.6) or read(*arguments)


def test_an_engine_says_if_its_disk_is_slower_than_computing(engines, tmp_path):
    engines.end_started()
    options = {"disk_path": str(tmp_path), "disk_capacity_bytes": 1 << 28}
    engine = engines.process()
    engine.run(log_start_line)
    engine.run(slow_down_reads)
    settings = EngineSettings(options=options | {"total_capacity_bytes": 12 * BLOCK_BYTES})
    engine.start(settings, tmp_path / "models")
    cold = engine.answer(prompt(205, seed=0))
    until(lambda: sum(one.stat().st_size for one in tmp_path.rglob("*.data")) >= 6 * BLOCK_BYTES)
    for seed in range(1, 5):
        engine.answer(prompt(205, seed))
    assert engine.reset_local()
    warm = engine.answer(prompt(205, seed=0))
    assert (warm.tokens, warm.external_tokens) == (cold.tokens, full_blocks(205))
    assert "loading from disk is slower than computing" in engine.log()
