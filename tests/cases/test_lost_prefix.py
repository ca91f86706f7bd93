# SPDX-License-Identifier: Apache-2.0
"""Under overload, a request whose prefix is lost gives way to later ones, on vLLM's scheduler."""

import random

import pytest
from scheduler_rig import BLOCK_TOKENS, STEPS_MAX

from umbp.fsm import Wait, giving_way

LOST = [f"lost {number}" for number in range(8)]


def text(seed):
    return random.Random(seed).choices(range(3, 500), k=4 * BLOCK_TOKENS + 1)


@pytest.fixture
def overloaded(monkeypatch):
    """Each lost prefix may be passed for an hour. ``test_giving_way`` has the real times."""
    monkeypatch.setattr(giving_way.GivingWay, "longest_wait_s", lambda *_: 3600.0)


def busy(make_rig, **fields):
    """The pool has lost some prompts, and has two. A request runs with one of these."""
    rig = make_rig(step_tokens=256, **fields)
    for name in LOST:
        rig.serve(f"first {name}", text(name))
    rig.pool.evict_all()
    for name in ("warm", "running"):
        rig.serve(f"first {name}", text(name))
    rig.forget_local()
    rig.add("running", text("running"), outputs=40)
    while not rig.scheduler.running:
        rig.step()
    return rig


def turns(rig, *names, priorities=()):
    """Queues requests, and returns their names in the order in which they get blocks."""
    for name in names:
        rig.add(name, text(name), outputs=4, priority=dict(priorities).get(name, 0))
    order = {}
    for _ in range(STEPS_MAX):
        if not rig.scheduler.has_requests():
            break
        started = rig.step().num_scheduled_tokens
        waiting = (one for one in names if one not in started)
        order.update(dict.fromkeys(one for one in waiting if rig.requests[one].num_computed_tokens))
        order.update(dict.fromkeys(one for one in started if one in names))
    rig.check_at_rest()
    assert not rig.side.core.queue.way.until_s
    return list(order)


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize("asynchronous", [False, True])
def test_cached_and_new_prompts_pass_lost_ones_which_keep_their_order(make_rig, asynchronous):
    rig = busy(make_rig, asynchronous=asynchronous)
    assert turns(rig, *LOST[:2], "warm", "new") == ["warm", "new", *LOST[:2]]
    assert rig.side.counters()["requests_set_aside"] == 2


@pytest.mark.parametrize(("count", "set_aside"), [(6, 0), (8, 2)])
def test_only_many_lost_prefixes_at_a_time_are_set_aside(make_rig, count, set_aside):
    rig = busy(make_rig)
    turns(rig, *LOST[:count], "warm")
    assert rig.side.counters()["requests_set_aside"] == set_aside


def test_a_small_batch_notices_overload_too(make_rig):
    rig = busy(make_rig, requests=3)
    turns(rig, *LOST, "warm")
    assert rig.side.counters()["requests_set_aside"]


@pytest.mark.usefixtures("overloaded")
def test_the_option_keeps_the_order(make_rig):
    rig = busy(make_rig, lost_prefix_wait_percent=0, requests=2)
    assert turns(rig, LOST[0], "warm") == [LOST[0], "warm"]


@pytest.mark.usefixtures("overloaded")
def test_no_less_urgent_request_passes(make_rig):
    rig = busy(make_rig, scheduler={"policy": "priority"})
    order = turns(rig, LOST[0], "new", "other", priorities={"other": 1})
    assert order == ["new", LOST[0], "other"]


@pytest.mark.usefixtures("overloaded")
def test_it_starts_within_a_step_if_no_other_request_waits(make_rig):
    rig = busy(make_rig)
    rig.add("lost", text(LOST[0]))
    rig.step()
    assert "lost" in rig.step().num_scheduled_tokens
    rig.run()


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize("ends_by", ["time", "count"])
def test_the_wait_ends_although_others_keep_coming(make_rig, monkeypatch, ends_by):
    rig = busy(make_rig, requests=2)
    lost = rig.add("lost", text(LOST[0]))
    for number in range(12):
        rig.add(f"new {number}", text(number), outputs=2)
    for _ in range(6):
        rig.step()
    core = rig.side.core
    assert core.requests["lost"].wait is Wait.LOST_PREFIX
    if ends_by == "time":
        core.queue.way.until_s[core.requests["lost"]] = core.now_s
    else:
        monkeypatch.setattr(giving_way, "ASIDE_MAX", 1)
    for _ in range(3):
        rig.step()
    assert lost.is_finished()
    assert not rig.requests["new 11"].num_computed_tokens
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_the_engine_stops_at_the_first_request_while_the_one_behind_has_no_room(make_rig):
    rig = busy(make_rig, blocks=10)
    for name in (*LOST[:2], "new"):
        rig.add(name, text(name))
    for _ in range(3):
        rig.step()
    assert [one.request_id for one in rig.side.delayed] == LOST[:1]
    assert turns(rig) == []


@pytest.mark.usefixtures("overloaded")
def test_a_request_that_is_set_aside_has_no_hold(make_rig):
    rig = busy(make_rig, blocks=10)
    for name in (LOST[0], "new"):
        rig.add(name, text(name))
    for _ in range(3):
        rig.step()
    assert [one.request.request_id for one in rig.side.retention.refreshes.held] == ["new"]
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_a_shared_beginning_is_not_searched_again_in_each_step(make_rig, monkeypatch):
    monkeypatch.setattr(giving_way, "SEARCHED_BLOCKS", 1)
    rig, system = busy(make_rig, requests=2), text("running")[: 3 * BLOCK_TOKENS]
    rig.serve("first", system + text(0))
    rig.pool.evict_all()
    rig.forget_local()
    rig.add("running again", text("running"), outputs=40)
    while not rig.scheduler.running:
        rig.step()
    rig.add("lost", system + text(0))
    for number in range(12):
        rig.add(f"new {number}", text(f"new {number}"), outputs=1)
    waits = []
    for _ in range(6):
        rig.step()
        waits.append(rig.side.core.requests["lost"].wait)
    assert waits == 2 * [Wait.LOST_PREFIX, Wait.TURN, Wait.TURN]
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_at_its_turn_it_is_looked_up_and_held_again(make_rig):
    rig = busy(make_rig, blocks=10)
    for name in (LOST[0], "new"):
        rig.add(name, text(name))
    rig.step()
    rig.abort("new")
    for _ in range(3):
        rig.step()
    context = rig.side.core.requests[LOST[0]]
    assert (context.wait, context.is_asked_again) == (Wait.ROOM, True)
    assert [one.request for one in rig.side.retention.refreshes.held] == [context]
    rig.run()
