# SPDX-License-Identifier: Apache-2.0
"""umbp runs under a copy of vLLM's scheduler, which it can neither see into nor repair.

The simulator checks each stored object, each block that is read, and that nothing is left.
"""

import attrs
import pytest
from test_failed_steps import FAILURES, PROMPT, engine_of, fail, restored

from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan, StepFailure, TransferFault
from lab.sim.models import Sibling, sim_model
from umbp.connector.advice import advice_for
from umbp.connector.vllm_compat import scheduler

pytestmark = pytest.mark.usefixtures("quiet_simulation")

OTHER = list(range(100, 157))
UNREPAIRABLE = {
    "--enable-fault-tolerance": {"has_fault_tolerance": True},
    "another connector": {"sibling": Sibling(load_percent=0, fail_percent=0)},
}


def foreign_engine(**options):
    """Its 19 blocks hold one prompt of 57 tokens, and not two."""
    sizes = {"ranks": 1, "num_blocks": 20, "max_tokens": 64}
    return engine_of(has_foreign_scheduler=True, **sizes | options)


@pytest.mark.parametrize("runs_ahead", [False, True])
def test_a_foreign_scheduler_restores(runs_ahead):
    engine = foreign_engine(async_scheduling=runs_ahead)
    assert isinstance(engine.connector.scheduler_side._scheduler, scheduler.ForeignScheduler)
    assert [restored(engine), restored(engine)] == [0, 56]


@pytest.mark.parametrize("cause", UNREPAIRABLE)
def test_umbp_keeps_out_where_it_would_have_to_repair_the_scheduler(cause, monkeypatch):
    launches = []
    monkeypatch.setattr(scheduler, "calling_executor", object)
    monkeypatch.setattr(scheduler, "log_advice", launches.append)
    engine = foreign_engine(**UNREPAIRABLE[cause])
    assert [restored(engine), restored(engine)] == [0, 0]
    assert not any(map(len, engine.world.stores))
    (advice,) = advice_for(*launches).values()
    assert f"{cause}, umbp then stores and loads nothing" in str(advice)


def test_no_load_builds_on_the_kv_of_a_failed_step():
    """The second request hits the blocks that the step was to fill, and would load the rest."""
    writer = foreign_engine(num_blocks=60, step_tokens=48)
    restored(writer)
    writer.world.model = sim_model(attrs.evolve(writer.options, has_fault_tolerance=True))
    engine = SimEngine(writer.world)
    engine.add(PROMPT[:25], 2, sampling={"skip_reading_prefix_cache": True})
    second = engine.add(PROMPT, 2)
    fail(engine, StepFailure(heard_ranks=1, recomputes=True))
    engine.drain()
    assert second.finished
    assert engine.counters()["loads_started"] == 0


def test_a_failed_step_leaves_no_block_in_use():
    for failure in FAILURES:
        engine = foreign_engine(has_fault_tolerance=True, async_scheduling=True, ranks=2)
        engine.add(PROMPT, 2)
        engine.step()
        fail(engine, failure)
        assert restored(engine, OTHER) == 0, failure


def test_an_urgent_request_does_not_wait_for_the_reserve_of_a_failed_load():
    engine = foreign_engine(has_priorities=True)
    for prompt in (PROMPT, OTHER):
        restored(engine, prompt)
    engine.forget()
    engine.world.faults.plan = FaultPlan(loads=(TransferFault.LOST,))
    first, pool = engine.add(PROMPT, 2, priority=1), engine.scheduler.kv_cache_manager.block_pool
    engine.step()
    held = pool.get_new_blocks(pool.get_num_free_blocks())
    for _ in range(10):
        engine.step()
    assert (first.source.status.name, first.source.num_computed_tokens) == ("WAITING", 0)
    engine.world.faults.plan = FaultPlan()
    pool.free_blocks(held)
    urgent = engine.add(OTHER, 2, priority=0)
    engine.drain()
    assert (urgent.received, first.received) == (2, 2)
    assert restored(engine, OTHER) == 56


def test_a_request_that_reads_no_cache_leaves_a_load_its_blocks():
    """vLLM ignores a connector that tells such a request to wait."""
    engine = foreign_engine()
    restored(engine, PROMPT[:25])
    engine.forget()
    loading = engine.add(PROMPT, 2)
    later = engine.add(OTHER[:40], 2, sampling={"skip_reading_prefix_cache": True})
    engine.step()
    assert [one.source.status.name for one in (loading, later)] == [
        "WAITING_FOR_REMOTE_KVS",
        "WAITING",
    ]
    engine.drain()


def test_a_slow_load_does_not_leave_the_engine_idle():
    """The second request waits for the reserve of the load. The third fits beside it."""
    engine = foreign_engine(timeout_ms=60_000)
    restored(engine, PROMPT[:25])
    engine.forget()
    engine.world.faults.plan = FaultPlan(loads=(TransferFault.HELD,))
    requests = [engine.add(prompt, 2) for prompt in (PROMPT, OTHER[:40], [7, 8, 9])]
    for _ in range(100):
        engine.step()
    assert [one.received for one in requests] == [0, 0, 2]
