# SPDX-License-Identifier: Apache-2.0
"""Restores do no harm: an engine serves its queue about as well with them as without them."""

import attrs
import pytest
from hypothesis import Phase, given, note, settings
from sim_scenarios import seeds
from soak.generator import draw_comparison
from soak.harm_bounds import mean_bounds, require
from soak.runner import check
from soak.scenario import Scenario
from soak.traffic import TOKENS_MAX, WHOLE_PROMPTS, Traffic

from lab.releases import vllm_is_before
from lab.sim.memory import OracleError
from lab.sim.models import EngineOptions, ModelKind
from umbp.connector.kv.groups import GroupRules

pytestmark = [
    pytest.mark.usefixtures("quiet_simulation"),
    pytest.mark.skipif(vllm_is_before(0, 35), reason="each release would cost as much time again"),
]

EXAMPLES = settings.default.max_examples


def case(*, seq_slots=1, adapters=0, step_s=0.02, lookup_ms=2, seed=0, **fields):
    """``fields`` are those of the traffic and of the engine."""
    traffic = {name: fields.pop(name) for name in attrs.fields_dict(Traffic) if name in fields}
    sizes = {"max_tokens": TOKENS_MAX, "step_tokens": WHOLE_PROMPTS, "max_loras": min(1, adapters)}
    return Scenario(
        options=EngineOptions(max_requests=seq_slots, **(sizes | fields)),
        adapters=adapters,
        step_s=step_s,
        lookup_s=lookup_ms / 1000,
        seed=seed,
        traffic=Traffic(**traffic),
    )


_CONVERSATIONS = {"seq_slots": 8, "system_tokens": 160}
HARD_CASES = {
    "state, one by one": case(kind=ModelKind.HYBRID, pause_steps=4, **_CONVERSATIONS),
    "windows, one by one": case(kind=ModelKind.WINDOW, pause_steps=4, **_CONVERSATIONS),
    "state, all at once": case(kind=ModelKind.HYBRID, **_CONVERSATIONS),
    "windows, all at once": case(kind=ModelKind.WINDOW, **_CONVERSATIONS),
    "urgent behind a backlog": case(
        seq_slots=2, has_priorities=True, requests=48, burst=23, pause_steps=1
    ),
    "more adapters than fit": case(seq_slots=32, room=10, adapters=8, max_loras=2, requests=40),
    "priorities and adapters": case(
        seq_slots=4,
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
    "a preempted request loads again": case(
        seq_slots=4,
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
    "a prefix in use": case(seq_slots=32, room=8, system_tokens=440, load_steps=3, requests=12),
    "new prompts behind loads": case(seq_slots=2, requests=16, stored_percent=70),
    "short prompts behind the reserve": case(seq_slots=8, room=4, requests=24, stored_percent=70),
    "slow loads": case(seq_slots=8, load_steps=12, requests=16),
    "slow steps": case(seq_slots=8, step_s=1.0, lookup_ms=35),
    "outdated answers": case(
        lookup_async=True, step_s=1.0, requests=24, system_tokens=16, bare_percent=70
    ),
}
"""Each is likely to break a bound. Few of the drawn scenarios are."""


_CLIENTS = {"has_priorities": True, "answer_tokens": (25, 55), "load_steps": 3, "clients": 12}
MOSTLY_CHANCE = {
    "adapters take turns": case(seq_slots=8, adapters=10, max_loras=2, requests=24, **_CLIENTS),
    "scarce memory": case(seq_slots=32, room=4, kind=ModelKind.HYBRID, requests=24, **_CLIENTS),
}
"""In one run of these, a request that ends sooner may slow the whole queue."""


@pytest.mark.parametrize("name", HARD_CASES)
def test_restores_do_no_harm_in_a_hard_case(name):
    check(HARD_CASES[name])


def test_a_drafters_tokens_cost_a_restore_one_block_of_state_at_most(monkeypatch):
    def all_or_nothing(rules, tokens, hash_count, hit_limit=GroupRules.hit_limit):
        limit = hit_limit(rules, tokens, hash_count)
        return limit if limit == hash_count * rules.hash_tokens else 0

    scenario = case(kind=ModelKind.HYBRID, hash_lookahead_tokens=3)
    check(scenario)
    monkeypatch.setattr(GroupRules, "hit_limit", all_or_nothing)
    with pytest.raises(OracleError, match="tokens_computed"):
        check(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("name", MOSTLY_CHANCE)
def test_restores_do_no_harm_on_average(name):
    require(mean_bounds(MOSTLY_CHANCE[name], range(max(4, EXAMPLES // 25))))


# A smaller seed is no smaller scenario. ``make soak`` shrinks failures.
@pytest.mark.slow
@settings(max_examples=EXAMPLES // 8, phases=(Phase.explicit, Phase.reuse, Phase.generate))
@given(seeds)
def test_restores_do_no_harm(seed):
    scenario = draw_comparison(seed)
    note(repr(scenario))
    check(scenario)
