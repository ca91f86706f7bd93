# SPDX-License-Identifier: Apache-2.0
"""A scenario's digest repeats itself, and notices a change that only a real pool would feel."""

import pytest

from soak.generator import draw
from soak.runner import run
from umbp.retention.policy import RetentionPolicy

pytestmark = pytest.mark.usefixtures("quiet_simulation")


def test_random_salts_and_epochs_leave_the_digest_equal():
    scenario = draw(4, is_quick=True, actions=20, prunes_videos=True)
    assert run(scenario).digest == run(scenario).digest


def test_other_priorities_change_the_digest(monkeypatch):
    scenario, observe = draw(3, is_quick=True), RetentionPolicy.observe
    before = run(scenario)
    monkeypatch.setattr(RetentionPolicy, "observe", lambda *given: observe(*given) - 1)
    after = run(scenario)
    assert after.counters == before.counters
    assert after.digest != before.digest
