# SPDX-License-Identifier: Apache-2.0
"""A request whose prefix is lost gives way to cached conversations, on vLLM's scheduler."""

import contextlib
import random
from unittest import mock

import pytest
from scheduler_rig import BLOCK_TOKENS, STEPS_MAX

from umbp.connector.scheduler.rates import PrefillTimes
from umbp.connector.vllm_compat.scheduler import evict_hashes
from umbp.fsm import Wait, aside_pass, waits
from umbp.fsm.aside_limits import AsideLimits

LOST = [f"lost {number}" for number in range(4)]
WARM = [f"warm {number}" for number in range(12)]


def text(seed):
    return random.Random(seed).choices(range(3, 500), k=4 * BLOCK_TOKENS + 1)


@pytest.fixture(autouse=True)
def slow_prefill(monkeypatch):
    """Each prefill counts as ten minutes, so no deadline passes by itself."""
    monkeypatch.setattr(PrefillTimes, "predict_s", lambda *_: 600.0)


@pytest.fixture
def overloaded(monkeypatch):
    """Each lost prefix may be passed for an hour. ``test_giving_way`` has the real times."""
    monkeypatch.setattr(AsideLimits, "_limit_s", lambda *_: 3600.0)


def busy(make_rig, system=(), **fields):
    """The pool has lost some prompts, and has others. A request runs with one of these."""
    rig = make_rig(step_tokens=256, **fields)
    for name in LOST:
        rig.serve(f"first {name}", [*system, *text(name)])
    rig.pool.evict_all()
    for name in (*WARM, "running"):
        rig.serve(f"first {name}", text(name))
    rig.forget_local()
    rig.add("running", text("running"), outputs=60)
    while not rig.scheduler.running:
        rig.step()
    return rig


def queue(rig, *names, priorities=(), outputs=4):
    """Adds requests, and lets a step leave them waiting."""
    for name in names:
        rig.add(name, text(name), outputs=outputs, priority=dict(priorities).get(name, 0))
    leave_waiting(rig)


def leave_waiting(rig):
    scheduler = rig.scheduler
    slots, scheduler.max_num_active_reqs = scheduler.max_num_active_reqs, len(scheduler.running)
    rig.step()
    scheduler.max_num_active_reqs = slots


@contextlib.contextmanager
def unready(rig, *names):
    """vLLM passes over these requests without asking umbp, as if their grammars were not ready."""
    names, handle = set(names), rig.scheduler._handle_blocked_waiting_request
    with mock.patch.object(rig.scheduler, "_handle_blocked_waiting_request") as patched:
        patched.side_effect = lambda one: one.request_id not in names and handle(one)
        yield names


def steps(rig, count):
    for _ in range(count):
        rig.step()


def turns(rig, *names, **fields):
    """Queues requests, and returns their names in the order in which they get blocks."""
    queue(rig, *names, **fields)
    order = {}
    for _ in range(STEPS_MAX):
        if not rig.scheduler.has_requests():
            break
        started = rig.step().num_scheduled_tokens
        waiting = (one for one in names if one not in started)
        order.update(dict.fromkeys(one for one in waiting if rig.requests[one].num_computed_tokens))
        order.update(dict.fromkeys(one for one in started if one in names))
    rig.check_at_rest()
    assert not rig.side.core.aside
    return list(order)


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize("asynchronous", [False, True])
def test_only_cached_prompts_pass_and_all_others_keep_their_order(make_rig, asynchronous):
    rig = busy(make_rig, asynchronous=asynchronous)
    order = turns(rig, LOST[0], "new", LOST[1], WARM[0], "other")
    assert order == [WARM[0], LOST[0], "new", LOST[1], "other"]
    assert rig.side.counters()["requests_set_aside"] == 4


def test_the_first_loss_is_not_set_aside(make_rig):
    rig = busy(make_rig, requests=3)
    assert turns(rig, *LOST[:2], WARM[0])[-1] == LOST[1]
    assert rig.side.counters()["requests_set_aside"] == 1


@pytest.mark.usefixtures("overloaded")
def test_the_option_keeps_the_order(make_rig):
    rig = busy(make_rig, lost_prefix_wait_percent=0, requests=2)
    assert turns(rig, LOST[0], WARM[0]) == [LOST[0], WARM[0]]


