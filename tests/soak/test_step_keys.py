# SPDX-License-Identifier: Apache-2.0
"""The watcher of a step's keys finds each wrong count that is planted in umbp."""

import attrs
import pytest

from lab.sim.options import EngineOptions, ModelKind
from soak.runner import run
from soak.scenario import STEP_KEYS, Scenario
from soak.step_keys import StepKeysBounded, TooManyKeys
from umbp.retention.refreshes import KEYS_PER_STEP, Refreshes

pytestmark = pytest.mark.usefixtures("quiet_simulation")

QUEUE = Scenario(
    options=EngineOptions(kind=ModelKind.HYBRID, max_requests=2),
    step_keys=48,
    features="bursts",
    actions="add:622725 add:727528 add:799346 burst:797676",
)


def test_the_stated_limit_is_that_of_umbp():
    assert KEYS_PER_STEP == STEP_KEYS


@pytest.mark.parametrize("features", ["bursts", "bursts refreshes"])
def test_a_queue_stays_within_the_limit(features):
    assert run(attrs.evolve(QUEUE, features=features)).judged[StepKeysBounded.promise] > 2


def test_the_watcher_finds_holds_that_count_too_few_keys(monkeypatch):
    monkeypatch.setattr(Refreshes, "_keys", lambda *_: 1)
    with pytest.raises(TooManyKeys):
        run(QUEUE)


def test_the_watcher_finds_renewals_that_count_too_few_keys(monkeypatch):
    count = Refreshes.count_keys
    monkeypatch.setattr(Refreshes, "count_keys", lambda self, one, _: count(self, one, 1))
    with pytest.raises(TooManyKeys, match="renews"):
        run(attrs.evolve(QUEUE, features="bursts refreshes"))
