# SPDX-License-Identifier: Apache-2.0
"""vLLM drops what a step has computed, and goes on. The recovery is vLLM's own.

The simulator checks each stored object, each block that is read, and that nothing is left.
"""

import itertools
from unittest import mock

import pytest

from lab.releases import hybrid_may_run_ahead, vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan, StepFailure, TransferFault
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.site import SimWorld
from umbp.errors import UsageError
from umbp.keys import PREFIX_BYTES

pytestmark = pytest.mark.usefixtures("quiet_simulation")

PROMPT = list(range(57))  # Three steps of at most 24 tokens.
FAILURES = [
    StepFailure(heard_ranks=ranks, keeps_results=keeps, recomputes=recomputes)
    for ranks, keeps, recomputes in itertools.product((0, 1, 2), (True, False), (True, False))
]


def engine_of(**options):
    options = {"ranks": 2, "num_blocks": 60, "max_pinned_percent": 100, **options}
    return SimEngine(SimWorld(sim_model(EngineOptions(**options)), capacity_objects=4000))


def restored(engine, prompt=PROMPT):
    engine.drain()
    engine.forget()
    before = engine.counters()["tokens_restored"]
    request = engine.add(prompt, 2)
    engine.drain()
    assert request.received == 2
    return engine.counters()["tokens_restored"] - before


def fail(engine, failure):
    while engine.may_schedule():
        engine.schedule()
    engine.fail(failure)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ModelKind)
@pytest.mark.parametrize("runs_ahead", [False, True])
def test_a_failed_step_leaves_no_kv_and_the_engine_stores_again(kind, runs_ahead):
    if runs_ahead and kind is ModelKind.HYBRID and not hybrid_may_run_ahead():
        pytest.skip("this vLLM caches a wrong state with asynchronous scheduling")
    for failure in FAILURES:
        engine = engine_of(kind=kind, async_scheduling=runs_ahead)
        engine.add(PROMPT, 2)
        engine.step()
        fail(engine, failure)
        restored(engine)
        assert restored(engine) == 56, failure
        assert engine.counters()["leases_stalled"] == 0


def test_the_steps_before_a_failed_one_stay_stored():
    engine = engine_of()
    engine.add(PROMPT, 2)
    engine.step()
    fail(engine, StepFailure(heard_ranks=2))
    assert restored(engine) == 24


def test_a_deferred_store_takes_nothing_from_a_step_that_may_still_fail():
    """An aborted request frees its blocks at once if the engine runs one step at a time."""
    engine = engine_of(ranks=1, lazy_offload=True, max_tokens=64, num_blocks=20)
    request = engine.add(PROMPT, 2)
    engine.schedule()
    engine.abort(request.request_id)
    batch = engine.schedule()
    assert engine.counters()["lazy_stores_started"] == 1
    assert batch.metadata.stores == []
    engine.fail(StepFailure(heard_ranks=1))
    assert restored(engine) == 0


def test_the_blocks_of_a_request_that_was_aborted_in_a_failed_step_leave_the_cache():
    """vLLM itself evicts only those of running requests."""
    engine = engine_of()
    request = engine.add(PROMPT, 2)
    engine.schedule()
    engine.abort(request.request_id)
    engine.fail(StepFailure(heard_ranks=2))
    again = engine.add(PROMPT, 2)
    engine.drain()
    assert again.received == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"load_async": False}, {"load_overlap": True}, {"async_scheduling": True}],
    ids=str,
)
@pytest.mark.parametrize("polls", [False, True])
def test_a_load_ends_whenever_a_step_fails(options, polls):
    """Its plan, its early report or its result may be lost, on one rank or on both."""
    for failure, steps in itertools.product(FAILURES, range(4)):
        engine = engine_of(transfer_polling=polls, **options)
        restored(engine)
        restored(engine)  # Overlap needs the time of one load.
        engine.forget()
        request = engine.add(PROMPT, 8)
        for _ in range(steps):
            engine.step()
        engine.world.clock.advance(0.05 * (steps % 2))
        fail(engine, failure)
        engine.drain()
        assert request.aborted or request.received == 8
        assert engine.counters()["leases_stalled"] == 0, (failure, steps)


@pytest.mark.slow
@pytest.mark.parametrize("first", FAILURES[::2])
def test_the_step_after_a_failed_one_may_fail_too(first):
    for second, steps in itertools.product(FAILURES[::2], range(3)):
        engine = engine_of()
        restored(engine)
        engine.forget()
        engine.add(PROMPT, 2)
        engine.add(range(100, 157), 2)
        engine.step()
        engine.world.clock.advance(0.05)
        fail(engine, first)
        for _ in range(steps):
            engine.step()
        fail(engine, second)
        assert restored(engine) == 56
        assert engine.counters()["leases_stalled"] == 0


