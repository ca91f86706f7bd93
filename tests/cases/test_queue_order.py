# SPDX-License-Identifier: Apache-2.0
"""vLLM's admission window and its priorities keep their order, on the real scheduler."""

import copy
import random

import attrs
import pytest
from bare_scheduler import BareScheduler
from held_pool import PATIENCE_S
from scheduler_rig import BLOCK_TOKENS
from vllm.config.lora import LoRAConfig

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.faults import FaultPlan
from lab.sim.models import EngineOptions, ModelKind, Sibling, sim_model
from lab.sim.site import SimWorld
from umbp.fsm import Wait

needs_window = pytest.mark.skipif(vllm_is_before(0, 34), reason="vLLM before 0.34 has no window")

PRIORITY = {"policy": "priority"}
WINDOW = {"cache_aware_admission_window": 64, "cache_aware_admission_threshold": 0.0}
ONE_LOAD = {"max_num_inflight_kv_loads": 1}
LIMITS = [ONE_LOAD, {"max_num_inflight_kv_loads": 8}]
if not vllm_is_before(0, 35):
    LIMITS.append({"max_async_kv_loads_per_step": 1})
ORDERS = [
    pytest.param(PRIORITY, id="priority"),
    pytest.param(WINDOW, id="window", marks=needs_window),
]


def text(seed, blocks=2):
    """A prompt with one token after its last block. A longer one of this seed begins with it."""
    return random.Random(seed).choices(range(3, 500), k=blocks * BLOCK_TOKENS + 1)


def keep(rig, *, in_pool=(), on_gpu=(), **fields):
    for at, tokens in enumerate(in_pool):
        rig.serve(f"in pool {at}", tokens, **fields)
    rig.forget_local()
    for at, tokens in enumerate(on_gpu):
        rig.serve(f"on GPU {at}", tokens, **fields)


def steps(rig, count=3):
    for _ in range(count):
        rig.step()


def starts(rig):
    """Runs all requests to their end, and returns their names in the order of their starts."""
    order = {}
    rig.pool.release()
    for _ in range(2000):
        if not rig.scheduler.has_requests():
            break
        order.update(dict.fromkeys(rig.step().num_scheduled_tokens))
    assert all(one.is_finished() for one in rig.requests.values())
    rig.check_at_rest()
    return list(order)


def wait_of(rig, name):
    return rig.side.core.requests[name].wait


# ---------------------------------------------------------------- the window and a limit on loads


@needs_window
@pytest.mark.parametrize("limit", LIMITS, ids=str)
@pytest.mark.parametrize("asynchronous", [False, True])
def test_the_window_admits_chats_first_under_a_limit_on_loads(make_rig, limit, asynchronous):
    rig = make_rig(requests=2, scheduler=WINDOW | limit, asynchronous=asynchronous)
    keep(rig, in_pool=[text("old")], on_gpu=[text(at, 2 + at) for at in range(3)])
    rig.add("short", [1, 2, 3])
    rig.add("old", text("old"))
    for at in range(4):
        rig.add(f"new {at}", text(f"new {at}"))
    for at in range(3):
        rig.add(f"chat {at}", text(at, 3 + at))
    assert starts(rig)[:4] == ["chat 2", "chat 1", "chat 0", "short"]
    assert rig.side.counters()["loads_settled"] == 1


@needs_window
@pytest.mark.parametrize("seed", range(12))
def test_a_limit_that_no_load_reaches_does_not_change_the_order(make_rig, seed):
    """Without the limit, vLLM has one queue, which umbp leaves alone. Some engines preempt."""
    orders = []
    for limit in ({}, ONE_LOAD):
        draw = random.Random(seed)
        window = WINDOW | {"cache_aware_admission_threshold": draw.choice([0.0, 0.0, 1.0])}
        rig = make_rig(requests=3, blocks=40, step_tokens=256, scheduler=window | limit)
        keep(rig, on_gpu=[text(at, 1 + at) for at in range(4)])
        for at in range(14):
            tokens = draw.choice([text(at % 4, 1 + at % 4), [], []]) + [at] * draw.choice([3, 40])
            rig.add(f"request {at}", tokens, outputs=draw.randint(1, 6))
        orders.append(starts(rig))
        rig.close()
    assert orders[0] == orders[1]


