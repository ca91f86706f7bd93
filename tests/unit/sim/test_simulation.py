# SPDX-License-Identifier: Apache-2.0
"""The simulation itself: it repeats itself, shares objects, and can find what is wrong."""

import attrs
import pytest
from sim_driver import run_random, settle

from lab.releases import vllm_is_before
from lab.sim.adapters import adapter_request
from lab.sim.engine import SimEngine
from lab.sim.faults import CALM, LATE_ARRIVALS, TransferFault
from lab.sim.memory import OracleError
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.requests import SimRequest
from lab.sim.site import SimWorld
from umbp.connector.worker.side import WorkerSide

pytestmark = pytest.mark.usefixtures("quiet_simulation")

PROMPT = list(range(34))


def world_of(kind: ModelKind = ModelKind.DENSE, **options: object) -> SimWorld:
    chosen = attrs.evolve(EngineOptions(kind=kind, num_blocks=40, max_pinned_percent=100))
    return SimWorld(sim_model(attrs.evolve(chosen, **options)))


def test_equal_seeds_take_equal_courses() -> None:
    assert run_random(7) == run_random(7)
    assert run_random(7).digest != run_random(8).digest


@pytest.mark.parametrize("kind", ModelKind)
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_second_engine_restores_what_the_first_has_stored(kind: ModelKind, ranks: int) -> None:
    world = world_of(kind, ranks=ranks)
    for restored in (False, True):
        engine = SimEngine(world)
        engine.add(PROMPT, 4)
        engine.drain()
        assert bool(engine.counters()["tokens_restored"]) is restored
        engine.close()


@pytest.mark.xslow
@pytest.mark.skipif(
    vllm_is_before(0, 34), reason="vLLM before 0.34 has no such hashes beside a connector"
)
@pytest.mark.parametrize("kind", ModelKind)
@pytest.mark.parametrize("lookahead", [1, 3])
def test_hashes_that_come_late_because_of_a_drafter_do_no_harm(
    kind: ModelKind, lookahead: int
) -> None:
    if kind is ModelKind.SLIDING and lookahead > 1:
        pytest.skip("vLLM's own search in a lone window reads past the hashes that exist")
    restored = 0
    for seed in range(40):
        if seed >= 4 and restored:  # Few scenarios restore recurrent state.
            break
        outcome = run_random(seed, kind=kind, hash_lookahead_tokens=lookahead)
        restored += outcome.counters["tokens_restored"]
    assert restored


@pytest.mark.xslow
@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.HYBRID])
def test_ranks_that_split_the_tokens_of_a_block_restore_them(kind: ModelKind) -> None:
    restored = 0
    for seed in range(40):
        if seed >= 8 and restored:  # Few scenarios restore recurrent state.
            break
        outcome = run_random(seed, kind=kind, ranks=4, context_ranks=2)
        restored += outcome.counters["tokens_restored"]
    assert restored


def test_a_read_of_a_spoilt_block_is_found() -> None:
    engine = SimEngine(world_of())
    engine.add(PROMPT, 8)
    work = engine.schedule().work[0]
    engine.complete()
    engine.site.memories[0].scribble(work.table[0][2])
    with pytest.raises(OracleError, match="is not the KV of tokens 8 to 12"):
        engine.drain()


def test_a_source_that_is_overwritten_before_its_store_ends_is_found() -> None:
    engine = SimEngine(world_of())
    engine.add(PROMPT, 1)
    work = engine.schedule().work[0]
    engine.complete()
    engine.schedule()
    engine.execute()
    engine.site.memories[0].scribble(work.table[0][0])
    with pytest.raises(OracleError, match="wrong owner"):
        engine.world.clock.advance(1.0)


def test_a_pin_that_is_given_back_early_is_found() -> None:
    engine = SimEngine(world_of())
    engine.world.faults.plan = attrs.evolve(CALM, stores=(TransferFault.HELD,))
    engine.add(PROMPT, 1)
    table = engine.schedule().work[0].table
    engine.complete()
    pool = engine.scheduler.kv_cache_manager.block_pool
    pool.free_blocks([pool.blocks[table[0][0]]] * 2)
    with pytest.raises(OracleError, match="1 pins and 0 references"):
        engine.step()


def loading(world: SimWorld) -> tuple[SimEngine, SimRequest]:
    """Brings an engine to where a load is said to have ended, and its last bytes are to come."""
    engine = SimEngine(world)
    engine.add(PROMPT, 1)
    engine.drain()
    engine.forget()
    world.faults.plan = attrs.evolve(LATE_ARRIVALS, arrival_s=(0.5, 0.5))
    request = engine.add(PROMPT, 1)
    while not engine.loads_arriving:
        engine.step()
    return engine, request


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_load_that_arrives_is_waited_for_by_the_step_that_reads_it(ranks: int) -> None:
    engine, request = loading(world_of(ranks=ranks))
    began_s = engine.world.clock.now()
    while not request.finished:
        engine.step()
    assert engine.world.clock.now() - began_s < 0.5
    assert engine.loads_arriving
    engine.drain()
    assert engine.counters()["loads_arriving"] == 1


