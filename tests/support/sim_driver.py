# SPDX-License-Identifier: Apache-2.0
"""Short ways to use the scenarios of ``tests/soak`` in a test."""

import random
from typing import Any, Final

from soak.engine import ScenarioEngine, open_world
from soak.generator import draw, draw_actions
from soak.runner import Outcome, run
from soak.scenario import FAULTS, Action, Feature, Scenario

from lab.sim.engine import SimEngine
from lab.sim.faults import CALM
from lab.sim.models import SimModel

ROUGH: Final = (
    FAULTS - {Feature.EXCLUSIVE_POOL, Feature.FAILED_STEPS, Feature.SQUEEZES, Feature.LONG_PAUSES}
) | {Feature.ABORTS, Feature.REUSED_IDS, Feature.SPLIT_STEPS, Feature.FORGETTING}
"""Plain requests, and every fault of a pool."""


def run_random(seed: int, *, actions: int = 24, **fixed: Any) -> Outcome:
    """Runs a short scenario. ``fixed`` has further arguments of ``draw``."""
    return run(draw(seed, actions=actions, is_quick=True, **fixed))


def rough_actions(source: random.Random, count: int) -> list[Action]:
    return draw_actions(source, count, ROUGH)


def rough_engine(model: SimModel, seed: int, *more: Feature) -> ScenarioEngine:
    """Returns an engine of a model that the test has built, ready for ``apply``."""
    scenario = Scenario(options=model.options, features=ROUGH.union(more), seed=seed)
    return ScenarioEngine(scenario, open_world(scenario, model))


def settle(engine: SimEngine) -> None:
    """Ends all faults, lets the engine finish, checks that nothing is left, and closes it."""
    engine.world.faults.plan = CALM
    for pool in engine.site.pools:
        pool.revive(for_good=True)
    engine.drain()
    engine.close()
