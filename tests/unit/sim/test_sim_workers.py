# SPDX-License-Identifier: Apache-2.0
"""The simulated workers fail where vLLM's would, and only there."""

import attrs
import pytest
from vllm.config import SpeculativeConfig

from lab.releases import vllm_is_before
from lab.sim import connector as sim_connector
from lab.sim.engine import SimEngine
from lab.sim.layers import LAYERS
from lab.sim.memory import NULL_BLOCK, OracleError, RankMemory, Work
from lab.sim.models import EngineOptions, ModelKind, SimGroup, sim_model
from lab.sim.site import SimWorld
from lab.sim.text import text_of
from umbp.connector.worker.side import WorkerSide
from umbp.fsm.jobs import JobState

pytestmark = pytest.mark.usefixtures("quiet_simulation")

PROMPT = tuple(range(17))
STATE, ATTENTION = SimGroup(4, True, None), SimGroup(4, False, None)


def engine_of(*, drafts=0, **options):
    model = sim_model.__wrapped__(EngineOptions(**{"max_pinned_percent": 100, **options}))
    for config in (model.vllm_config, *model.rank_configs) if drafts else ():
        config.speculative_config = SpeculativeConfig(method="ngram", num_speculative_tokens=drafts)
    return SimEngine(SimWorld(model))


def memory_of(*groups):
    return RankMemory(groups, 8, 0, dict.fromkeys(range(len(groups)), 0))


def work_of(begin, end, *tables, **drafts):
    return Work("one", text_of(PROMPT), begin, end, tables, **drafts)


def record(connector, *hooks):
    """Returns a list that gets the name of each call of these hooks."""
    calls = []
    for name in hooks:
        hook = getattr(connector, name)
        setattr(connector, name, lambda *args, n=name, h=hook: calls.append(n) or h(*args))
    return calls


# ---------------------------------------------------------------- block tables


def test_a_block_that_the_scheduler_replaces_in_place_does_not_reach_the_workers():
    engine = engine_of()
    request = engine.add(PROMPT[:5], 8)
    engine.step()
    manager = engine.scheduler.kv_cache_manager
    blocks = manager.coordinator.single_type_managers[0].req_to_blocks[request.request_id]
    old, (blocks[1],) = blocks[1], manager.block_pool.get_new_blocks(1)
    # The scheduler's own table is right, because the new block has all that the old one had.
    memory = engine.site.memories[0]
    memory.write(blocks[1].block_id, memory.read(old.block_id))
    memory.scribble(old.block_id)
    with pytest.raises(OracleError, match=f"block {old.block_id} of group 0 is not the KV"):
        engine.step()


def test_a_load_may_take_a_block_that_a_workers_table_names_below_the_window():
    engine = engine_of(kind=ModelKind.SLIDING, load_overlap=True)
    engine.add(PROMPT, 4)
    engine.step()
    table = engine.schedule().work[0].table[0]
    (layers,) = engine.site.layers
    assert table[0] != NULL_BLOCK
    layers.missing[table[0]] = set(LAYERS)
    engine.complete()
    layers.missing[table[2]] = set(LAYERS)
    with pytest.raises(OracleError, match=f"block {table[2]} before it arrives"):
        engine.step()


# ---------------------------------------------------------------- the queue of the GPU


def load_into_blocks_of_a_running_step():
    """vLLM frees an aborted request's blocks while their step is under way."""
    engine = engine_of(async_scheduling=True)
    engine.scheduler.defer_block_free = False
    engine.add(PROMPT, 1)
    engine.drain()
    gone = engine.add([100], 1)
    engine.schedule()
    engine.abort(gone.request_id)
    engine.forget()
    engine.add(PROMPT, 1)
    assert engine.schedule().metadata.loads
    engine.execute()
    engine.execute()
    engine.world.clock.advance(0.1)
    engine.drain()
    return engine.counters()["tokens_restored"]


@pytest.mark.parametrize("is_fenced", [False, True])
def test_a_load_that_overtakes_a_step_is_found(monkeypatch, is_fenced):
    monkeypatch.setattr(sim_connector, "frees_wait_for_steps", lambda *_: not is_fenced)
    if is_fenced:
        assert load_into_blocks_of_a_running_step() == 16
    else:
        with pytest.raises(OracleError, match="while a step may use it"):
            load_into_blocks_of_a_running_step()