@needs_window
def test_a_preempted_chat_stays_ahead_of_the_prompts_that_it_has_passed(make_rig):
    rig = make_rig(requests=1, scheduler=WINDOW | ONE_LOAD)
    keep(rig, on_gpu=[text("chat")])
    rig.add("new", text("new"))
    chat = rig.add("chat", text("chat"), outputs=8)
    steps(rig)
    assert rig.scheduler.reset_prefix_cache(reset_running_requests=True)
    assert chat.num_preemptions == 1
    rig.step()
    assert len(rig.pool.loads) == 1


@needs_window
@pytest.mark.parametrize("loads", [1, 3])
def test_with_the_window_the_limit_holds_and_other_requests_pass(make_rig, loads):
    rig = make_rig(scheduler=WINDOW | {"max_num_inflight_kv_loads": loads})
    keep(rig, in_pool=map(text, range(5)), on_gpu=[text("chat")])
    rig.pool.holds_loads = True
    for at in range(5):
        rig.add(f"back {at}", text(at))
    steps(rig)
    others = [rig.add("short", [1, 2, 3]), rig.add("chat", text("chat", 3))]
    steps(rig)
    assert all(one.is_finished() for one in others)
    assert len(rig.pool.loads) == loads
    starts(rig)
    assert rig.side.counters()["loads_settled"] == 5


@needs_window
def test_with_the_window_a_load_still_begins_while_the_batch_is_full(make_rig):
    rig = make_rig(requests=1, scheduler=WINDOW | ONE_LOAD)
    keep(rig, in_pool=[text("back")])
    running = rig.add("running", text("running"), outputs=8)
    rig.step()
    rig.add("back", text("back"))
    steps(rig)
    assert (running.is_finished(), rig.side.counters()["loads_settled"]) == (False, 1)
    starts(rig)


@needs_window
@pytest.mark.parametrize("limit", [{}, ONE_LOAD], ids=str)
def test_no_lora_slot_is_owed_to_a_prompt_that_the_window_puts_last(make_rig, limit):
    rig = make_rig(requests=2, scheduler=WINDOW | limit)
    rig.scheduler.lora_config = LoRAConfig(max_loras=1)
    keep(rig, on_gpu=map(text, range(5)), lora=1)
    rig.add("new", text("new"), lora=2)
    for at in range(5):
        rig.add(f"chat {at}", text(at, 3), lora=1, outputs=2 if at else 20)
    steps(rig, 10)
    assert all(rig.requests[f"chat {at}"].is_finished() for at in range(1, 5))
    assert starts(rig) == ["chat 0", "new"]


# ---------------------------------------------------------------- urgent requests that wait


class HeldLookups:
    """Gives each lookup its answer at the next poll, or after ``is_held``. No thread is late."""

    def __init__(self, rig):
        client = rig.side._lookups
        self.is_held, self._kept, self._ask, self._answers = False, [], client.ask, client.answers
        client.ask, client.answers = self.ask, self.answers

    def ask(self, question):
        answer = self._ask(question)
        self._kept += [answer] if answer else self._answers(PATIENCE_S)

    def answers(self, wait_s=0.0):
        return [] if self.is_held else [self._kept.pop(0) for _ in range(len(self._kept))]


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize(("seq_slots", "passing"), [(1, 0), (3, 2)])
def test_a_lookup_does_not_cost_an_urgent_request_its_sequence_slot(
    make_rig, order, seq_slots, passing
):
    rig = make_rig(requests=seq_slots, scheduler=order, lookup_async=True)
    lookups = HeldLookups(rig)
    keep(rig, on_gpu=[text("chat")])
    lookups.is_held = True
    others = [rig.add(f"other {at}", [at], outputs=8, priority=1) for at in range(4)]
    rig.add("chat", text("chat", 4))
    steps(rig)
    assert wait_of(rig, "chat") is Wait.LOOKUP
    assert sum(one.num_output_tokens > 0 for one in others) == passing
    lookups.is_held = False
    starts(rig)


