# SPDX-License-Identifier: Apache-2.0
"""Who gives way, and until when. A token's prefill takes one second."""

import pytest

from umbp.fsm import (
    AdmissionAsked,
    BlocksGranted,
    Core,
    CoreLimits,
    Delay,
    LookupAnswered,
    LookupAsked,
    PrefixMissed,
    RequestArrived,
    RequestContext,
    RequestFinished,
    Wait,
    aside_limits,
)
from umbp.fsm.aside_limits import AsideLimits
from umbp.fsm.request import Standing


class Queue:
    """A core whose request ``lost`` may be passed until 100 s. Later requests wait behind it."""

    def __init__(self, *later, lost_tokens=64, priority=0):
        self.core = Core(CoreLimits(hash_tokens=16))
        for name in ("lost", *later):
            self.core.step(RequestArrived(name, None, priority=priority * (name != "lost")), 0)
        self.look_up("lost", 0)
        self.core.step(PrefixMissed("lost", lost_tokens, 100), 0)

    def look_up(self, name, hit_tokens):
        self.core.step(LookupAsked(name, None, 0, 64, 64), 0)
        self.core.step(LookupAnswered(name, self.core.requests[name].question_id, hit_tokens), 0)

    def gives_way(self, now_s=0, name="lost", **facts):
        facts = {"asked_s": now_s, "left_generation": 1000} | facts
        verdict = self.core.step(AdmissionAsked(name, 0, 10, **facts), now_s)[-1]
        return isinstance(verdict, Delay) and verdict.wait is Wait.LOST_PREFIX

    def reach(self, name, saved_s, *, starts_s=None):
        self.look_up(name, 48)
        self.core.step(AdmissionAsked(name, 0, 10, is_behind_aside=True, saved_s=saved_s), 0)
        if starts_s is not None:
            self.core.step(BlocksGranted(name), starts_s)
            self.core.step(RequestFinished(name), starts_s)


def test_it_gives_way_to_a_request_that_the_last_step_has_left_waiting():
    assert Queue("other").gives_way()
    assert not Queue().gives_way()
    assert not Queue("other").gives_way(left_generation=1)


def test_it_gives_way_to_no_less_urgent_request():
    assert not Queue("other", priority=1).gives_way()


def test_it_gives_way_only_until_its_deadline():
    assert Queue("other").gives_way(99)
    assert not Queue("other").gives_way(100)
    assert not Queue("other").gives_way(100, is_behind_aside=True)


def test_a_new_prompt_gives_way_only_behind_another_request():
    assert not Queue("other", lost_tokens=0).gives_way()
    assert Queue(lost_tokens=0).gives_way(is_behind_aside=True)


def test_it_gives_way_to_no_other_lost_prefix():
    queue = Queue("other")
    queue.look_up("other", 0)
    queue.core.step(PrefixMissed("other", 64, 100), 0)
    assert not queue.gives_way()


@pytest.mark.parametrize(
    ("saved_s", "now_s", "goes_on"), [(0, 5, False), (10, 24, True), (10, 25, False)]
)
def test_it_goes_on_giving_way_for_the_time_that_hits_save(saved_s, now_s, goes_on):
    queue = Queue("first", "second", "other")
    assert queue.gives_way()
    for name in ("first", "second"):
        queue.reach(name, saved_s, starts_s=5)
    assert queue.gives_way(now_s) == goes_on


@pytest.mark.parametrize("saved_s", [0, 1])
def test_a_hit_from_the_pool_that_lacks_room_keeps_its_turn(saved_s):
    queue = Queue("other")
    assert queue.gives_way()
    queue.reach("other", saved_s)
    assert queue.gives_way(50) == bool(saved_s)


def test_the_prefill_of_one_lost_prefix_leaves_the_savings_to_the_next():
    queue = Queue("next", "first", "other")
    queue.look_up("next", 0)
    queue.core.step(PrefixMissed("next", 64, 900), 0)
    assert queue.gives_way()
    assert queue.gives_way(name="next", is_behind_aside=True)
    queue.reach("first", 10, starts_s=95)
    assert not queue.gives_way(100)
    assert [queue.gives_way(now_s, "next") for now_s in (500, 504, 505)] == [True, True, False]