def test_a_step_that_is_skipped_without_a_word_counts_as_lost():
    engine = engine_of()
    request = engine.add(PROMPT, 2)
    engine.schedule()
    engine._batches.clear()
    engine.abort(request.request_id)
    assert restored(engine) == 0
    assert restored(engine) == 56


def test_a_scheduler_that_shows_no_results_is_named():
    engine = engine_of()
    del engine.scheduler.update_from_output  # Only umbp's patch.
    engine.add(PROMPT, 2)
    with pytest.raises(UsageError, match="get results in update_from_output"):
        engine.drain(max_steps=2000)


def test_a_scheduler_need_not_ask_for_events():
    engine = engine_of()
    engine.connector.take_events = list
    assert [restored(engine), restored(engine)] == [0, 56]


@pytest.mark.parametrize("runs_ahead", [False, True])
def test_a_window_that_begins_after_a_failed_load_is_not_stored(runs_ahead):
    """The second request hits what the first computes from the load, and has no block of it."""
    sibling = Sibling(load_async=False, load_percent=100, fail_percent=100)
    engine = engine_of(
        kind=ModelKind.SLIDING, sibling=sibling, step_tokens=128, async_scheduling=runs_ahead
    )
    other = engine.scheduler.connector.sub_connectors[1]
    first, second = engine.add(range(33), 1), engine.add(range(49), 1)
    other._offers = {first.request_id: range(8)}
    batch = engine.schedule()
    (load,), (_, reader) = batch.sibling_loads, batch.work
    assert reader.begin == 32
    assert load.lost
    assert not reader.has_any(load.lost)
    wrong = second.source.block_hashes[8:]
    engine.drain()
    assert second.finished
    stored = {key[PREFIX_BYTES:] for store in engine.world.stores for key in store}
    assert stored.isdisjoint(wrong)
    # Since 0.36, vLLM computes the first prompt again from its start. No checkpoint needs block 0.
    assert stored == set(() if vllm_is_before(0, 36) else first.source.block_hashes[1:8])


@pytest.mark.parametrize("waiting", [1, 2])
def test_only_one_request_caches_the_blocks_of_a_failed_load_again(waiting):
    """vLLM rewinds the request that runs, and also one that waits for a load behind its blocks."""
    sibling = Sibling(load_async=False, load_percent=100, fail_percent=100)
    engine = engine_of(sibling=sibling, step_tokens=128)
    other = engine.scheduler.connector.sub_connectors[1]
    prompts = [[*range(17), *[100 + number] * 40] for number in range(waiting)]
    with mock.patch.object(other, "on_new_request"):
        assert [restored(engine, prompt) for prompt in prompts] == [0, 16][:waiting]
        restored(engine, range(9))  # A request without any valid block would give up all blocks.
        first, *later = (engine.add(prompt, 2) for prompt in (range(17), *prompts))
    first.source.kv_transfer_params = {"max_load_tokens": 0}
    other._offers = {first.request_id: range(16)}
    (load,) = engine.schedule().sibling_loads
    for request in later:
        assert request.source.status.name == "WAITING_FOR_REMOTE_KVS"
        (blocks,) = engine.scheduler.kv_cache_manager.get_block_ids(request.request_id)
        assert load.lost[0] in blocks
    engine.drain()
    assert all(request.finished for request in (first, *later))
    with mock.patch.object(other, "on_new_request"):
        assert [restored(engine, prompt) for prompt in prompts] == [56] * waiting


def test_a_window_starts_over_if_another_connector_has_loaded_a_part_of_it():
    sibling = Sibling(load_percent=100, fail_percent=100)
    engine = engine_of(kind=ModelKind.SLIDING, sibling=sibling)
    request = engine.add(PROMPT, 2)
    engine.drain()
    assert request.received == 2


@pytest.mark.skipif(vllm_is_before(0, 36), reason="these engines load between steps")
@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.SLIDING])
@pytest.mark.parametrize("options", [{}, {"async_scheduling": True}, {"pp_size": 2}], ids=str)
def test_any_engine_with_one_group_recovers_from_its_own_load_in_a_step(kind, options):
    engine = engine_of(kind=kind, load_async=False, **options)
    assert [restored(engine), restored(engine)] == [0, 56]
    engine.forget()
    engine.world.faults.plan = FaultPlan(loads=(TransferFault.LOST,))
    requests = [engine.add([*PROMPT, *tail], 4) for tail in ([], range(100, 120))]
    batch = engine.schedule()
    assert [plan.synchronous for plan in batch.metadata.loads] == [True]
    engine.drain()
    assert [one.received for one in requests] == [4, 4]
    assert engine.counters()["loads_failed"] > 0