@pytest.mark.usefixtures("overloaded")
def test_no_less_urgent_request_passes(make_rig):
    rig = busy(make_rig, scheduler={"policy": "priority"}, requests=3)
    order = turns(rig, LOST[0], *WARM[:2], priorities={WARM[1]: 1})
    assert order == [WARM[0], LOST[0], WARM[1]]


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize("later", [(), ["new"], WARM[:1]])
def test_it_starts_at_once_if_no_step_has_left_another_request_waiting(make_rig, later):
    rig = busy(make_rig)
    for name in (LOST[0], *later):
        rig.add(name, text(name))
    assert LOST[0] in rig.step().num_scheduled_tokens
    rig.run()
    assert not rig.side.counters()["requests_set_aside"]


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize("system", [(), text("running")], ids=["new", "on the GPU"])
def test_a_stream_without_hits_from_the_pool_delays_it_by_one_step(make_rig, system):
    rig = busy(make_rig, requests=2)
    lost = rig.add("lost", text(LOST[0]))
    for number in range(12):
        rig.add(f"small {number}", [*system, number, 3], outputs=1)
    leave_waiting(rig)
    steps(rig, 2)
    assert lost.num_computed_tokens
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_it_starts_if_the_engine_cannot_get_to_the_cached_request(make_rig):
    rig = busy(make_rig)
    queue(rig, LOST[0], *WARM[:2])
    with unready(rig, WARM[1]):
        steps(rig, 5)
    assert rig.side.counters()["requests_set_aside"] == 1
    assert rig.requests[LOST[0]].num_computed_tokens
    rig.run()


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize("ends_by", ["time", "count"])
def test_the_wait_ends_although_hits_keep_coming(make_rig, monkeypatch, ends_by):
    rig = busy(make_rig, requests=2)
    queue(rig, LOST[0], *WARM, outputs=2)
    steps(rig, 6)
    context = rig.side.core.requests[LOST[0]]
    assert context.wait is Wait.LOST_PREFIX
    if ends_by == "time":
        context.standing = context.standing._replace(until_s=rig.side.core.now_s)
    else:
        monkeypatch.setattr(waits, "ASIDE_MAX", 1)
    steps(rig, 8)
    assert rig.requests[LOST[0]].is_finished()
    assert not rig.requests[WARM[-1]].num_computed_tokens
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_a_prompt_without_a_hash_starts_at_its_deadline_behind_one_with_a_later_deadline(make_rig):
    rig = busy(make_rig, requests=2)
    core = rig.side.core
    rig.add(LOST[0], text(LOST[0]))
    rig.add("new", [3])
    queue(rig, *WARM, outputs=2)
    steps(rig, 6)
    lost, new = core.requests[LOST[0]], core.requests["new"]
    assert core.aside == {lost, new}
    new.standing = new.standing._replace(until_s=core.now_s)
    steps(rig, 8)
    assert rig.requests["new"].is_finished()
    assert core.aside == {lost}
    rig.run()


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize("has_answer", [False, True])
def test_only_a_retry_keeps_the_deadline_of_an_equal_prompt(make_rig, has_answer):
    rig, deadlines = busy(make_rig, requests=2), []
    for name, warm in (("first try", WARM[0]), ("second try", WARM[1])):
        request = rig.add(name, text(LOST[0]))
        queue(rig, warm, outputs=1)
        rig.step()
        deadlines.append(rig.side.core.requests[name].standing.until_s)
        if not has_answer:
            rig.abort(name)
        steps(rig, 12)
        assert request.is_finished()
        rig.pool.evict_all()
        evict_hashes(rig.scheduler.kv_cache_manager.block_pool, request.block_hashes, [0])
    assert min(deadlines) > 0
    assert (deadlines[0] == deadlines[1]) != has_answer
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_the_engine_stops_at_the_first_request_while_the_one_behind_has_no_room(make_rig):
    rig = busy(make_rig, blocks=10)
    queue(rig, *LOST[:2], WARM[0])
    steps(rig, 3)
    assert [one.request_id for one in rig.side.delayed] == LOST[:1]
    assert turns(rig) == []


@pytest.mark.usefixtures("overloaded")
def test_requests_that_give_way_count_as_waiting_for_capacity(make_rig):
    rig = busy(make_rig, blocks=10)
    queue(rig, *LOST[:2], "new", WARM[0])
    for _ in range(3):
        rig.step()
        assert len(rig.side.core.aside) == 3
        assert not rig.scheduler.deferred_waiting
        assert rig.scheduler.prefill_capacity_bound
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_a_request_that_is_set_aside_has_no_hold(make_rig):
    rig = busy(make_rig, blocks=10)
    queue(rig, LOST[0], WARM[0])
    steps(rig, 3)
    assert [one.request.request_id for one in rig.side.retention.refreshes.held] == WARM[:1]
    rig.run()


@pytest.mark.usefixtures("overloaded")
@pytest.mark.parametrize(("blocks", "passes"), [(1, [True, False, False]), (3, [True] * 3)])
def test_a_shared_beginning_is_not_searched_again_in_each_step(
    make_rig, monkeypatch, blocks, passes
):
    monkeypatch.setattr(aside_pass, "SEARCHED_BLOCKS", blocks)
    system = text("running")[: 3 * BLOCK_TOKENS]
    rig = busy(make_rig, system)
    rig.side.core.queue.note = note = mock.Mock(wraps=rig.side.core.queue.note)
    rig.add("lost", system + text(LOST[0]))
    queue(rig, *WARM[:4], outputs=20)
    with unready(rig, *WARM[:4]) as names:
        for name in WARM[:3]:
            names.remove(name)
            rig.step()
    delays = (call.args[0] for call in note.call_args_list)
    found = [one.may_pass for one in delays if one.wait is Wait.LOST_PREFIX]
    assert found[:3] == passes
    rig.run()


@pytest.mark.usefixtures("overloaded")
def test_at_its_turn_it_is_looked_up_and_held_again(make_rig):
    rig = busy(make_rig, blocks=10)
    queue(rig, LOST[0], WARM[0])
    rig.step()
    rig.abort(WARM[0])
    steps(rig, 3)
    context = rig.side.core.requests[LOST[0]]
    assert (context.wait, context.is_asked_again) == (Wait.ROOM, True)
    assert [one.request for one in rig.side.retention.refreshes.held] == [context]
    rig.run()
