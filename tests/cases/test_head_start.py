# SPDX-License-Identifier: Apache-2.0
"""While requests run, a short load begins one step before its prompt.

No request waits more than that one step.
"""

import random

import attrs
import pytest
from soak.engine import ScenarioEngine, open_world
from soak.head_starts import HeadStartsAreShort
from soak.models import FAMILIES, model_of, plan_of, request_blocks
from soak.scenario import Scenario

from umbp.connector.vllm_compat.engine import reports_in_one_step
from umbp.fsm import Wait
from umbp.sim.layers import _SimLoad
from umbp.sim.models import EngineOptions, ModelKind
from umbp.sim.releases import vllm_is_before

pytestmark = pytest.mark.usefixtures("quiet_simulation")

POLLS = not vllm_is_before(0, 35)
ROOMY = EngineOptions(
    load_overlap=True,
    num_blocks=600,
    max_tokens=256,
    step_tokens=48,
    timeout_ms=30_000,
    lookup_timeout_ms=1000,
    async_scheduling=POLLS,
    transfer_polling=POLLS,
)
STORED = 6


class Chats:
    """An engine that has conversations only in its pool, and knows how long a load takes."""

    def __init__(self, scenario=None, *, gives_head_starts=True, **options):
        scenario = scenario or Scenario(options=attrs.evolve(ROOMY, **options))
        scenario = attrs.evolve(scenario, copy_s=0.0005, arrival_s=0.0, lookup_s=0.0001)
        self.engine = engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
        self.side = engine.connector.scheduler_side
        self.unit = engine.world.model.prompt_unit if scenario.family else 16
        if not gives_head_starts and self.side._overlap is not None:
            self.side._overlap.reports_in_one_step = False
        else:
            engine.watchers.append(HeadStartsAreShort(engine))
        for numbers in (range(STORED), [0], [0]):
            for number in numbers:
                self.turn(number)
                engine.drain()
            engine.forget()
        self.before, self.starts, self.steps = engine.counters(), {}, 0

    def text(self, seed, tokens):
        return random.Random(seed).choices(range(3, 500), k=tokens)

    def turn(self, number, answer=1, **fields):
        return self.engine.add(self.text(number, 2 * self.unit + 3), answer, **fields)

    def miss(self, tokens, answer=1, **fields):
        return self.engine.add(self.text(f"{len(self.engine.requests)}", tokens), answer, **fields)

    def decode(self, count=2, answer=30):
        requests = [self.miss(3, answer) for _ in range(count)]
        while not all(one.received for one in requests):
            self.step()
        self.steps = 0
        return self

    def step(self):
        """Plans one step, and launches it before it takes the last one's result, as vLLM does."""
        engine = self.engine
        if engine.may_schedule():
            for work in engine.schedule().work:
                self.starts.setdefault(work.request_id, self.steps)
            engine.execute()
        if engine.pending == engine.depth or (engine.pending and not engine.may_schedule()):
            engine.complete()
        engine.world.clock.advance(engine.scenario.step_s)
        self.steps += 1

    def waits(self, requests):
        """Returns the first step that computes each request. Then lets all end."""
        while not all(one.request_id in self.starts for one in requests):
            self.step()
            assert self.steps < 500
        self.engine.drain()
        return [self.starts[one.request_id] for one in requests]

    def modes(self):
        counters = self.engine.counters()
        return [counters[one] - self.before[one] for one in ("loads_in_step", "loads_head_start")]


@pytest.mark.parametrize("options", [{}, {"ranks": 2}, {"async_scheduling": False}], ids=str)
def test_a_turn_waits_one_step_however_late_its_kv_comes(options):
    chats = Chats(**options).decode()
    chats.engine.plan(arrival_s=(1.0, 1.0))
    assert chats.waits([chats.turn(1), chats.turn(2)]) == [1, 1]
    assert chats.modes() == [0, 2]


def test_a_burst_at_an_idle_engine_runs_at_once():
    chats = Chats()
    assert chats.waits([chats.turn(1), chats.miss(5), chats.turn(2)]) == [0, 0, 0]
    assert chats.modes() == [2, 0]


def test_no_later_prompt_fills_the_steps_before_a_turn():
    chats = Chats().decode()
    requests = [chats.miss(5), chats.turn(1), chats.miss(200)]
    chats.step()
    assert chats.side.core.requests[requests[2].request_id].wait is Wait.HEAD_START
    assert chats.waits(requests) == [0, 1, 1]


def test_no_later_request_takes_the_last_place():
    chats = Chats(max_requests=3).decode()
    turn, other = chats.waits([chats.turn(1), chats.miss(5, answer=20)])
    assert 1 == turn < other


def test_a_queue_waits_one_step_in_all():
    chats = Chats(max_requests=16).decode()
    requests = [one for number in range(4) for one in (chats.turn(number), chats.miss(3))]
    assert chats.waits(requests) == [1] * 8
    assert chats.modes() == [3, 1]


