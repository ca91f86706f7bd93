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
    # A seed's scenario depends on vLLM's release, and may have no request.
    drawn = (draw(seed, is_quick=True) for seed in range(3, 20))
    scenario, observe = next(one for one in drawn if run(one).requests), RetentionPolicy.observe
    before = run(scenario)
    monkeypatch.setattr(RetentionPolicy, "observe", lambda *given: observe(*given) - 1)
    after = run(scenario)
    assert after.counters == before.counters
    assert after.digest != before.digest
