# SPDX-License-Identifier: Apache-2.0
"""A long lookup gets more time, which its request spends in the queue."""

import pytest

from .bench import Bench
from .fakes import UNIT_TOKENS, FakeRequest

BLOCK_S = 0.01
TIMEOUT_S = 0.1


@pytest.fixture
def bench():
    """A bench whose pool is silent. Its clock moves while the scheduler waits for an answer."""
    bench = Bench(lookup_block_s=BLOCK_S)
    bench.store_hashes(100)
    bench.lookups.is_silent = True
    answers = bench.lookups.answers

    def wait(wait_s=0.0):
        bench.now_s += wait_s and wait_s + 1e-9
        return answers(wait_s)

    bench.lookups.answers = wait
    return bench


def request_of(name, blocks):
    return FakeRequest.of(name, blocks * UNIT_TOKENS + 1)


def step(bench, *requests):
    found = [bench.ask(one, 0)[0] for one in requests]
    bench.idle_step()
    return found


def test_a_long_lookup_hits_after_the_timeout_and_blocks_the_scheduler_no_longer(bench):
    long = request_of("long", 100)
    assert [step(bench, long) for _ in range(3)] == [[None]] * 3
    assert bench.now_s == pytest.approx(TIMEOUT_S)
    (question,) = bench.lookups.questions
    assert question.extra_s == pytest.approx(100 * BLOCK_S - TIMEOUT_S)
    bench.now_s, bench.lookups.is_silent = 0.9, False
    step(bench)
    assert step(bench, long) == [100 * UNIT_TOKENS]


def test_a_short_lookup_gets_the_time_of_a_long_one_before_it(bench):
    long, short = request_of("long", 100), request_of("short", 2)
    assert step(bench, long, short) == [None, None]
    bench.now_s = 0.9
    assert step(bench, long, short) == [None, None]
    assert bench.now_s == 0.9
    bench.now_s = 1.2
    assert step(bench, long, short) == [0, 0]


def test_a_short_lookup_after_a_long_one_has_ended_gets_only_the_timeout(bench):
    long = request_of("long", 100)
    step(bench, long)
    bench.now_s = 2.0
    assert step(bench, long) == [0]
    assert step(bench, request_of("short", 2)) == [0]
    assert bench.now_s == pytest.approx(2.0 + TIMEOUT_S)
