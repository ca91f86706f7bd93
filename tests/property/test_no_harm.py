# SPDX-License-Identifier: Apache-2.0
"""Restores do no harm: an engine serves its queue about as well with them as without them."""

import pytest
from harm_bounds import Comparison
from harm_scenarios import Scenario, scenarios
from hypothesis import given, settings

from umbp.sim.models import ModelKind
from umbp.sim.releases import vllm_is_before

pytestmark = [
    pytest.mark.usefixtures("quiet_simulation"),
    pytest.mark.skipif(vllm_is_before(0, 35), reason="each release would cost as much time again"),
]

_CONVERSATIONS = {"places": 8, "system_tokens": 160}
HARD_CASES = {
    "state, one by one": Scenario(kind=ModelKind.HYBRID, pause_steps=4, **_CONVERSATIONS),
    "windows, one by one": Scenario(kind=ModelKind.WINDOW, pause_steps=4, **_CONVERSATIONS),
    "state, all at once": Scenario(kind=ModelKind.HYBRID, **_CONVERSATIONS),
    "windows, all at once": Scenario(kind=ModelKind.WINDOW, **_CONVERSATIONS),
    "urgent behind a backlog": Scenario(
        places=2, has_priorities=True, requests=48, burst=23, pause_steps=1
    ),
    "more adapters than fit": Scenario(places=32, room=10, adapters=8, max_loras=2, requests=40),
    "priorities and adapters": Scenario(
        places=4,
        room=4,
        has_priorities=True,
        adapters=8,
        lookup_async=True,
        lookup_ms=35,
        load_steps=3,
        requests=24,
        system_tokens=160,
        stored_percent=70,
        pause_steps=4,
        seed=111,
    ),
    "a preempted request loads again": Scenario(
        places=4,
        room=4,
        has_priorities=True,
        adapters=3,
        max_loras=2,
        load_overlap=True,
        lookup_ms=35,
        load_steps=12,
        requests=40,
        system_tokens=160,
        stored_percent=70,
        burst=5,
        pause_steps=1,
        seed=245,
    ),
    "a prefix in use": Scenario(places=32, room=8, system_tokens=440, load_steps=3, requests=12),
    "slow loads": Scenario(places=8, load_steps=12, requests=16),
    "slow steps": Scenario(places=8, step_s=1.0, lookup_ms=35),
    "outdated answers": Scenario(
        lookup_async=True, step_s=1.0, requests=24, system_tokens=16, bare_percent=70
    ),
}
"""Each is likely to break a bound. Few of the drawn scenarios are."""


def check(scenario):
    bounds = Comparison.of(scenario).bounds()
    broken = {name: bound for name, bound in bounds.items() if bound.found > bound.limit}
    assert not broken, f"{broken} in {scenario}"


@pytest.mark.parametrize("name", HARD_CASES)
def test_restores_do_no_harm_in_a_hard_case(name):
    check(HARD_CASES[name])


@settings(max_examples=settings.default.max_examples // 2)
@given(scenarios)
def test_restores_do_no_harm(scenario):
    check(scenario)
