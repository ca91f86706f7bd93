# SPDX-License-Identifier: Apache-2.0
"""``umbp size`` predicts what the connector restores on vLLM's scheduler, even in a small pool."""

import itertools
import random
import types

import attrs
import pytest
from request_logs import conversations, log_of

from benchmarks.hits import replay
from benchmarks.hits.connectors import CONNECTORS, open_connectors
from benchmarks.hits.trace import Turn
from umbp import sizing
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.sizing import routing
from umbp.sizing.curve import HitCurve
from umbp.sizing.forecast import SHARED, Deployment, Forecast
from umbp.sizing.log import quiet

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


def with_system_prompt():
    return [([*range(150_000, 150_020), *ids], []) for ids, _ in without_answers()]


def with_samples():
    return [turn for turn in without_answers() for _ in range(2)]


def answered(request, answer):
    keys = [*request.keys, *(one.to_bytes(8, "little") for one in answer)]
    return attrs.evolve(request, keys=keys, kv_tokens=max(request.kv_tokens, len(keys) * BLOCK))


@pytest.mark.xslow
@pytest.mark.parametrize(
    ("pool_blocks", "make_turns"),
    [
        *((200, without_answers), (800, without_answers), (800, with_answers)),
        *((800, with_system_prompt), (800, with_samples)),
    ],
)
def test_the_computed_share_is_within_two_points(monkeypatch, pool_blocks, make_turns):
    monkeypatch.setattr(replay, "WARM_UP", 0)
    turns = [Turn(1, 1, len(ids) * BLOCK + 1, ids, answer) for ids, answer in make_turns()]
    traffic = types.SimpleNamespace(
        block_tokens=BLOCK, tokens_max=90 * BLOCK, clients=lambda: [iter(turns)]
    )
    setup = replay.Setup(GPU_TOKENS, 8192, len(turns))
    real = replay.Replay([CONNECTORS["umbp"](pool_blocks)], traffic, setup).run()

    log = log_of([turn.blocks for turn in turns], BLOCK)
    answers = (turn.answer for turn in turns)
    log = attrs.evolve(log, requests=list(map(answered, log.requests, answers)))
    hits = sizing.gpu_hits(log, GPU_TOKENS)
    expected = pytest.approx(real.prompt - real.computed - sum(hits) * BLOCK, abs=real.prompt / 50)
    assert real.loaded > real.prompt / 10
    assert HitCurve(log, hits, GPU_TOKENS).restored_tokens(pool_blocks) == expected
    assert sizing.restored_tokens(log, hits, pool_blocks, 1, gpu_tokens=GPU_TOKENS) == expected


@pytest.mark.xslow
def test_it_predicts_a_shared_pool_behind_a_balancer_within_two_points(monkeypatch):
    monkeypatch.setattr(replay, "WARM_UP", 0)
    prompts, engines, gpu_tokens, pool_blocks = conversations(1, 300), 3, 150 * BLOCK, 200
    turns = [Turn(1, 1, len(ids) * BLOCK + 1, ids) for ids in prompts]
    traffic = types.SimpleNamespace(
        block_tokens=BLOCK, tokens_max=70 * BLOCK, clients=lambda: [iter(turns)]
    )
    chosen = iter(routing.spread(len(turns), engines, 0))
    setup = replay.Setup(gpu_tokens, 32 * BLOCK, len(turns))
    with open_connectors("umbp-shared", pool_blocks, engines) as connectors:
        real = replay.Replay(connectors, traffic, setup, lambda *_: next(chosen)).run()

    deployment = Deployment(kv=PoolSizes(1), gpu_tokens=gpu_tokens, engines=engines, sharing=SHARED)
    forecast = Forecast(log_of(prompts, BLOCK), deployment, quiet, exact=False)
    found = forecast.hits(engines * pool_blocks * BLOCK).found
    assert real.loaded > real.prompt / 10
    assert forecast.hits(None).found > found + real.prompt / 20
    assert found == pytest.approx(real.prompt - real.computed, abs=real.prompt / 50)
