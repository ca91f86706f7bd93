# SPDX-License-Identifier: Apache-2.0
"""A scenario with a store survives each fault, and its checks notice a store that does not."""

import attrs
import pytest

from lab.sim.memory import OracleError
from soak import stores
from soak.generator import with_store
from soak.runner import run
from soak.scenario import Scenario
from soak.worker import Settings, draws_store, scenario_of
from umbp.backends.cache.store import packs
from umbp.backends.cache.store.tier import StoreTier

pytestmark = [pytest.mark.slow, pytest.mark.shared, pytest.mark.usefixtures("quiet_simulation")]


def scenario(actions):
    return attrs.evolve(with_store(Scenario(features="resets forgetting")), actions=actions)


def test_only_its_own_seeds_draw_a_store_and_never_in_a_quick_soak():
    for seed in (0, 6, 18, 246):
        drawn, quick = (scenario_of(seed, Settings(0, 0, one)).options for one in (False, True))
        assert (stores.has_store(drawn), stores.has_store(quick)) == (draws_store(seed), False)


@pytest.mark.xslow
@pytest.mark.parametrize("fault", stores.FAULTS, ids=str)
def test_a_store_works_again_after_each_fault(fault):
    outcome = run(scenario(f"store_fault:0 store_fault:{stores.FAULTS.index(fault)} reset:0"))
    assert outcome.judged[stores.StoreSurvives.promise] == 1


@pytest.mark.xslow
def test_a_store_that_no_other_engine_reads_is_a_finding(monkeypatch):
    monkeypatch.setattr(stores, "_RETURN_S", 3.0)
    monkeypatch.setattr(StoreTier, "contains", lambda _, keys: [False] * len(keys))
    with pytest.raises(OracleError, match="restores nothing"):
        run(scenario("step"))


@pytest.mark.xslow
def test_a_deleted_file_of_the_user_is_a_finding(monkeypatch):
    monkeypatch.setattr(packs, "is_unfinished", lambda path: path.endswith(".tmp"))
    with pytest.raises(OracleError, match="a user's files"):
        run(scenario("step"))
