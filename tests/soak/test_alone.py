# SPDX-License-Identifier: Apache-2.0
"""Whose fault it is if vLLM finds no next chunk for a request."""

from unittest import mock

import pytest

from lab.releases import vllm_is_before
from lab.sim.engine import NoProgress
from lab.sim.memory import OracleError
from lab.sim.models import EngineOptions, ModelKind
from soak import harm_bounds
from soak.engine import ScenarioEngine, open_world
from soak.harm_runs import VllmHangs, run
from soak.models import model_of
from soak.runner import calm_down, check
from soak.scenario import Scenario
from soak.traffic import Traffic
from umbp.connector.kv.groups import GroupRules
from umbp.connector.scheduler.hit_finder import HitFinder

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("quiet_simulation"),
    pytest.mark.skipif(vllm_is_before(0, 36), reason="vLLM aligns no chunks"),
]


def aligned(seed=1, **changes):
    options = EngineOptions(kind=ModelKind.HYBRID, checkpoint_tokens=2, aligned_tokens=2, **changes)
    return Scenario(options=options, seed=seed, traffic=Traffic())


def every_hash(rules, _, hash_count):
    return hash_count * rules.hash_tokens


CUT_SHORT = {
    "without restores": aligned(match_unit=4),
    "while the pool fills": aligned(2, match_unit=4),
    "with restores": aligned(7, hash_lookahead_tokens=3),
}


@pytest.mark.parametrize("when", CUT_SHORT)
def test_it_is_vllms_if_a_full_step_has_cut_a_chunk_short(when):
    outcome = check(CUT_SHORT[when])
    assert (outcome.needs_whole_steps, outcome.vllm_hangs) == (True, False)


def test_such_a_hang_excuses_no_lost_hit(monkeypatch):
    monkeypatch.setattr(GroupRules, "hit_limit", lambda *_: 0)
    with pytest.raises(OracleError, match="tokens_computed"):
        check(CUT_SHORT["while the pool fills"])


def test_it_is_umbps_if_no_step_gets_through_from_the_end_of_a_restore(monkeypatch):
    monkeypatch.setattr(GroupRules, "hit_limit", every_hash)
    with pytest.raises(NoProgress, match="with restores"):
        check(aligned(hash_lookahead_tokens=3))


def test_it_is_umbps_if_a_restore_ends_beyond_its_own_limit(monkeypatch):
    def ask_for_every_hash(finder, *arguments, ask=HitFinder._ask, **keywords):
        with mock.patch.object(GroupRules, "hit_limit", every_hash):
            return ask(finder, *arguments, **keywords)

    scenario = Scenario(options=aligned(hash_lookahead_tokens=3).options)
    monkeypatch.setattr(HitFinder, "_ask", ask_for_every_hash)
    engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
    engine.add(range(41), 1)
    engine.drain()
    engine.forget()
    engine.add(range(41), 1)
    with pytest.raises(NoProgress):
        calm_down(engine)


def test_it_is_umbps_if_only_the_run_with_restores_hangs_in_whole_steps(monkeypatch):
    def run_or_hang(scenario, *, restores):
        if restores:
            raise VllmHangs("the engine hangs with restores")
        return run(scenario, restores=False)

    monkeypatch.setattr(harm_bounds, "run", run_or_hang)
    with pytest.raises(NoProgress, match="but not without them"):
        check(aligned())
