# SPDX-License-Identifier: Apache-2.0
"""Runs simulated engines through random sequences of requests, steps, resets and faults.

The simulation (``sim``) checks every step:

* Forward passes read the KV that the model would have computed.
* Stored objects match their keys.
* No block is reused while it is pinned.
* Workers answer each transfer once.
* No KV from before a reset is used after it, and no store makes a reset fail.
* vLLM's own assertions hold.
* Once the faults stop, all work ends and nothing is left.
"""

import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule
from sim_actions import Action, ActionKind, apply
from sim_driver import run, run_random, settle
from sim_scenarios import actions, engine_options, numbers, seeds

from umbp.sim.engine import SimEngine
from umbp.sim.faults import LATE_ARRIVALS
from umbp.sim.models import (
    EngineOptions,
    sim_model,
)
from umbp.sim.site import SimWorld

pytestmark = pytest.mark.usefixtures("quiet_simulation")

EXAMPLES = settings.default.max_examples
# A scenario takes a few milliseconds, so the nightly run has time for many more.
MANY_EXAMPLES = EXAMPLES * 5 if EXAMPLES >= 20_000 else EXAMPLES


@settings(max_examples=MANY_EXAMPLES)
@given(seed=seeds)
def test_a_scenario_drawn_from_one_seed(seed: int) -> None:
    """Tries many scenarios fast. To replay a failure, call ``run_random(seed)``."""
    run_random(seed)


@settings(max_examples=max(20, EXAMPLES // 2))
@given(engine_options(), st.lists(actions, min_size=8, max_size=40), seeds)
def test_a_scenario_of_drawn_actions(
    options: EngineOptions, scenario: list[Action], seed: int
) -> None:
    """Tries fewer scenarios, but shrinks a failure to a short list of actions."""
    run(options, scenario, seed=seed)


class EngineMachine(RuleBasedStateMachine):
    """Tries the same actions as rules, each only in states in which it has an effect."""

    engine: SimEngine

    @initialize(options=engine_options(), seed=seeds)
    def start(self, options: EngineOptions, seed: int) -> None:
        self.engine = SimEngine(SimWorld(sim_model(options), seed=seed, capacity_objects=64))
        self.engine.world.faults.plan = LATE_ARRIVALS

    def act(self, kind: ActionKind, number: int = 0) -> None:
        apply(self.engine, Action(kind, number))
        if self.engine.stopped:
            note("a pool has stalled, so the engine has stopped")

    @rule(number=numbers)
    def add(self, number: int) -> None:
        self.act(ActionKind.ADD, number)

    @precondition(lambda self: any(one.finished for one in self.engine.requests))
    @rule(number=numbers)
    def reuse_id(self, number: int) -> None:
        self.act(ActionKind.REUSE_ID, number)

    @precondition(lambda self: self.engine.live())
    @rule(number=numbers)
    def abort(self, number: int) -> None:
        self.act(ActionKind.ABORT, number)

    @precondition(lambda self: self.engine.has_work())
    @rule(number=numbers)
    def step(self, number: int) -> None:
        self.act(ActionKind.STEP, number)

    @precondition(lambda self: self.engine.pending < self.engine.depth)
    @rule()
    def schedule(self) -> None:
        self.act(ActionKind.SCHEDULE)

    @precondition(lambda self: self.engine.pending)
    @rule(completes=st.booleans(), stage=st.integers(0, 2))
    def go_on(self, completes: bool, stage: int) -> None:
        self.act(ActionKind.COMPLETE if completes else ActionKind.EXECUTE, stage)

    @rule(
        kind=st.sampled_from((ActionKind.FORGET, ActionKind.RESET, ActionKind.RESET_RUNNING)),
        number=numbers,
    )
    def empty(self, kind: ActionKind, number: int) -> None:
        self.act(kind, number)

    @precondition(lambda self: any(one.finished for one in self.engine.requests))
    @rule(number=numbers)
    def restore(self, number: int) -> None:
        self.act(ActionKind.RESTORE, number)

    @rule(
        kind=st.sampled_from(
            (ActionKind.LOADS, ActionKind.STORES, ActionKind.LOOKUPS, ActionKind.EVICTIONS)
        ),
        number=numbers,
    )
    def plan_faults(self, kind: ActionKind, number: int) -> None:
        self.act(kind, number)

    @rule(number=numbers)
    def evict(self, number: int) -> None:
        self.act(ActionKind.EVICT, number)

    @rule(number=numbers)
    def revive(self, number: int) -> None:
        self.act(ActionKind.REVIVE, number)

    @rule(number=numbers)
    def fail(self, number: int) -> None:
        self.act(ActionKind.FAIL, number)

    @rule(number=numbers)
    def wait(self, number: int) -> None:
        self.act(ActionKind.WAIT, number)

    def teardown(self) -> None:
        if hasattr(self, "engine"):
            settle(self.engine)


TestEngineMachine = EngineMachine.TestCase
TestEngineMachine.settings = settings(max_examples=max(20, EXAMPLES // 5), stateful_step_count=30)
