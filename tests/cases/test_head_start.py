# SPDX-License-Identifier: Apache-2.0
"""Only a long load gets a head start, and that delays no request, whether vLLM polls or not."""

import random

import attrs
import pytest
from soak.engine import ScenarioEngine, open_world
from soak.models import model_of
from soak.scenario import Scenario

from lab.releases import vllm_is_before
from lab.sim.models import EngineOptions
from lab.sim.options import Sibling

pytestmark = pytest.mark.usefixtures("quiet_simulation")

ROOMY = EngineOptions(
    load_overlap=True,
    num_blocks=600,
    max_tokens=256,
    step_tokens=96,
    timeout_ms=30_000,
    lookup_timeout_ms=1000,
    async_scheduling=True,
    transfer_polling=not vllm_is_before(0, 35),
)
ENGINES = {
    "alone": {},
    "two ranks": {"ranks": 2},
    "synchronous scheduling": {"async_scheduling": False},
    # vLLM polls no connector of a MultiConnector if one of them does not allow it.
    "beside a connector that vLLM cannot poll": {
        "sibling": Sibling(load_percent=0, fail_percent=0),
        "transfer_polling": False,
    },
}
STORED = 3


class Chats:
    """An engine with two running requests and stored chats. It knows how long a load takes."""

    def __init__(self, **options):
        scenario = Scenario(
            options=attrs.evolve(ROOMY, **options), copy_s=0.0005, arrival_s=0.0, lookup_s=0.0001
        )
        self.engine = engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
        self.planner = engine.connector.scheduler_side._overlap
        for numbers in (range(STORED), [0], [0]):
            for number in numbers:
                self.turn(number)
                engine.drain()
            engine.forget()
        self.before = engine.counters()
        running = [self.miss(3, answer=30) for _ in range(2)]
        while not all(one.received for one in running):
            self.step()

    def text(self, seed, tokens):
        return random.Random(seed).choices(range(3, 500), k=tokens)

    def turn(self, number):
        return self.engine.add(self.text(number, 35), 1)

    def miss(self, tokens, answer=1):
        return self.engine.add(self.text(f"{len(self.engine.requests)}", tokens), answer)

    def step(self):
        """Launches a step before it takes the last one's result, as vLLM does. Returns who runs."""
        engine, ids = self.engine, set()
        if engine.may_schedule():
            ids = {work.request_id for work in engine.schedule().work}
            engine.execute()
        if engine.pending == engine.depth or (engine.pending and not engine.may_schedule()):
            engine.complete()
        engine.world.clock.advance(engine.scenario.step_s)
        return ids

    def waits(self, *requests):
        """Returns the first step that computes each request. Then lets all end."""
        steps = [self.step() for _ in range(10)]
        self.engine.drain()
        return [[one.request_id in ids for ids in steps].index(True) for one in requests]

    def modes(self):
        counters = self.engine.counters()
        return [counters[one] - self.before[one] for one in ("loads_in_step", "loads_head_start")]


@pytest.mark.parametrize("engine", ENGINES)
def test_a_short_load_and_the_prompt_behind_it_start_at_once(engine):
    chats = Chats(**ENGINES[engine])
    assert chats.waits(chats.turn(1), chats.miss(5), chats.turn(2)) == [0, 0, 0]
    assert chats.modes() == [2, 0]


@pytest.mark.parametrize("engine", ENGINES)
def test_a_head_start_delays_no_request_more_than_a_load_between_steps(engine, monkeypatch):
    plain, chats = Chats(load_overlap=False, **ENGINES[engine]), Chats(**ENGINES[engine])
    monkeypatch.setattr(chats.planner, "_allows_in_step", False)
    turn, miss = chats.waits(chats.turn(1), chats.miss(5))
    assert chats.modes() == [0, 1]
    assert miss == 0 < turn <= plain.waits(plain.turn(1), plain.miss(5))[0]


def test_only_the_loads_that_hide_together_run_in_their_step(monkeypatch):
    chats = Chats()
    monkeypatch.setattr(chats.planner._steps, "predict_s", lambda _: 0.0)
    monkeypatch.setattr(chats.planner.rate, "predict_s", lambda blocks: 0.004 * bool(blocks))
    first, second, third = chats.waits(*map(chats.turn, range(3)))
    assert first == second == 0 < third
    assert chats.modes() == [2, 1]
