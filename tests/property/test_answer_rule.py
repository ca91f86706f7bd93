# SPDX-License-Identifier: Apache-2.0
"""On random traffic, umbp's choice of answers is about as good as the better fixed policy.

The limits are wider than the benchmark's, because a few dozen draws give only a rough percentile.
"""

import statistics

import pytest

from benchmarks.hits.answer_judge import Setup, judge
from benchmarks.hits.random_traffic import Bounds, draw

pytestmark = pytest.mark.slow

_SHORT = Bounds(wave=200, half=(400, 600))


@pytest.mark.parametrize(
    ("setup", "seeds"),
    [
        pytest.param(Setup(), range(24), id="one engine"),
        pytest.param(Setup(gpu=0.25, drops=False), range(24, 36), id="no drops"),
        pytest.param(Setup(engines=4, drops=False), range(36, 48), id="blind balancer"),
    ],
)
def test_the_rule_follows_the_better_fixed_policy(setup, seeds):
    rows = [judge(draw(seed, _SHORT), setup) for seed in seeds]
    ratios = {one.seed: (round(one.whole, 3), round(one.late, 3)) for one in rows}
    assert statistics.median(one.whole for one in rows) <= 1.01, ratios
    # One draw may lose more: at a pool's very edge, a few blocks decide.
    assert sorted(one.whole for one in rows)[-2] <= 1.06, ratios
    assert sorted(one.late for one in rows)[-2] <= 1.12, ratios
