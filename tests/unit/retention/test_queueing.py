# SPDX-License-Identifier: Apache-2.0
"""While requests queue, a pool becomes exclusive before it has missed many prompts."""

import pytest

from umbp.retention.engine import Ending, PoolBlocks
from umbp.retention.learning.size_judge import Reuse, SizeJudge
from umbp.retention.planner import Retention
from umbp.sizing.engine import DenseRules, ReplayedCache, ReplayedRequest

GPU, POOL, PROMPT = 100, 400, 10


class Engine:
    """Runs the turns of agents one by one. Each prompt has ``PROMPT`` blocks of one token."""

    def __init__(self, capacity=POOL):
        self.now_s, self.gpu = 0.0, ReplayedCache(1, GPU, GPU, PROMPT)
        pool = PoolBlocks(capacity, POOL)
        self.retention = Retention(DenseRules(1), self.gpu, pool, 1.0, lambda: self.now_s)

    def is_exclusive_after(self, agents, rounds, wait_s, load_s=0.0, aside_s=0.0):
        retention = self.retention
        for number in range(agents * rounds):
            keys = [bytes([number % agents, at]) for at in range(PROMPT)]
            request = ReplayedRequest(keys, 0, PROMPT, PROMPT)
            retention.queued(request, PROMPT)
            if aside_s:
                retention.set_aside(request)
                self.now_s += aside_s
                retention.queued(request, PROMPT)
            self.now_s += wait_s
            retention.admitted(request)
            self.now_s += load_s
            retention.started(request, 0)
            retention.finished(request, Ending(keys, PROMPT, PROMPT))
            self.gpu.use(keys)
            retention.ended(request, has_blocks=True)
            retention.drained(request)
        return retention.policy.is_exclusive


@pytest.mark.parametrize(
    ("agents", "wait_s", "load_s", "expected"),
    [
        pytest.param(35, 5, 0, True, id="a tight pool and a queue"),
        pytest.param(35, 0.2, 0, False, id="short waits"),
        pytest.param(35, 0, 5, False, id="slow loads"),
        pytest.param(25, 5, 0, False, id="an ample pool"),
        pytest.param(99, 5, 0, False, id="a hopeless pool"),
    ],
)
def test_a_queue_makes_only_a_tight_pool_exclusive(agents, wait_s, load_s, expected):
    assert Engine().is_exclusive_after(agents, 2, wait_s, load_s) == expected


@pytest.mark.parametrize("is_slow", [True, False], ids=["slow", "failing"])
@pytest.mark.parametrize("agents", range(29, 38, 2))
def test_a_useless_disk_leaves_the_mode_as_it_is_without_one(agents, is_slow):
    engine = Engine(capacity=20 * POOL)
    engine.retention.policy.is_disk_slow = is_slow
    engine.retention.policy.note_disk(0, 20 * is_slow)
    expected = Engine().is_exclusive_after(agents, 2, wait_s=5)
    assert engine.is_exclusive_after(agents, 2, wait_s=5) == expected


def test_the_time_that_a_request_gives_way_is_a_wait():
    assert Engine().is_exclusive_after(35, 2, wait_s=0, aside_s=5)


def test_the_mode_ends_after_the_queue():
    engine = Engine()
    assert engine.is_exclusive_after(35, 2, wait_s=5)
    assert not engine.is_exclusive_after(35, 40, wait_s=0)


def judged(distances, *, queued_every=1, disk_size=0, judge=None):
    judge = judge or SizeJudge(GPU, POOL)
    for number, distance in enumerate(distances):
        has_queued = number % queued_every == 0
        judge.observe(Reuse(PROMPT, distance, 1000), disk_size, has_queued=has_queued)
    return judge


@pytest.mark.parametrize(("queued_every", "expected"), [(1, True), (4, False)])
def test_a_few_misses_suffice_only_if_most_requests_wait(queued_every, expected):
    distances = ([200] * 24 + [450]) * 8
    assert judged(distances, queued_every=queued_every).is_exclusive == expected


@pytest.mark.parametrize(("distance", "expected"), [(3950, True), (3850, False)])
def test_a_large_pool_is_tight_only_within_the_gpus_size_of_its_end(distance, expected):
    assert judged([distance] * 50, judge=SizeJudge(GPU, 4000)).is_exclusive == expected


def test_a_rare_long_pause_does_not_start_the_mode_under_a_queue():
    assert not judged([200] * 200 + [450]).is_exclusive


@pytest.mark.parametrize(("disk_size", "expected"), [(400, True), (500, False)])
def test_a_queue_counts_nothing_that_a_disk_restores(disk_size, expected):
    assert judged([350] * 50, disk_size=disk_size).is_exclusive == expected


def test_after_a_costly_reset_only_real_misses_start_the_mode():
    judge = SizeJudge(GPU, POOL).after_gpu_reset(was_exclusive=True)
    assert not judged([350] * 50, judge=judge).is_exclusive
    assert judged([450] * 11, judge=judge).is_exclusive
