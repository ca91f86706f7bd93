# SPDX-License-Identifier: Apache-2.0
"""umbp takes the blocks of a failed load out of vLLM's cache. They return when they are right."""

from unittest import mock

import pytest

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, Sibling, sim_model
from lab.sim.site import SimWorld


@pytest.mark.usefixtures("quiet_simulation")
@pytest.mark.parametrize("fail_percent", [0, 100])
def test_vllm_caches_the_blocks_that_it_has_computed_again(fail_percent):
    sibling = Sibling(load_async=False, load_percent=100, fail_percent=fail_percent)
    model = sim_model(EngineOptions(sibling=sibling, async_scheduling=False, num_blocks=44))
    # Since 0.36, vLLM rewinds no request, and needs no help from umbp.
    with mock.patch("umbp.connector.setup.runner_rewinds", return_value=vllm_is_before(0, 36)):
        engine = SimEngine(SimWorld(model, seed=0, capacity_objects=4000))
    engine.add(range(33), 1)
    engine.drain()
    pool = engine.scheduler.kv_cache_manager.block_pool
    cached = sum(block.block_hash is not None for block in pool.blocks)
    assert cached * pool.hash_block_size == 32
