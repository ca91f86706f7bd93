# SPDX-License-Identifier: Apache-2.0
"""When the holds of waiting requests are renewed, in which order, and at what cost."""

import attrs
import pytest

from umbp.retention.hold_queue import HELD_MAX
from umbp.retention.refreshes import KEYS_PER_S, KEYS_PER_STEP, PER_STEP, Occasion, Refreshes


class Queue:
    """Requests are numbers here, and a block has one token."""

    def __init__(self, count, blocks=80, keys_per_unit=1.0, refresh_blocks=16):
        self._out, self.now_s = [], 100.0
        self.refreshes = Refreshes(1, 1.0, keys_per_unit, refresh_blocks)
        self.records = [self.arrive(number, blocks) for number in range(count)]
        assert self.steps() == []

    def arrive(self, request, blocks):
        self.refreshes.enqueue(record := self.refreshes.queue.arrive(request, blocks, 0), blocks)
        return record

    def store(self, blocks, seconds=0.125):
        self.refreshes.count_transfer(blocks, is_store=True)
        self.now_s += seconds

    def step(self, *, has_transfers=True):
        self._out = []
        if self.refreshes.are_due(self.now_s):
            self._out = self.refreshes.take_due(self.now_s, has_transfers=has_transfers)
        return [one.record.request for one in self._out if one.occasion is Occasion.RENEWAL]

    def count(self, occasion):
        """Returns how many refreshes of a kind the last step had."""
        return sum(one.occasion is occasion for one in self._out)

    def steps(self):
        return [number for _ in range(HELD_MAX) for number in self.step()]


def test_a_round_follows_stores_of_a_sixteenth_of_the_queue_and_ends_with_the_next_to_start():
    queue = Queue(6)
    for _ in range(2):
        queue.store(29)
        assert queue.steps() == []
        queue.store(1)
        assert [queue.step() for _ in range(2)] == [[5, 4, 3, 2, 1, 0], []]


def test_a_step_without_transfers_renews_one_hold():
    queue = Queue(6)
    queue.now_s += 1
    assert queue.step(has_transfers=False) == [5]


def test_a_request_that_has_left_the_queue_is_not_held_again():
    queue = Queue(6)
    queue.store(30)
    queue.step(has_transfers=False)
    queue.refreshes.release(queue.records[0])
    assert queue.steps() == [4, 3, 2, 1]
    queue.store(25)
    assert queue.steps() == [5, 4, 3, 2, 1]


def test_what_came_before_a_queue_does_not_count():
    queue = Queue(0)
    queue.store(1000)
    queue.now_s += 1000
    queue.arrive(0, 80)
    assert queue.steps() == []


def test_a_short_wait_of_a_short_prompt_needs_no_renewal():
    queue = Queue(1, refresh_blocks=8000)
    queue.store(499)
    assert queue.steps() == []


@pytest.mark.parametrize(
    ("blocks", "gap_s"), [(1, 1), (KEYS_PER_S[0], 2), (100 * KEYS_PER_S[0], 30)]
)
def test_an_engine_that_stores_nothing_renews_in_time(blocks, gap_s):
    queue = Queue(2, blocks)
    queue.now_s += gap_s - 0.25
    assert queue.steps() == []
    queue.now_s += 0.25
    assert queue.steps() == [1, 0]


def test_a_long_queue_costs_sixteen_keys_for_each_stored_block_at_most():
    queue, renewed = Queue(4 * HELD_MAX, 6250), []
    for _ in range(1000):
        queue.store(512, 0.2)
        renewed.append(queue.step())
    assert max(map(len, renewed)) == 5
    assert {number for step in renewed for number in step} == set(range(HELD_MAX))
    assert 14 < 6250 * sum(map(len, renewed)) / (1000 * 512) <= 16


def test_fast_stores_cannot_flood_the_pool_with_renewals():
    queue, renewed = Queue(HELD_MAX, 6250), 0
    for _ in range(6000):
        queue.store(6250, 0.01)
        renewed += 6250 * len(queue.step())
    assert 50_000 < renewed / 60 <= 65_536


def test_stores_make_a_round_due_by_its_blocks_and_its_keys_limit_the_rate():
    queue = Queue(6, 128, keys_per_unit=128)
    queue.store(48, 1.25)
    assert queue.steps() == []
    queue.store(0, 0.25)
    assert queue.steps() == [5, 4, 3, 2, 1, 0]
    for record in queue.records:
        queue.refreshes.count_keys(record.hold, 512)
    queue.store(47)
    assert queue.steps() == []
    queue.store(1, 0)
    assert queue.step() == [5, 4, 3, 2, 1, 0]


@attrs.frozen(eq=False)
class Running:
    planned_tokens: int


@pytest.mark.parametrize(
    ("keys_per_unit", "counts"),
    [(1, [PER_STEP, PER_STEP, 8]), (5, [3, 3, 1]), (20, [1, 1, 1])],
    ids=["few keys", "more keys", "most keys"],
)
def test_all_refreshes_share_the_keys_of_a_step_and_no_kind_starves(keys_per_unit, counts):
    tokens = KEYS_PER_STEP // 32
    queue = Queue(8, tokens, keys_per_unit)
    for number in range(8):
        queue.arrive(8 + number, tokens)
        running = queue.refreshes.queue.arrive(Running(tokens), tokens, 0)
        queue.refreshes.keep_fresh(running, queue.now_s)
    queue.now_s += 30
    queue.step()
    kinds = Occasion.HOLD, Occasion.RUNNING, Occasion.RENEWAL
    assert list(map(queue.count, kinds)) == counts
