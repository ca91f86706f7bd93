# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` predicts what the connector restores on vLLM's scheduler, even in a small pool."""

import types

import pytest
from request_logs import conversations, log_of

from benchmarks.hits import replay
from benchmarks.hits.connectors import CONNECTORS
from benchmarks.hits.trace import Turn
from umbp import sizing
from umbp.sizing.curve import HitCurve

pytestmark = [pytest.mark.shared, pytest.mark.usefixtures("quiet_simulation")]

BLOCK = 2048
GPU_TOKENS = 300 * BLOCK


@pytest.mark.parametrize("pool_blocks", [200, 800])
def test_the_computed_share_is_within_two_points(monkeypatch, pool_blocks):
    monkeypatch.setattr(replay, "WARM_UP", 0)
    prompts = conversations(1, 600)
    turns = [Turn(1, 1, len(ids) * BLOCK + 1, ids) for ids in prompts]
    traffic = types.SimpleNamespace(
        block_tokens=BLOCK, tokens_max=70 * BLOCK, clients=lambda: [iter(turns)]
    )
    setup = replay.Setup(GPU_TOKENS, 8192, len(turns))
    real = replay.Replay(CONNECTORS["umbp"](pool_blocks), traffic, setup).run()

    log = log_of(prompts, BLOCK)
    hits = sizing.gpu_hits(log, GPU_TOKENS)
    expected = pytest.approx(real.prompt - real.computed - sum(hits) * BLOCK, abs=real.prompt / 50)
    assert real.loaded > real.prompt / 10
    assert HitCurve(log, hits, GPU_TOKENS).restored_tokens(pool_blocks) == expected
    assert sizing.restored_tokens(log, hits, pool_blocks, 1, gpu_tokens=GPU_TOKENS) == expected
