# SPDX-License-Identifier: Apache-2.0
"""Simulated engines whose layers arrive late, under aborts, preemptions, resets and faults.

``lab.sim.layers`` checks what each layer reads, and that no pin is left at rest.
"""

import inspect
from collections import Counter

import attrs
import pytest
from hypothesis import settings
from soak.generator import draw
from soak.runner import run
from soak.scenario import Action, ActionKind, Feature

from lab.sim.lookup import SimLookupClient
from lab.sim.models import ModelKind
from umbp.backends.base import LookupAnswer
from umbp.connector.scheduler.driver import CoreDriver
from umbp.fsm import Core, LoadPromised, LookupAnswered, ObjectsPinned

pytestmark = pytest.mark.usefixtures("quiet_simulation")

SCENARIOS = max(6, settings.default.max_examples // 10)
ENOUGH = max(8, settings.default.max_examples // 200)
"""Each situation must occur more often than this."""
OVERLAPS = {
    "load_overlap": True,
    "load_async": True,
    "kv_role": "kv_both",
    "pp_size": 1,
    "hosts": 1,
}


def scenario(seed, kind):
    """The first load only measures the rate, so every scenario restores many times."""
    drawn = draw(seed, actions=32, is_quick=True, kind=kind, **OVERLAPS)
    actions = list(drawn.actions)
    for place in (32, 24, 16, 8):
        actions.insert(place, Action(ActionKind.RESTORE, actions[place - 1].number))
    features = (drawn.features | {Feature.FORGETTING}) - {Feature.MOST_UNSTORED}
    if seed % 3 == 0:  # Questions for pins come late.
        features |= {Feature.LOOKUP_SLOW}
        actions.insert(0, Action(ActionKind.LOOKUPS, 1))
    return attrs.evolve(drawn, actions=actions, features=features)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ModelKind)
def test_no_layer_is_read_before_it_arrives(kind):
    counted = Counter()
    names = ["loads_head_start", "preemptions", "epochs_raised"]
    names += ["loads_in_step"] * (kind is not ModelKind.HYBRID)
    for seed in range(60 * SCENARIOS):
        counted.update(run(scenario(seed, kind)).counters)
        if seed >= SCENARIOS and all(counted[name] > ENOUGH for name in names):
            break
    assert [name for name in names if counted[name] <= ENOUGH] == []
    if kind is ModelKind.HYBRID:
        assert not counted["loads_in_step"], "vLLM copies recurrent state before any hook"


@pytest.mark.slow
def test_the_driver_is_not_entered_while_it_performs_commands(monkeypatch):
    running, replies = [], set()

    def watched(method):
        def call(*arguments, **keywords):
            assert "_perform" not in running, f"{method.__name__} was called inside {running}"
            running.append(method.__name__)
            try:
                return method(*arguments, **keywords)
            finally:
                running.pop()

        return call

    def step(core, event, now_s, step=Core.step):
        if "_perform" in running:
            replies.add(type(event))
        return step(core, event, now_s)

    def ask(client, question, ask=SimLookupClient.ask):
        """Some lookups end at once, as those of a pool in the scheduler's process do."""
        if question.question_id % 5:
            return ask(client, question)
        return LookupAnswer(question.question_id, None, "refused")

    monkeypatch.setattr(SimLookupClient, "ask", ask)
    for name, method in list(vars(CoreDriver).items()):
        if inspect.isfunction(method) and (name == "_perform" or not name.startswith("_")):
            monkeypatch.setattr(CoreDriver, name, watched(method))
    monkeypatch.setattr(Core, "step", step)
    all_replies = {LookupAnswered, ObjectsPinned, LoadPromised}
    for seed in range(200):
        run(scenario(seed, ModelKind.DENSE))
        if seed >= 6 and replies == all_replies:
            break
    assert replies == all_replies
