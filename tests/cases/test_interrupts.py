# SPDX-License-Identifier: Apache-2.0
"""An exception ends a step at any line. The engine then shuts down, or its caller goes on.

The simulator checks each object at the moment when a worker stores it.
"""

from types import SimpleNamespace
from unittest import mock

import pytest
from interrupts import interrupt, lines_of
from test_failed_steps import PROMPT, engine_of, restored

from lab.sim.models import ModelKind
from umbp.connector.vllm_compat import last_steps
from umbp.fsm.lease import LeaseKind
from umbp.fsm.steps import Steps

pytestmark = pytest.mark.usefixtures("quiet_simulation")

ENGINES = {
    "plain": {},
    "running ahead": {"async_scheduling": True},
    "deferred stores": {"lazy_offload": True},
    "recurrent state": {"kind": ModelKind.HYBRID},
}


def in_mid_prompt(**options):
    """Returns an engine whose next step sends a store, plans others, and starts a request."""
    engine = engine_of(ranks=1, step_tokens=48, **options)
    requests = [engine.add(PROMPT, 2), engine.add(range(100, 121), 2)]
    for one in requests:
        engine.world.oracle.learn(one.source.block_hashes, one.text)
    engine.step()
    return engine


def shut_down(engine):
    core = SimpleNamespace(
        scheduler=engine.scheduler,
        batch_queue=engine._batches if engine.depth > 1 else None,
        step_fn=engine.step,
        is_sleeping=lambda: False,
    )
    last_steps._run_steps(core, engine.connector.scheduler_side)


def sent_stores(engine):
    """Gives up all requests, and plans further steps. Returns the blocks that they would store."""
    for request in engine.live():
        engine.abort(request.request_id)
    engine.connector.scheduler_side.store_deferred()
    messages = [engine.scheduler.schedule().kv_connector_metadata for _ in range(3)]
    return [plan for message in messages for plan in message.stores]


@pytest.mark.xslow
@pytest.mark.parametrize("options", ENGINES.values(), ids=ENGINES)
def test_a_shutdown_after_an_interrupt_at_any_line_stores_only_right_kv(options):
    places = lines_of(in_mid_prompt(**options).step)
    # All lines for one engine, and for the others those that only they run.
    known = set(lines_of(in_mid_prompt().step)) if options else set()
    places = [one for at, one in enumerate(places) if one not in known or not at % 10]
    stored = set()
    for place in places:
        engine = in_mid_prompt(**options)
        interrupt(engine.step, place)
        shut_down(engine)
        engine.world.clock.advance(1.0)
        stored.add(len(engine.world.stores[0]))
    assert len(places) > 100
    assert len(stored) > 1, "the shutdown must store the rest if no step is missing"


@pytest.mark.slow
def test_no_later_step_sends_the_stores_of_an_interrupted_one():
    """This holds without the shutdown's own check, which runs no step after an interrupt."""
    places = lines_of(in_mid_prompt().scheduler.schedule)
    checked = 0
    for place in places:
        engine = in_mid_prompt()
        assert interrupt(engine.scheduler.schedule, place)
        try:
            stores = sent_stores(engine)
        except (AssertionError, AttributeError, KeyError, RuntimeError, ValueError):
            continue  # The interrupt has broken vLLM's own lists, so the engine stops.
        checked += 1
        assert all(plan.step == 1 for plan in stores), place
    assert checked > len(places) * 0.9


def interrupt_planning(engine):
    """vLLM has then cached the blocks of a step, and has not told umbp."""
    cut = mock.patch.object(engine.connector, "build_connector_meta", side_effect=KeyboardInterrupt)
    with cut, pytest.raises(KeyboardInterrupt):
        engine.schedule()


def test_the_blocks_of_a_step_that_umbp_has_never_seen_leave_the_cache(caplog):
    engine = engine_of()
    request = engine.add(PROMPT, 2)
    interrupt_planning(engine)
    engine.abort(request.request_id)
    again = engine.add(PROMPT, 2)
    engine.drain()
    assert again.received == 2
    assert restored(engine) == 56


@pytest.mark.parametrize("lazy_offload", [False, True])
def test_nothing_is_stored_while_a_request_goes_on_that_has_missed_a_step(lazy_offload):
    """Its worker may lack the ids of its blocks, and write into those of another request."""
    engine = engine_of(lazy_offload=lazy_offload)
    missed = engine.add(range(200, 210), 60)
    engine.step()
    interrupt_planning(engine)
    for prompt in [range(first, first + 57) for first in range(300, 306)] + [PROMPT]:
        beside = engine.add(prompt, 2)
        while not beside.finished:
            engine.step()
    assert not missed.finished
    assert not any(map(len, engine.world.stores))
    engine.drain()
    engine.add(PROMPT, 2)
    assert engine.schedule().work[0].begin == 0
    assert lazy_offload or restored(engine) == 56


def test_no_store_starts_after_a_dropped_step_although_its_own_step_has_come():
    steps = Steps()
    store = SimpleNamespace(kind=LeaseKind.STORE, is_open=True, block_count=1)
    steps.plan("received", [], 0.0, tokens=4)
    steps.receive(1.0)
    steps.add(store, 1)
    steps.plan("lost", [], 1.0, tokens=4)
    steps.drop(1)
    assert steps.take_ready(computes=False) == []
    steps.has_dropped_step = False
    assert steps.take_ready(computes=False) == [store]


def test_a_scheduler_of_another_class_stores_nothing_after_a_missing_step():
    engine = engine_of(has_foreign_scheduler=True)
    restored(engine, range(100, 157))
    assert restored(engine, range(100, 157)) == 56
    request = engine.add(PROMPT, 2)
    engine.schedule()
    engine._batches.clear()
    engine.abort(request.request_id)
    assert [restored(engine), restored(engine)] == [0, 0]
