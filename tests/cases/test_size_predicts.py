# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` predicts what the connector restores on vLLM's scheduler, even in a small pool."""

import itertools
import random
import types

import attrs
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


def without_answers():
    return [(ids, []) for ids in conversations(1, 600)]


def with_answers():
    """A third of the users are agents. The others think for long, and drop that."""
    choose, ids, latest, turns = random.Random(1), itertools.count(1), {}, []
    for user in choose.choices(range(40), k=500):
        before = latest.get(user, [])
        prompt = [*(before if len(before) < 40 else []), *itertools.islice(ids, 3)]
        answer = list(itertools.islice(ids, 12 if user % 3 else 3))
        latest[user] = prompt if user % 3 else prompt + answer
        turns.append((prompt, answer))
    return turns


def answered(request, answer):
    keys = [*request.keys, *(one.to_bytes(8, "little") for one in answer)]
    return attrs.evolve(request, keys=keys, kv_tokens=max(request.kv_tokens, len(keys) * BLOCK))


@pytest.mark.parametrize(
    ("pool_blocks", "make_turns"),
    [(200, without_answers), (800, without_answers), (800, with_answers)],
)
def test_the_computed_share_is_within_two_points(monkeypatch, pool_blocks, make_turns):
    monkeypatch.setattr(replay, "WARM_UP", 0)
    turns = [Turn(1, 1, len(ids) * BLOCK + 1, ids, answer) for ids, answer in make_turns()]
    traffic = types.SimpleNamespace(
        block_tokens=BLOCK, tokens_max=70 * BLOCK, clients=lambda: [iter(turns)]
    )
    setup = replay.Setup(GPU_TOKENS, 8192, len(turns))
    real = replay.Replay(CONNECTORS["umbp"](pool_blocks), traffic, setup).run()

    log = log_of([turn.blocks for turn in turns], BLOCK)
    answers = (turn.answer for turn in turns)
    log = attrs.evolve(log, requests=list(map(answered, log.requests, answers)))
    hits = sizing.gpu_hits(log, GPU_TOKENS)
    expected = pytest.approx(real.prompt - real.computed - sum(hits) * BLOCK, abs=real.prompt / 50)
    assert real.loaded > real.prompt / 10
    assert HitCurve(log, hits, GPU_TOKENS).restored_tokens(pool_blocks) == expected
    assert sizing.restored_tokens(log, hits, pool_blocks, 1, gpu_tokens=GPU_TOKENS) == expected
