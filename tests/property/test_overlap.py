# SPDX-License-Identifier: Apache-2.0
"""Simulated engines whose layers arrive late, under aborts, preemptions, resets and faults.

``umbp.sim.layers`` checks what each layer reads, and that no pin is left at rest.
"""

import inspect
import random
from collections import Counter

import attrs
import pytest
from hypothesis import settings
from sim_actions import Action, ActionKind, random_actions, with_failed_steps
from sim_driver import random_options, run, with_extras

from umbp.backends.base import LookupAnswer
from umbp.connector.scheduler.driver import CoreDriver
from umbp.fsm import Core, LoadPromised, LookupAnswered, ObjectsPinned
from umbp.sim.lookup import SimLookupClient
from umbp.sim.models import EngineOptions, ModelKind, sim_model

pytestmark = pytest.mark.usefixtures("quiet_simulation")

ENGINES = max(8, settings.default.max_examples // 200)
SCENARIOS = 12


def scenario(source):
    """The first load only measures the rate, so every scenario restores many times."""
    actions = []
    for _ in range(4):
        actions += random_actions(source, 8)
        actions.append(Action(ActionKind.RESTORE, source.randrange(1 << 20)))
    return actions


@pytest.mark.parametrize("kind", ModelKind)
def test_no_layer_is_read_before_it_arrives(kind):
    source, counted = random.Random(kind.value), Counter()
    drawn_as = ModelKind.DENSE if kind.has_one_group else kind
    for number in range(ENGINES):
        while (options := random_options(source)).kind is not drawn_as or not options.load_async:
            pass
        options = attrs.evolve(
            options, kind=kind, load_overlap=True, transfer_polling=bool(number % 2)
        )
        options = with_extras(source, options)
        model = sim_model(options)
        for seed in range(SCENARIOS):
            actions = with_failed_steps(source, scenario(source))
            counted.update(run(options, actions, seed=seed, model=model).counters)
    assert counted["loads_head_start"] > ENGINES
    assert counted["preemptions"] > ENGINES
    assert counted["epochs_raised"] > ENGINES
    if kind is ModelKind.HYBRID:
        assert not counted["loads_in_step"], "vLLM copies recurrent state before any hook"
    else:
        assert counted["loads_in_step"] > ENGINES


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
    options = EngineOptions(load_overlap=True)
    source, model = random.Random(1), sim_model(options)
    all_replies = {LookupAnswered, ObjectsPinned, LoadPromised}
    for seed in range(200):
        run(options, scenario(source), seed=seed, model=model)
        if seed >= SCENARIOS // 2 and replies == all_replies:
            break
    assert replies == all_replies
