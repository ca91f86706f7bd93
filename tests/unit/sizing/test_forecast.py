# SPDX-License-Identifier: Apache-2.0
"""The forecast for several engines agrees with slow and obvious caches."""

import random
from collections import Counter

import attrs
import pytest
from request_logs import conversations, log_of

from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.sizing import routing
from umbp.sizing.forecast import Deployment, Forecast
from umbp.sizing.log import ReplicaField, quiet

ENGINES, GPU_BLOCKS, BLOCK_BYTES = 3, 80, 16 * 64
PROMPTS = conversations(2, 400, users=20)
LOGGED = random.Random(7).choices(range(ENGINES), k=len(PROMPTS))


class Lru:
    def __init__(self, room):
        self.room, self.cached = room, []

    def hit(self, blocks):
        return [*(block in self.cached for block in blocks), False].index(False)

    def use(self, blocks):
        self.cached = (blocks + [one for one in self.cached if one not in blocks])[: self.room]


def restored(pools, engines=LOGGED, *, asks_all=False):
    """``pools`` lists the caches of each engine below its GPU."""
    gpus, blocks = [Lru(GPU_BLOCKS) for _ in pools], 0
    for prompt, engine in zip(PROMPTS, engines, strict=True):
        asked = [one for own in pools for one in own] if asks_all else pools[engine]
        blocks += max(max(one.hit(prompt) for one in asked) - gpus[engine].hit(prompt), 0)
        for cache in (gpus[engine], *pools[engine]):
            cache.use(prompt)
    return blocks * 16


@pytest.fixture
def forecast():
    field = ReplicaField(
        name="", ids=LOGGED, count=3, at_once=3, names_engines=True, names_servers=False
    )
    deployment = Deployment(
        kv=PoolSizes(64), gpu_tokens=(GPU_BLOCKS + 1) * 16, engines=ENGINES, follows_log=True
    )
    return Forecast(attrs.evolve(log_of(PROMPTS), replicas=field), deployment, quiet, exact=False)


@pytest.mark.slow
@pytest.mark.parametrize(("pool", "disk"), [(150, 0), (50, 200), (200, 100)])
def test_each_engine_has_its_own_pool_and_disk(forecast, pool, disk):
    hits = forecast.hits(pool * BLOCK_BYTES, disk_bytes=disk * BLOCK_BYTES)
    expected = restored([[Lru(pool), Lru(disk * 99 // 100)] for _ in range(ENGINES)])
    assert 0 < hits.restored == expected < forecast.hits(None).restored
    assert hits.restored - hits.from_disk == restored([[Lru(pool)] for _ in range(ENGINES)])


@pytest.mark.slow
@pytest.mark.parametrize("pool", [80, 120])
def test_shared_pools_have_the_same_memory_and_only_that_of_a_host_has_a_disk(forecast, pool):
    forecast.disk_bytes = 1 << 40
    on_host, copied = (forecast.hits(pool * BLOCK_BYTES, one) for one in ("shared", "distributed"))
    shared, copied = on_host.restored - on_host.from_disk, copied.restored
    assert shared == restored([[Lru(ENGINES * pool)]] * ENGINES)
    assert on_host.restored == restored([[Lru(1 << 30)]] * ENGINES) > shared
    expected = restored([[Lru(pool)] for _ in range(ENGINES)], asks_all=True)
    assert copied == pytest.approx(expected, rel=0.05)
    assert copied < 0.9 * shared


@pytest.mark.xslow
def test_a_log_without_replicas_is_spread_as_by_chance(forecast):
    deployment = attrs.evolve(forecast.deployment, follows_log=False)
    hits = Forecast(log_of(PROMPTS), deployment, quiet, exact=False).hits(
        200 * BLOCK_BYTES, "spread"
    )
    draws = [random.Random(100 + at).choices(range(ENGINES), k=len(PROMPTS)) for at in range(10)]
    found = [restored([[Lru(200)] for _ in range(ENGINES)], draw) for draw in draws]
    assert hits.restored == pytest.approx(sum(found) / len(found), rel=0.05)


def test_a_system_prompt_does_not_join_conversations():
    firsts = [[1, 2, 3, 4, 10 + user] for user in range(40)]
    seconds = [[*first, 100 + user] for user, first in enumerate(firsts)]
    engines = routing.sticky(routing.conversations(log_of(firsts + seconds)), 4)
    assert engines[:40] == engines[40:]
    assert max(Counter(engines[:40]).values()) <= 13


def test_a_request_without_a_replica_follows_its_conversation():
    talks, ids = [0, 1, 0, 1, 0, 5, 6, 5], [None, 0, 1, None, 0, None, None, None]
    assert routing.as_logged(talks, ids, 2, 1) == [1, 0, 1, 0, 0, 0, 1, 0]
    # With two engines in each server, its conversations take turns.
    assert routing.as_logged(talks, ids, 2, 2) == [2, 0, 2, 0, 1, 0, 3, 0]
