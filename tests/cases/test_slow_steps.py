# SPDX-License-Identifier: Apache-2.0
"""A step may take longer than timeout_ms, as when it compiles kernels. That stalls no transfer."""

import attrs
import pytest

from lab.sim.engine import SimEngine
from lab.sim.faults import CALM, TransferFault
from lab.sim.models import EngineOptions, sim_model
from lab.sim.site import SimWorld

pytestmark = pytest.mark.usefixtures("quiet_simulation")

PROMPT = list(range(57))
ENGINES = [{}, {"async_scheduling": True}, {"pp_size": 3}, {"ranks": 2, "transfer_polling": True}]


def engine_of(options):
    return SimEngine(SimWorld(sim_model(EngineOptions(num_blocks=60, **options))))


def run_with_slow_steps(engine, slow):
    """The last stage takes five times timeout_ms for the steps in ``slow``."""
    request, number = engine.add(PROMPT, 2), 0
    while engine.has_work():
        while engine.may_schedule():
            engine.schedule()
            for stage in range(engine.options.pp_size - 1):
                engine.execute(stage)
        engine.world.clock.advance(2.0 if number in slow else 0.01)
        engine.complete()
        number += 1
    assert request.received == 2
    engine.forget()


@pytest.mark.parametrize("options", ENGINES, ids=str)
@pytest.mark.parametrize("slow", [*({one} for one in range(6)), range(99)], ids=str)
def test_slow_steps_cancel_no_store_and_no_load(options, slow):
    engine = engine_of(options)
    run_with_slow_steps(engine, slow)
    run_with_slow_steps(engine, slow)
    counters = engine.counters()
    assert (counters["leases_stalled"], counters["stores_failed"]) == (0, 0)
    assert counters["tokens_restored"] == 56


@pytest.mark.parametrize("options", ENGINES, ids=str)
@pytest.mark.parametrize("step_s", [0.01, 2.0])
def test_a_store_that_hangs_stalls_a_few_steps_after_its_time(options, step_s):
    engine = engine_of(options)
    engine.world.faults.plan = attrs.evolve(CALM, stores=(TransferFault.HELD,))
    engine.add(range(17), 1)
    for _ in range(int(0.4 / step_s) + 4 * engine.depth + 1):
        engine.turn()
        engine.world.clock.advance(step_s)
    assert engine.counters()["leases_stalled"]