@pytest.mark.parametrize("drafts", [0, 2])
def test_a_store_that_overtakes_the_drafter_is_found(monkeypatch, drafts):
    """Without a drafter, the result of a step proves that its KV is written."""
    begin = WorkerSide._begin

    def begin_unfenced(side, job, fence):
        begin(side, job, None if job.state is JobState.STORING else fence)

    monkeypatch.setattr(WorkerSide, "_begin", begin_unfenced)
    engine = engine_of(drafts=drafts)
    engine.add(PROMPT, 1)
    if drafts:
        with pytest.raises(OracleError, match="wrong owner"):
            engine.drain()
    else:
        engine.drain()
        assert len(engine.world.stores[0]) == 4


# ---------------------------------------------------------------- the forward pass


def test_a_request_may_read_what_a_later_one_of_its_step_writes():
    engine = engine_of()
    requests = [engine.add(PROMPT, 2) for _ in range(2)]
    batch = engine.schedule()
    assert [work.begin for work in batch.work] == [0, 16]
    batch.work.reverse()
    engine.drain()
    assert [request.received for request in requests] == [2, 2]


@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID])
def test_a_request_whose_last_step_another_one_overwrites_is_found(kind):
    engine = engine_of(kind=kind)
    engine.add([1], 1)
    engine.add([2], 1)
    batch = engine.schedule()
    first, second = batch.work
    batch.work[1] = attrs.evolve(second, table=(first.table[0], *second.table[1:]))
    with pytest.raises(OracleError, match="request-0 on rank 0"):
        engine.execute()


def test_a_read_during_a_load_is_found_even_if_the_bytes_are_right():
    memory = memory_of(ATTENTION)
    memory.compute(work_of(0, 4, [1]), 0, poisoned=False)
    content = memory.read(1)
    memory.begin_load(2)
    memory.write(2, content)
    assert "while it is loaded" in memory.check(work_of(4, 5, [2, 3]))
    with pytest.raises(OracleError, match="copies block 2 while it is loaded"):
        memory.prepare((), [(2, 3)], ())
    memory.end_load(2)
    assert memory.check(work_of(4, 5, [2, 3])) is None


def test_a_load_into_the_null_block_is_found():
    with pytest.raises(OracleError, match="null block"):
        memory_of(ATTENTION).begin_load(NULL_BLOCK)


def test_attention_in_a_block_with_an_old_state_is_found():
    memory = memory_of(STATE, ATTENTION)
    memory.compute(work_of(0, 2, [1], [2]), 0, poisoned=False)
    swapped = work_of(0, 2, [2], [1])
    with pytest.raises(OracleError, match="has not zeroed block 1"):
        memory.launch(swapped)
    memory.prepare([1], (), ())
    memory.launch(swapped)


def test_copies_that_race_are_found():
    memory = memory_of(STATE)
    with pytest.raises(OracleError, match="block 3 twice at once"):
        memory.prepare((), [(1, 3), (2, 3)], ())
    for block_id in (1, 2):
        memory.compute(work_of(0, 4, [block_id]), 0, poisoned=False)
    with pytest.raises(OracleError, match="from and into block 1"):
        memory.prepare((), (), [work_of(4, 5, [1, 3]), work_of(4, 5, [2, 1])])


def test_the_states_of_drafts_overwrite_the_blocks_after_the_running_one():
    memory = memory_of(STATE)
    memory.compute(work_of(0, 4, [3]), 0, poisoned=False)
    other = work_of(0, 4, [3])
    assert memory.check(other, is_computed=True) is None
    memory.launch(work_of(1, 2, [1, 2, 3], rejected=2))
    assert "loses its state" in memory.check(other, is_computed=True)


# ---------------------------------------------------------------- the order of the hooks

ENDS = ("wait_for_save", "get_transfer_results", "clear_connector_metadata")


@pytest.mark.parametrize("drafts", [0, 2])
def test_with_a_drafter_the_results_come_before_the_stores(drafts):
    engine = engine_of(drafts=drafts, pp_size=2)
    early, last = (record(connector, *ENDS) for connector in engine.workers.connectors)
    engine.add(PROMPT, 1)
    engine.schedule()
    engine.execute(0)
    engine.execute(1)
    save, results, clear = ENDS
    assert last == ([results, save, clear] if drafts else [save, results, clear])
    assert early == ([results] if drafts and vllm_is_before(0, 34) else [save, results, clear])


def test_a_worker_may_poll_between_the_forward_pass_and_the_sampling():
    engine = engine_of(transfer_polling=True)
    hooks = "bind_connector_metadata", "get_transfer_results", "start_load_kv"
    calls = record(engine.workers.connectors[0], *hooks)
    engine.add(PROMPT, 12)
    engine.drain()
    assert " ".join(hooks) in " ".join(calls)
