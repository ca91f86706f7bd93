# SPDX-License-Identifier: Apache-2.0
"""For how long a request whose prefix is lost gives way. A token's prefill takes one second."""

import pytest

from umbp.fsm import RequestContext
from umbp.fsm.giving_way import GivingWay


def request(name, hit=0, lost=0, generation=0, **fields):
    return RequestContext(name, None, generation, 0, hit_end_tokens=hit, lost_tokens=lost, **fields)


def lost(count, **fields):
    return [request(f"lost {number}", lost=100, **fields) for number in range(count)]


def wait_s(earlier, later=(), share=1.5, ended=0, aside=(), **fields):
    own, way = request("own", generation=1, **fields), GivingWay(16)
    way.until_s = dict.fromkeys(aside, 1.0)
    way.note_end(request("before its arrival", lost=5000))
    way.note_arrival(own)
    way.note_end(request("ended", lost=ended))
    return way.longest_wait_s(
        own, [*earlier, own, *later], share, lambda a, b: b - a, lambda one, _: one.request_id
    )


@pytest.mark.parametrize(("count", "seconds"), [(0, 0), (5, 0), (6, 2400), (9, 3600), (30, 7500)])
def test_the_wait_grows_with_the_losses_up_to_a_share_of_all_reuse(count, seconds):
    hits = [request(f"hit {number}", hit=100) for number in range(20)]
    assert wait_s(hits + lost(count)) == pytest.approx(seconds)


@pytest.mark.parametrize(("ended", "seconds"), [(0, 0), (400, 0), (500, 150), (900, 150)])
def test_losses_that_have_ended_since_its_arrival_show_overload(ended, seconds):
    assert wait_s(lost(1), ended=ended) == seconds


def test_overload_lasts_while_a_request_of_its_priority_is_set_aside():
    same, batch = request("same", lost=100), request("batch", lost=100, priority=1)
    assert wait_s([same, batch], aside=[same]) == 150
    assert wait_s([same, batch], aside=[batch]) == 0


def test_the_share_scales_the_limit():
    assert wait_s(lost(30), share=3) == 2 * wait_s(lost(30)) == 9000


def test_new_later_and_less_urgent_requests_do_not_count():
    others = [request("new"), request("batch", hit=100, priority=1)]
    assert wait_s(lost(10) + others, [request("later", hit=100)]) == 1500


def test_equal_prefixes_count_once():
    assert wait_s(4 * lost(10)) == 1500


def test_a_system_prompt_on_the_gpu_does_not_count():
    assert wait_s(lost(10, hit=8000), local_tokens=8000) == 1500
