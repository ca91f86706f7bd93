# SPDX-License-Identifier: Apache-2.0
"""A hit in vLLM's cache that ends inside a block is stored if the pool lacks it."""

import contextlib
import random

import pytest
from partial_restores import serve
from sim_resets import checked_reset

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld

pytestmark = pytest.mark.usefixtures("quiet_simulation")

UNIT = 4


def abort_in_its_step(engine, prompt):
    """vLLM offers no state of a request whose step has no result yet, but keeps it."""
    request = engine.add(prompt, 3)
    while request.source.num_computed_tokens + UNIT < len(prompt):
        engine.schedule()
        if request.source.num_computed_tokens + UNIT >= len(prompt):
            engine.abort(request.request_id)
        engine.complete()
    engine.drain()


def leave_unstored(engine, prompt):
    engine.add(prompt, 3).source.kv_transfer_params = {"max_offload_tokens": 0}
    engine.drain()


@pytest.mark.parametrize("first", [abort_in_its_step, leave_unstored])
@pytest.mark.parametrize("length", [7, 47])
def test_a_prompt_that_hits_inside_a_block_is_restored_as_far(first, length):
    options = EngineOptions(
        kind=ModelKind.HYBRID,
        num_blocks=200,
        step_tokens=96,
        match_unit=UNIT,
        lookup_timeout_ms=30_000,
        timeout_ms=30_000,
        real_pool=(("total_capacity_bytes", "8MiB"),),
    )
    prompt, end = random.Random(0).choices(range(3, 500), k=length), length // UNIT * UNIT
    with contextlib.closing(SimEngine(SimWorld(sim_model(options)))) as engine:
        first(engine, prompt)
        stored = engine.counters()["bytes_stored"]
        # The worker may report the loss only after the request has ended.
        for _ in range(100):
            if engine.counters()["bytes_stored"] == stored:
                assert serve(engine, prompt, answer=8) == (end, {})
        checked_reset(engine, connector=False)
        assert serve(engine, prompt)[0] == end
