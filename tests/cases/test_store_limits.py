# SPDX-License-Identifier: Apache-2.0
"""What a request keeps from the pool reaches it by no path. See also ``test_kv_hints.py``."""

import random

import pytest

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.keys import PREFIX_BYTES

pytestmark = pytest.mark.usefixtures("quiet_simulation")


def text(count, seed):
    return random.Random(seed).choices(range(3, 500), k=count)


def start(kind, **options):
    sizes = {"num_blocks": 90, "max_tokens": 100, "step_tokens": 64, "save_decode_cache": True}
    model = sim_model(EngineOptions(kind=kind, **sizes | options))
    return SimEngine(SimWorld(model, capacity_objects=9999))


def send(engine, prompt, answer, params):
    return engine.add(prompt, answer, sampling={"extra_args": {"kv_transfer_params": params}})


def record_stores(engine):
    """Returns a set that gets the hash of each block that the pool has or will have had."""
    seen, step = set(), engine.step

    def recording_step():
        worked = step()
        seen.update(key[PREFIX_BYTES:] for key in engine.world.stores[0])
        return worked

    engine.step = recording_step
    return seen


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.WINDOW, ModelKind.HYBRID])
@pytest.mark.parametrize("mode", ["eager", "lazy", "exclusive"])
@pytest.mark.parametrize(
    ("params", "end"),
    [
        ({"lmcache.skip_save": True}, 0),
        ({"max_offload_tokens": "0"}, 0),
        ({"lmcache.max_offload_tokens": 24.0}, 24),
    ],
    ids=str,
)
def test_no_preemption_refill_eviction_or_shutdown_stores_it(kind, mode, params, end):
    engine = start(kind, lazy_offload=mode == "lazy", total_capacity_bytes=1 << 30)
    side, seen, shared = engine.connector.scheduler_side, record_stores(engine), text(24, "system")
    if mode == "exclusive":
        side.retention.policy.choose_mode = lambda: None
        side.retention.policy.is_exclusive = side._lazy.is_pool_undersized = True
    private = []
    for turn in range(3):  # Later turns hit on the GPU, and find that the pool has lost the KV.
        private += [send(engine, shared + text(21, one), 50, params) for one in range(7)]
        engine.drain()
        private.append(send(engine, shared + text(21, 6), 2, params))
        engine.drain()
        engine.add(text(60, f"usual {turn}"), 2)
        engine.drain()
        engine.world.stores[0].evict(list(engine.world.stores[0]))
    usual = engine.add(text(60, "last"), 2)
    engine.drain()
    side.store_deferred()
    engine.drain()
    first = end // engine.world.model.hash_tokens
    assert any(one.source.num_preemptions for one in private)
    assert seen.isdisjoint(one for sent in private for one in sent.source.block_hashes[first:])
    assert not seen.isdisjoint(usual.source.block_hashes)
    assert seen.isdisjoint(private[0].source.block_hashes) == (end == 0)


@pytest.mark.parametrize(("limit", "stored"), [(21, 16), (24, 20), (None, 20)])
def test_a_state_inside_a_block_is_not_stored_if_the_block_ends_after_the_limit(limit, stored):
    """The attention block from token 16 to 24 would go with it, with the output's KV."""
    engine = start(ModelKind.HYBRID, save_decode_cache=False)
    seen = record_stores(engine)
    hashes = send(engine, text(21, 0), 9, {"max_offload_tokens": limit}).source.block_hashes
    engine.drain()
    ends = [at * engine.world.model.hash_tokens for at, one in enumerate(hashes, 1) if one in seen]
    assert max(ends) == stored
