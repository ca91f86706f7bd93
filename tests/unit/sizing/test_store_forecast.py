# SPDX-License-Identifier: Apache-2.0
"""The forecast for a store agrees with a plain replay of the rules in contributing/store.md."""

import math

import pytest
from request_logs import conversations, log_of

from umbp.backends.cache.store.listing import SHOWN_SHARE
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.sizing import routing
from umbp.sizing.disk_limits import DiskLimits
from umbp.sizing.forecast import SPREAD, STICKY, Deployment, Forecast
from umbp.sizing.gpu import PrefixCache, leading
from umbp.sizing.log import quiet

pytestmark = pytest.mark.slow

ENGINES, GPU_BLOCKS, POOL_BLOCKS, BLOCK_BYTES = 4, 80, 150, 16 * 64
PROMPTS = conversations(2, 2000, users=60)
LOG = log_of(PROMPTS)
ROUTES = {
    STICKY: [routing.sticky(routing.conversations(LOG), ENGINES)],
    SPREAD: [routing.spread(len(PROMPTS), ENGINES, seed) for seed in range(2)],
}


class Store:
    """It forgets the oldest writes, and a use renews only a block in its oldest quarter."""

    def __init__(self, room):
        self.visible, self.places, self.end, self.written = SHOWN_SHARE * room, {}, 0, 0

    def age(self, block):
        return self.end - self.places.get(block, -math.inf)

    def hit(self, blocks):
        return leading(self.age(block) <= self.visible for block in blocks)

    def use(self, blocks):
        for block in blocks:
            self.written += self.age(block) > self.visible
            if self.age(block) > 0.75 * self.visible:
                self.places[block], self.end = self.end, self.end + 1


def replay(engines, room):
    """Returns the tokens that are restored, those from the store, and the bytes written."""
    gpus, pools = ([PrefixCache(n) for _ in range(ENGINES)] for n in (GPU_BLOCKS, POOL_BLOCKS))
    store, restored, read = Store(room), 0, 0
    for prompt, engine in zip(PROMPTS, engines, strict=True):
        on_gpu = gpus[engine].hit(prompt)
        on_host = max(on_gpu, pools[engine].hit(prompt))
        found = max(on_host, store.hit(prompt))
        restored, read = restored + found - on_gpu, read + found - on_host
        for cache in (gpus[engine], pools[engine], store):
            cache.use(prompt)
    return 16 * restored, 16 * read, store.written * BLOCK_BYTES


@pytest.fixture(scope="module")
def forecast():
    deployment = Deployment(
        kv=PoolSizes(64),
        gpu_tokens=(GPU_BLOCKS + 1) * 16,
        engines=ENGINES,
        disk_limits=DiskLimits(token_bytes=64),
    )
    return Forecast(LOG, deployment, quiet, exact=False)


@pytest.mark.parametrize("name", ROUTES)
@pytest.mark.parametrize(
    ("room", "error"), [(500, 0.04), (1000, 0.04), (2000, 0.04), (3000, 0.04), (20_000, 0)]
)
def test_hits_and_writes_are_those_of_a_plain_replay(forecast, name, room, error):
    draws = [replay(engines, room) for engines in ROUTES[name]]
    restored, read, written = (sum(one) // len(draws) for one in zip(*draws, strict=True))
    hits = forecast.store_hits(POOL_BLOCKS * BLOCK_BYTES, name, room * BLOCK_BYTES)
    assert hits.from_disk > 0
    assert hits.restored == pytest.approx(restored, abs=error * LOG.prompt_tokens)
    assert hits.from_disk == pytest.approx(read, abs=error * LOG.prompt_tokens)
    assert forecast.store_writes(name, room * BLOCK_BYTES) == pytest.approx(written, rel=4 * error)