def test_nothing_is_left_when_the_last_request_has_had_its_turn():
    queue = Queue("first", "other")
    assert queue.gives_way()
    queue.reach("first", 500, starts_s=0)
    assert not queue.gives_way(100)
    assert not queue.core.aside
    assert not queue.core.savings.are_left(100)


def request(name, hit=0, lost=0, until_s=0, **fields):
    standing = Standing(lost, until_s)
    return RequestContext(name, None, 0, 0, hit_end_tokens=hit, standing=standing, **fields)


def many(count, **fields):
    return [request(f"{fields} {number}", **fields) for number in range(count)]


def limits_of(earlier, share=1.5):
    core = Core(CoreLimits(hash_tokens=16))
    core.requests = dict(enumerate(earlier))
    core.aside = {one for one in earlier if one.standing.until_s > 0}
    return AsideLimits(core, share, lambda a, b: b - a, lambda one, _: one.request_id)


def wait_s(earlier, later=(), share=1.5, *, is_lost=True, **fields):
    own = request("own", **fields)
    return limits_of([*earlier, own, *later], share).until_s(own, 100, 0, is_lost=is_lost)


@pytest.mark.parametrize(("losses", "seconds"), [(0, 0), (2, 1200), (30, 7500)])
def test_the_limit_grows_with_the_losses_up_to_a_share_of_all_reuse(losses, seconds):
    assert wait_s(many(20, hit=100) + many(losses, lost=100)) == pytest.approx(seconds)


@pytest.mark.parametrize("count", [20, 100])
def test_requests_that_are_set_aside_raise_it_only_as_far_as_the_others_allow(count):
    aside = many(count, hit=50, lost=50, until_s=1)
    assert wait_s(aside) == wait_s(many(10, hit=100, local_tokens=100) + aside) == 1
    assert wait_s(many(2, hit=100) + aside) == 2400


MIXED = many(5, hit=100) + many(5, lost=100)


def test_the_share_scales_the_limit():
    assert wait_s(MIXED, share=3) == 2 * wait_s(MIXED) == 3000


def test_new_later_and_less_urgent_requests_do_not_count():
    others = [request("new"), request("batch", hit=100, priority=1, until_s=9000)]
    assert wait_s(MIXED + others, [request("later", hit=100)]) == 1500


def test_equal_prefixes_count_once():
    assert wait_s(4 * MIXED) == 1500


def test_a_system_prompt_on_the_gpu_does_not_count():
    earlier = many(5, hit=8100, local_tokens=8000) + many(5, hit=8000, lost=100, local_tokens=8000)
    assert wait_s(earlier, local_tokens=8000) == 1500


def test_a_request_keeps_its_place_behind_those_that_are_set_aside():
    earlier = [*MIXED, request("first", until_s=2000)]
    assert wait_s(earlier) == wait_s(earlier, is_lost=False) == 2000
    assert wait_s(MIXED, is_lost=False) == 0


def test_a_retry_keeps_its_deadline_until_the_prompt_has_had_an_answer():
    limits, own = limits_of(MIXED), request("own")
    assert [limits.until_s(own, 100, now_s, is_lost=True) for now_s in (0, 60)] == [1500, 1500]
    assert limits.until_s(own, 101, 60, is_lost=True) == 1560
    limits.note_answer(own, 100)
    assert limits.until_s(own, 100, 90, is_lost=True) == 1590


def test_only_the_last_prompts_are_kept_and_none_without_a_name(monkeypatch):
    monkeypatch.setattr(aside_limits, "_PROMPTS_KEPT", 2)
    limits = limits_of(MIXED)
    for name in ("a", "b", "c", ""):
        limits.until_s(request(name), 100, 0, is_lost=True)
    again = [limits.until_s(request(name), 100, 60, is_lost=True) for name in ("", "c", "b", "a")]
    assert again == [1560, 1500, 1500, 1560]