def test_a_step_that_does_not_wait_for_a_load_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WorkerSide, "_order_arrivals", lambda self: None)
    engine, _ = loading(world_of())
    with pytest.raises(OracleError, match="is not the KV of tokens 4 to 8"):
        engine.drain()


def test_blocks_that_are_freed_before_a_load_has_arrived_are_found() -> None:
    engine, request = loading(world_of())
    engine.abort(request.request_id)
    (lease,) = engine.connector.scheduler_side.core.leases.values()
    pool = engine.scheduler.kv_cache_manager.block_pool
    pool.free_blocks([pool.blocks[lease.parts[0].block_ids[0]]])
    with pytest.raises(OracleError, match="is free while a load writes to it"):
        engine.step()


def test_a_pool_that_stalls_is_the_end_of_its_engine() -> None:
    engine = SimEngine(world_of())
    engine.world.faults.plan = attrs.evolve(CALM, stores=(TransferFault.HUNG,))
    engine.add(PROMPT, 60)
    engine.step()
    engine.step()
    engine.world.clock.advance(1.0)
    engine.step()
    assert engine.stopped


def test_an_engine_goes_on_without_a_load_that_is_left() -> None:
    world = world_of()
    engine = SimEngine(world)
    engine.add(PROMPT, 1)
    engine.drain()
    engine.forget()
    world.faults.plan = attrs.evolve(CALM, loads=(TransferFault.LEFT,))
    request = engine.add(PROMPT, 1)
    while not request.finished:
        engine.step()
    engine.step()  # The stalled pool refuses the store of the last step.
    counters = engine.counters()
    assert (counters["loads_stalled"], counters["leases_open"]) == (1, 1)
    assert counters["tokens_restored"] == 0
    settle(engine)
    assert engine.counters()["leases_open"] == 0


def test_what_is_held_goes_on_when_it_is_revived() -> None:
    engine = SimEngine(world_of())
    engine.world.faults.plan = attrs.evolve(CALM, stores=(TransferFault.HELD,))
    engine.add(PROMPT, 2)
    for _ in range(60):
        engine.step()
    assert engine.has_work()
    assert engine.counters()["leases_stalled"]
    settle(engine)
    assert engine.counters()["stores_settled"]


def test_ranks_that_hold_the_same_kv_keep_one_copy_of_it() -> None:
    """So the pool holds four times as many tokens."""
    objects = {}
    for kind in (ModelKind.DENSE, ModelKind.LATENT):
        world = world_of(kind, ranks=4, num_blocks=40)
        engine = SimEngine(world)
        for restored in (0, 40):
            engine.add(range(41), 1)
            engine.drain()
            assert engine.counters()["tokens_restored"] == restored
            engine.forget()
        objects[kind] = sum(len(store) for store in set(world.stores))
    assert objects == {ModelKind.DENSE: 40, ModelKind.LATENT: 10}


@pytest.mark.parametrize("kind", ModelKind)
def test_a_hit_needs_every_stage(kind):
    world = world_of(kind, ranks=2, pp_size=3, hosts=3, head_copies=2)
    engine = SimEngine(world)
    for store in dict.fromkeys(world.stores):
        store.evict(list(store))
        for restored in (0, 32):
            before = engine.counters()["tokens_restored"]
            engine.add(range(33), 1)
            engine.drain()
            engine.forget()
            assert engine.counters()["tokens_restored"] - before == restored
    assert engine.counters()["loads_failed"] == 0


def test_one_copy_of_heads_that_differ_is_found():
    model = sim_model(EngineOptions(ranks=4, head_copies=2))
    plan = attrs.evolve(model.ranks[0].plan, head_copies={"layer0": 4})
    ranks = tuple(attrs.evolve(rank, plan=plan) for rank in model.ranks)
    engine = SimEngine(SimWorld(attrs.evolve(model, ranks=ranks, notes={})))
    engine.add(PROMPT, 1)
    with pytest.raises(OracleError, match="wrong owner"):
        engine.drain()


def test_kv_of_the_base_model_is_wrong_for_an_adapter():
    engine = SimEngine(world_of(max_loras=1))
    base = engine.add(PROMPT, 1)
    engine.drain()
    tuned = engine.add(PROMPT, 1, lora_request=adapter_request(1))
    tuned.source.block_hashes[:] = base.source.block_hashes
    with pytest.raises(OracleError, match="is not the KV of tokens 0 to 4"):
        engine.drain()
