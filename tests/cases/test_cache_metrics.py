# SPDX-License-Identifier: Apache-2.0
"""vLLM's ``--kv-cache-metrics`` count the hits of requests, and none of umbp's transfers."""

import pytest
from scheduler_rig import BLOCK_TOKENS, Engine
from vllm.config import ObservabilityConfig


@pytest.fixture
def open_rig(make_rig, monkeypatch):
    plain = Engine.vllm_config

    def with_metrics(engine):
        config = plain(engine)
        config.observability_config = ObservabilityConfig(
            kv_cache_metrics=True, kv_cache_metrics_sample=1.0
        )
        return config

    monkeypatch.setattr(Engine, "vllm_config", with_metrics)
    return lambda **options: make_rig(counts=True, step_tokens=2 * BLOCK_TOKENS, **options)


def prompt(number):
    return [number] * (4 * BLOCK_TOKENS + 1)


def accesses(rig):
    """Counts the accesses of all blocks. Each resets the idle time, and two give a reuse gap."""
    blocks = rig.scheduler.kv_metrics_collector.block_metrics.values()
    assert blocks
    return sum(len(one.access_history) for one in blocks)


@pytest.mark.parametrize("lazy_offload", [False, True])
def test_only_a_hit_on_the_gpu_is_an_access(open_rig, lazy_offload):
    rig = open_rig(lazy_offload=lazy_offload)
    for number in range(30):
        rig.serve(f"new {number}", prompt(number))
        assert accesses(rig) == 0
    rig.serve("restored", prompt(0))
    assert rig.side.counters()["tokens_restored"] == 4 * BLOCK_TOKENS
    assert accesses(rig) == 0
    rig.serve("hit", prompt(0))
    assert accesses(rig) == 4
    rig.check_at_rest()


def test_a_store_of_lost_blocks_adds_no_access_to_its_hit(open_rig):
    rig = open_rig()
    rig.pool.failing_stores = 2
    rig.serve("lost", prompt(0))
    assert not rig.pool.stored_keys
    rig.serve("hit", prompt(0), outputs=4)
    assert len(rig.pool.stored_keys) == 4
    assert accesses(rig) == 4