def test_a_request_that_waits_for_its_lookup_is_no_queue():
    chats = Chats(lookup_async=True).decode()
    chats.waits([chats.turn(1)])
    assert chats.modes() == [0, 1]


def test_urgent_turns_in_every_step_do_not_starve_a_request():
    chats = Chats(has_priorities=True).decode()
    late = chats.miss(5, priority=1)
    for number in range(STORED):
        chats.turn(number)
        chats.step()
    assert chats.waits([late]) == [1]


def test_a_short_load_does_not_queue_behind_a_long_one(monkeypatch):
    chats, urgent, load = Chats().decode(), [], _SimLoad.load

    def note(*given, is_urgent, **named):
        urgent.append(is_urgent)
        return load(*given, is_urgent=is_urgent, **named)

    monkeypatch.setattr(_SimLoad, "load", note)
    chats.waits([chats.turn(1)])
    assert urgent == [True]


def test_only_the_short_loads_that_hide_together_are_reported_at_once(monkeypatch):
    chats = Chats().decode()
    planner = chats.side._overlap
    monkeypatch.setattr(planner._steps, "predict_s", lambda _: 0.0)
    monkeypatch.setattr(planner.rate, "predict_s", lambda blocks: 0.004 * bool(blocks))
    for number in range(3):
        chats.turn(number)
    loads = chats.engine.schedule().metadata.loads
    assert [one.overlap.next_step for one in loads] == [True, True, False]
    chats.engine.drain()


def test_a_load_that_a_rank_cannot_pin_holds_up_nobody():
    chats = Chats(ranks=2).decode()
    chats.engine.workers.connectors[1].worker_side.may_refuse = True
    _, other = chats.waits([chats.turn(1), chats.miss(5)])
    assert (other, chats.modes()) == (0, [0, 0])


def test_a_head_start_of_two_steps_is_not_given():
    chats = Chats(async_scheduling=True).decode()
    assert reports_in_one_step(chats.engine.world.model.vllm_config) == POLLS
    assert chats.waits([chats.turn(1)]) == [int(POLLS)]


def burst(scenario, seed, *, gives_head_starts):
    """Returns when each of some turns and new prompts starts, and the engine's modes of loads."""
    chats, chance = Chats(scenario, gives_head_starts=gives_head_starts), random.Random(seed)
    chats.decode(answer=12)
    requests = []
    for number in range(STORED):
        fields = {"answer": chance.randint(1, 6), "priority": chance.randrange(2)}
        if number and chance.random() < 0.4:
            requests.append(chats.miss(chance.choice((3, 3 * chats.unit)), **fields))
        else:
            fields["priority"] *= bool(number)
            requests.append(chats.turn(number, **fields))
    return chats.waits(requests), chats.modes()


def compare(scenario, seeds):
    for seed in seeds:
        plain, plain_modes = burst(scenario, seed, gives_head_starts=False)
        ours, modes = burst(scenario, seed, gives_head_starts=True)
        assert max(new - old for new, old in zip(ours, plain, strict=True)) <= 1, (ours, plain)
        assert sum(modes) >= sum(plain_modes), "a hit is lost"
        assert modes[1] > plain_modes[1] if plain_modes[0] else ours == plain


LIMITS = [
    {},
    {"max_requests": 4},
    {"has_priorities": True, "step_tokens": 16},
    {"chunk_tokens": 8, "step_tokens": 24},
    {"ranks": 2, "hash_lookahead_tokens": int(POLLS)},
]


@pytest.mark.slow
@pytest.mark.parametrize("limits", LIMITS, ids=str)
@pytest.mark.parametrize("kind", ModelKind)
def test_no_request_of_a_burst_starts_more_than_one_step_later(kind, limits):
    ahead = POLLS and kind is not ModelKind.HYBRID
    options = attrs.evolve(ROOMY, kind=kind, async_scheduling=ahead, **limits)
    compare(Scenario(options=options), range(2))


@pytest.mark.slow
@pytest.mark.skipif(vllm_is_before(0, 35), reason="needs vLLM's plans for real models")
@pytest.mark.parametrize("family", FAMILIES)
def test_nor_does_one_with_a_real_models_cache(family):
    plan = plan_of(family)
    unit = plan["groups"][0].kv_cache_config.cache_hit_alignment_tokens
    options = attrs.evolve(
        ROOMY,
        ranks=plan.get("ranks", 1),
        context_ranks=plan.get("context_ranks", 1),
        head_copies=max([1, *plan["groups"][0].head_copies.values()]),
        pp_size=len(plan["groups"]),
        hash_lookahead_tokens=plan.get("hash_lookahead_tokens") or 0,
        max_tokens=4 * unit,
        step_tokens=max(32, 2 * unit),
        match_unit=None,
    )
    scenario = Scenario(options=options, family=family, has_drafter="drafter" in plan)
    options = attrs.evolve(options, num_blocks=1 + 10 * request_blocks(scenario))
    compare(attrs.evolve(scenario, options=options), [0])