@pytest.mark.parametrize("order", [*ORDERS, pytest.param({}, id="fcfs")])
def test_a_request_that_is_as_urgent_passes_a_lookup(make_rig, order):
    rig = make_rig(requests=1, scheduler=order, lookup_async=True)
    lookups = HeldLookups(rig)
    lookups.is_held = True
    rig.add("first", text("first"))
    second = rig.add("second", [1])
    steps(rig)
    assert (wait_of(rig, "first"), second.is_finished()) == (Wait.LOOKUP, True)
    lookups.is_held = False
    starts(rig)


def test_an_urgent_request_that_shares_a_load_is_not_passed_by_later_loads(make_rig):
    rig = make_rig(requests=2, scheduler=PRIORITY)
    keep(rig, in_pool=[text("shared"), text("other")])
    rig.pool.holds_loads = True
    rig.add("loading", text("shared"), outputs=8, priority=1)
    rig.step()
    rig.add("other", text("other"), outputs=8, priority=1)
    rig.add("urgent", text("shared"))
    steps(rig)
    assert wait_of(rig, "urgent") is Wait.SHARED_LOAD
    assert starts(rig) == ["loading", "urgent", "other"]


@pytest.mark.parametrize(("priority", "is_served"), [(0, True), (1, False)])
def test_an_urgent_request_may_use_the_reserve_of_a_less_urgent_load(make_rig, priority, is_served):
    rig = make_rig(blocks=21, step_tokens=256, scheduler=PRIORITY)
    keep(rig, in_pool=[text("job")])
    rig.pool.holds_loads = True
    rig.add("job", text("job", 15), priority=1)
    rig.step()
    new = rig.add("new", text("new", 8), priority=priority)
    steps(rig)
    assert new.is_finished() == is_served
    starts(rig)


def test_an_urgent_load_leaves_the_reserve_of_a_less_urgent_one(make_rig):
    """Neither could be preempted, so both might wait for the blocks of the other."""
    rig = make_rig(blocks=21, step_tokens=256, scheduler=PRIORITY)
    keep(rig, in_pool=[text("job"), text("chat", 8)])
    rig.pool.holds_loads = True
    rig.add("job", text("job", 15), priority=1)
    rig.step()
    rig.add("chat", text("chat", 8))
    steps(rig)
    assert wait_of(rig, "chat") is Wait.RESERVED
    starts(rig)


@pytest.mark.parametrize("stores_are_slow", [False, True])
def test_an_urgent_request_still_preempts(make_rig, stores_are_slow):
    rig = make_rig(blocks=9, step_tokens=256, scheduler=PRIORITY)
    rig.pool.holds_stores = stores_are_slow
    job = rig.add("job", text("job", 3), outputs=60, priority=1)
    rig.step()
    urgent = rig.add("urgent", text("urgent", 3), outputs=40)
    steps(rig, 25)
    rig.pool.release()
    steps(rig, 20)
    assert (urgent.is_finished(), urgent.num_preemptions, job.num_preemptions) == (True, 0, 1)
    starts(rig)


# ---------------------------------------------------------------- other engines and flags


def with_flags(flags, **options):
    """Returns a simulated model whose scheduler has further fields of ``SchedulerConfig``."""
    model = sim_model(EngineOptions(**options))
    config = copy.copy(model.vllm_config)
    config.scheduler_config = copy.copy(config.scheduler_config)
    for name, value in flags.items():
        if not hasattr(config.scheduler_config, name):
            pytest.skip(f"this vLLM has no {name}")
        setattr(config.scheduler_config, name, value)
    return attrs.evolve(model, vllm_config=config)


def open_engine(model):
    return SimEngine(SimWorld(model, capacity_objects=4000))


def tokens_of(seed, count):
    return text(seed, 8)[:count]


ENGINES = {
    "hybrid": {"kind": ModelKind.HYBRID},
    "sliding windows": {"kind": ModelKind.WINDOW},
    "lookup_async": {"lookup_async": True},
    "load_async off": {"load_async": False},
    "pipeline": {"pp_size": 2},
    "second connector": {"sibling": Sibling(load_percent=0, fail_percent=0)},
    "foreign scheduler": {"has_foreign_scheduler": True},
}


