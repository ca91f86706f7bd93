# SPDX-License-Identifier: Apache-2.0
"""Which waiting requests are held, and in which order the pool hears of them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from umbp.retention.hold_queue import HELD_MAX
from umbp.retention.refreshes import PER_STEP, Occasion, Refreshes

TOKENS = 64


class Engine:
    """Requests are names. ``pool`` has the holds as a pool ranks them, the last to evict first.

    By default, a single prompt needs the whole pool.
    """

    def __init__(self, pool_prompts=1):
        self._now_s, self.pool, self.records = 0.0, [], {}
        self.refreshes = Refreshes(16, 1.0, 1.0, 1 << 40)
        self.refreshes.queue.pool_tokens = pool_prompts * TOKENS

    def arrive(self, name, priority, tokens=TOKENS):
        self.records[name] = self.refreshes.queue.arrive(name, tokens, priority)
        self.refreshes.enqueue(self.records[name], tokens)

    def start(self, name):
        self.refreshes.queue.remove(self.records[name])
        if self.refreshes.release(self.records[name]):
            self.pool.remove(name)

    def end(self, name, *, has_run=True, reused=0):
        self.start(name)
        self.records[name].reused_tokens = reused
        self.refreshes.queue.forget(self.records[name], has_run=has_run)

    def serve(self, name, priority, tokens=TOKENS, reused=0):
        self.arrive(name, priority, tokens)
        self.end(name, reused=reused)

    def step(self):
        due = self.refreshes.take_due(self._now_s) if self.refreshes.are_due(self._now_s) else []
        for record, occasion, is_advanced in due:
            if (occasion is Occasion.RELEASE or is_advanced) and record.request in self.pool:
                self.pool.remove(record.request)
            if occasion is Occasion.HOLD or is_advanced:
                self.pool.insert(0 if is_advanced else len(self.pool), record.request)
        return due

    def held(self, *, after_round=False):
        while self.step():
            pass
        if after_round:
            self._now_s += 30
            return self.held()
        return self.pool


def with_backlog(count=4, pool_prompts=1):
    engine = Engine(pool_prompts)
    engine.serve("first job", 10)
    for number in range(count):
        engine.arrive(number, 10)
    return engine


@given(st.lists(st.tuples(st.integers(0, 5), st.booleans()), max_size=2 * HELD_MAX))
def test_after_a_round_the_pool_has_the_first_requests_in_the_order_of_their_start(arrivals):
    engine = Engine()
    for number, (priority, has_step) in enumerate(arrivals):
        engine.arrive(number, priority)
        if has_step:
            engine.step()
    order = sorted(range(len(arrivals)), key=lambda at: arrivals[at][0])
    assert engine.held(after_round=True) == order[:HELD_MAX]


def test_a_preempted_request_is_held_before_all_that_came_later():
    engine = Engine()
    for name in "abc":
        engine.arrive(name, 0)
    engine.start("a")
    assert engine.held() == ["b", "c"]
    engine.refreshes.enqueue(engine.records["a"], TOKENS)
    assert engine.held() == ["a", "b", "c"]


def test_an_urgent_request_takes_the_holds_from_a_backlog_until_a_queue_of_jobs_has_ended():
    engine = with_backlog()
    assert engine.held() == [0, 1, 2, 3]
    engine.arrive("chat", 0)
    assert engine.held() == ["chat"]
    engine.end("chat")
    for number in range(5):
        assert engine.held() == []
        engine.end(number)
        engine.arrive(number + 4, 10)
    assert engine.held() == [5, 6, 7, 8]


def test_a_class_of_chats_takes_the_holds_from_the_first_jobs_ever():
    engine = Engine()
    for number in range(4):
        engine.serve(f"chat {number}", 0)
    engine.arrive("job", 10)
    assert engine.held() == ["job"]
    engine.arrive("chat", 0)
    assert engine.held() == ["chat"]


def test_the_end_of_a_long_chat_counts_like_its_arrival():
    engine = with_backlog(2)
    engine.arrive("chat", 0)
    engine.start("chat")
    for number in range(3):
        engine.end(number)
        engine.arrive(number + 2, 10)
    assert engine.held() == [3, 4]
    engine.end("chat")
    assert engine.held() == []


@pytest.mark.parametrize(
    ("tokens", "reused", "kept"), [(16, 0, 31), (2 * TOKENS, 0, 24), (16, 16, 28), (256, 256, 0)]
)
def test_an_urgent_request_takes_only_the_room_that_it_needs_from_the_end(tokens, reused, kept):
    engine = with_backlog(32, pool_prompts=32)
    engine.serve("urgent", 0, tokens, reused)
    assert engine.held() == list(range(kept))


def test_urgent_requests_without_a_block_take_no_hold():
    engine = with_backlog()
    for number in range(3):
        engine.serve(f"probe {number}", 0, tokens=15)
    assert engine.held() == [0, 1, 2, 3]


def test_a_late_deadline_keeps_its_hold_until_it_has_waited_four_times_as_long_as_others():
    engine = Engine()
    engine.serve("earlier", 90)
    engine.arrive("late", 500)
    for number in range(3):
        engine.serve(number, 100 + number)
    engine.arrive("gives up", 103)
    engine.end("gives up", has_run=False)
    engine.arrive("soon", 104)
    assert engine.held() == ["soon", "late"]
    engine.end("soon")
    engine.arrive("later still", 501)
    assert engine.held() == ["late", "later still"]
    engine.arrive("next", 105)
    assert engine.held() == ["next", "later still"]


def test_a_step_ends_only_a_few_holds_and_renews_none_of_the_others():
    engine = with_backlog(HELD_MAX)
    engine.held()
    engine.serve("chat", 0)
    engine._now_s += 30
    ended = [(one.record.request, one.occasion) for one in engine.step()]
    assert ended == [(HELD_MAX - 1 - at, Occasion.RELEASE) for at in range(PER_STEP)]
