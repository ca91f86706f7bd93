# SPDX-License-Identifier: Apache-2.0
"""The estimate of how long an engine takes to compute a prompt."""

import pytest

from umbp.connector.scheduler.rates import PrefillTimes


def true_s(begin, end):
    """An 8B model on an H200: attention doubles a token's time after 30,000 tokens."""
    return (end - begin) * 25e-6 * (1 + (begin + end) / 2 / 30_000)


def compute(times, begin, end, step_tokens=8192):
    for first in range(begin, end, step_tokens):
        last = min(end, first + step_tokens)
        times.note(last - first, (first + last) / 2, 0.008 + true_s(first, last))


@pytest.mark.parametrize("span", [(0, 8192), (0, 30_000), (0, 120_000), (80_000, 100_000)])
def test_late_tokens_take_longer(span):
    times = PrefillTimes()
    compute(times, 0, 128_000)
    assert times.predict_s(*span) == pytest.approx(true_s(*span), rel=0.1)


def test_short_turns_and_a_compilation_do_not_make_computing_seem_slow():
    times = PrefillTimes()
    times.note(8192, 4096, 20.0)
    compute(times, 0, 50)
    compute(times, 0, 8192)
    for turn in range(1000):
        compute(times, 20 * turn, 20 * turn + 50)
    assert times.predict_s(0, 8192) == pytest.approx(true_s(0, 8192), rel=0.1)


def test_a_position_that_was_never_computed_gets_a_low_estimate():
    times = PrefillTimes()
    assert not times.is_known
    compute(times, 0, 8192)
    assert 0 < times.predict_s(0, 100_000) < true_s(0, 100_000)
