# SPDX-License-Identifier: Apache-2.0
"""An engine computes what its disk is too slow to read, and notices when the disk is fast again."""

import itertools
import os
import time

import pytest
from engine import EngineSettings, full_blocks, prompt
from model_changes import log_start_line
from waiting import until

pytestmark = [pytest.mark.xslow, pytest.mark.shared]

BLOCK_BYTES = 1 << 16


def slow_down_reads(_, delay_s):
    read = getattr(os.preadv, "plain", os.preadv)
    os.preadv = lambda *arguments: time.sleep(delay_s) or read(*arguments)
    os.preadv.plain = read


def test_an_engine_reads_its_disk_only_while_that_pays(engines, tmp_path):
    engines.end_started()
    options = {"disk_path": str(tmp_path), "disk_capacity_bytes": 1 << 28}
    engine = engines.process()
    engine.run(log_start_line)
    engine.run(slow_down_reads, 1.5)
    settings = EngineSettings(options=options | {"total_capacity_bytes": 12 * BLOCK_BYTES})
    engine.start(settings, tmp_path / "models")
    cold = []
    for seed in range(5):
        cold.append(engine.answer(prompt(205, seed)).tokens)
        until(lambda: data_bytes(tmp_path) >= 6 * len(cold) * BLOCK_BYTES)
    seeds = itertools.cycle(range(5))

    def restored():
        """Asks for the prompt that has left host memory first."""
        assert engine.reset_local()
        answer = engine.answer(prompt(205, seed := next(seeds)))
        assert answer.tokens == cold[seed]
        return answer.external_tokens

    assert restored() == full_blocks(205), "the disk's rate is not known yet"
    assert restored() == 0
    assert engine.counters()["tokens_left_on_disk"] == full_blocks(205)
    assert "loading from disk is slower than prefill" in engine.log()

    engine.run(slow_down_reads, 0.0)
    until(lambda: restored() == full_blocks(205))


def data_bytes(folder):
    return sum(one.stat().st_size for one in folder.rglob("*.data"))