@pytest.mark.usefixtures("quiet_simulation")
@pytest.mark.parametrize("kind", ENGINES)
def test_other_engines_keep_the_window_under_a_limit_on_loads(kind):
    model = with_flags(WINDOW | ONE_LOAD, num_blocks=200, max_requests=1, **ENGINES[kind])
    engine = open_engine(model)
    engine.add(tokens_of("old", 33), 1)
    engine.drain()
    engine.forget()
    for at in range(2):
        engine.add(tokens_of(at, 33), 1)
    engine.drain()
    later = [engine.add(tokens_of(seed, 33), 2) for seed in ("new", "old", "newer")]
    chats = [engine.add(tokens_of(at, 33) + tokens_of("turn", 9), 2) for at in range(2)]
    while not all(one.received for one in chats):
        assert not any(one.received for one in later)
        assert engine.steps < 200
        engine.step()
    engine.drain()
    assert engine.counters()["tokens_restored"] == 32
    engine.close()


def test_a_second_connector_keeps_urgent_requests_from_the_reserve(quiet_simulation):
    """That connector may park the urgent request, which would then never give its blocks back."""
    sibling = Sibling(load_percent=0, fail_percent=0)
    engine = open_engine(with_flags({}, num_blocks=24, has_priorities=True, sibling=sibling))
    engine.add(tokens_of("job", 9), 1)
    engine.drain()
    engine.forget()
    engine.world.faults.plan = FaultPlan(latency_s=(0.03, 0.03))
    engine.add(tokens_of("job", 70), 1, priority=1)
    engine.step()
    urgent = engine.add(tokens_of("urgent", 40), 1)
    engine.step()
    assert engine.connector.scheduler_side.core.requests[urgent.request_id].wait is Wait.RESERVED
    engine.drain()


FLAGS = [
    PRIORITY,
    WINDOW,
    WINDOW | ONE_LOAD,
    WINDOW | {"max_async_kv_loads_per_step": 1, "cache_aware_admission_threshold": 0.1},
    {"max_num_active_seqs": 2},
    {"max_num_scheduled_tokens": 16},
    {"long_prefill_token_threshold": 6},
    {"long_prefill_token_threshold": 2, "long_prefill_token_threshold_adaptive": True},
    {"enable_chunked_prefill": False},
    {"watermark": 0.85},
    {"watermark": 0.85, "scheduler_reserve_full_isl": False},
    {"prefill_schedule_interval": 3},
]


def plan_of(model, *, has_umbp):
    """Returns the tokens of each step for the same requests. The GPU evicts nothing."""
    engine = open_engine(model) if has_umbp else BareScheduler(model)
    scheduler, plan, draw = engine.scheduler, [], random.Random(0)
    plain, interval = scheduler.schedule, scheduler.scheduler_config.prefill_schedule_interval

    def schedule():
        output = plain(step % interval != 0)  # As a data-parallel engine throttles its prefills.
        plan.append({str(name): count for name, count in output.num_scheduled_tokens.items()})
        return output

    scheduler.schedule = schedule
    for step in range(150):
        for at in range(step in (0, 1, 2, 5, 9, 40, 41) and 3):
            name, priority = f"{step}.{at}", draw.randrange(3)
            prompt = tokens_of(draw.randrange(8), draw.choice([0, 0, 16])) + tokens_of(name, 7)
            if has_umbp:
                engine.add(prompt, 4, request_id=name, priority=priority)
            else:
                engine.add(name, prompt, 4, priority)
        engine.step()
    assert not scheduler.requests
    return [one for one in plan if one]


@pytest.mark.usefixtures("quiet_simulation")
@pytest.mark.parametrize("flags", FLAGS, ids=" ".join)
def test_with_nothing_to_restore_a_flag_gives_the_steps_of_vllm_alone(flags):
    sizes = {"num_blocks": 100, "max_requests": 6}
    alone = plan_of(with_flags(flags, **sizes), has_umbp=False)
    assert alone != plan_of(with_flags({}, **sizes), has_umbp=False)
    assert plan_of(with_flags(flags, **sizes), has_umbp=True) == alone
