# SPDX-License-Identifier: Apache-2.0
"""Simulated engines whose layers arrive late, under aborts, preemptions, resets and faults.

``umbp.sim.layers`` checks what each layer reads, and that no pin is left at rest.
"""

import random
from collections import Counter

import attrs
import pytest
from hypothesis import settings
from sim_actions import Action, ActionKind, random_actions, with_failed_steps
from sim_driver import random_options, run, with_extras

from umbp.sim.models import ModelKind, sim_model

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
