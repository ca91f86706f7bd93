# SPDX-License-Identifier: Apache-2.0
"""Long queues, long answers and stores at their limit, on vLLM's real scheduler."""

import functools
import itertools
from collections import deque
from unittest import mock

import pytest
from scheduler_rig import BLOCK_TOKENS

from umbp.connector.reports import SchedulerReports
from umbp.connector.scheduler.lookups import OPEN_MAX
from umbp.connector.vllm_compat.scheduler import VllmScheduler
from umbp.fsm.waits import SKIPS_MAX
from umbp.trace.replay import play
from umbp.trace.story import tell


def prompt(number, blocks):
    return [number % 500, number // 500] * (BLOCK_TOKENS // 2 * blocks) + [0]


def loading(rig, count=1):
    """Stores short prompts, and starts a load of the first that does not end."""
    for number in range(count):
        rig.serve(f"stored {number}", prompt(number, 4))
    rig.forget_local()
    rig.pool.holds_loads = True
    rig.add("loading", prompt(0, 4))
    rig.step()


def questions_in_a_step(rig):
    with mock.patch.object(rig.side, "matched_tokens", wraps=rig.side.matched_tokens) as asked:
        rig.step()
    return asked.call_count


def restored(rig, tokens):
    rig.forget_local()
    before = rig.side.counters()["tokens_restored"]
    rig.serve("again", tokens)
    rig.check_at_rest()
    return rig.side.counters()["tokens_restored"] - before


@pytest.mark.parametrize("policy", ["fcfs", "priority"])
def test_vllm_stops_at_a_long_prompt_and_no_request_overtakes_it(make_rig, policy):
    rig = make_rig(blocks=25, step_tokens=512, scheduler={"policy": policy})
    loading(rig, 5)
    long = rig.add("long", prompt(99, 19))
    later = [rig.add(f"later {at}", prompt(1 + at % 4, 4)) for at in range(40)]
    assert [questions_in_a_step(rig) for _ in range(3)] == [1, 1, 1]
    assert not any(one.num_computed_tokens for one in later)
    rig.pool.release()
    for _ in range(3):
        rig.step()
    assert long.is_finished()
    rig.run()
    rig.check_at_rest()


def test_a_higher_priority_still_goes_first(make_rig):
    rig = make_rig(blocks=25, scheduler={"policy": "priority"})
    loading(rig)
    rig.add("long", prompt(99, 19)).priority = 1
    rig.step()
    urgent = rig.add("urgent", prompt(98, 1))
    rig.step()
    assert urgent.is_finished()


def test_a_step_passes_over_only_some_requests_that_share_a_load(make_rig):
    rig = make_rig()
    loading(rig)
    for at in range(3 * SKIPS_MAX):
        rig.add(f"sample {at}", prompt(0, 4))
    assert [questions_in_a_step(rig) for _ in range(2)] == [SKIPS_MAX + 1] * 2
    rig.pool.release()
    rig.run()
    assert len(rig.pool.loads) == 1
    rig.check_at_rest()


def test_a_silent_backend_does_not_make_vllm_walk_the_queue(make_rig):
    rig = make_rig(lookup_async=True, lookup_timeout_ms=600_000)
    for at in range(2 * OPEN_MAX):
        rig.add(f"request {at}", prompt(at, 1))
    with mock.patch.object(rig.side._lookups, "ask", return_value=None):
        assert [questions_in_a_step(rig) for _ in range(2)] == [OPEN_MAX + 1, SKIPS_MAX + 1]


def test_gauge_and_trace_say_why_each_request_waits(make_rig, tmp_path):
    rig = make_rig(blocks=25, report_dir=str(tmp_path), trace_bytes=1 << 20)
    loading(rig)
    for name, tokens in (("sample", prompt(0, 4)), ("long", prompt(99, 19)), ("last", [1])):
        rig.add(name, tokens)
    for _ in range(20):
        rig.step()
    _, gauges = SchedulerReports(rig.side, "memory", "host")._read()
    assert {name: count for name, count in gauges.items() if " " in name and count} == {
        "loading load": 1,
        "answered shared_load": 1,
        "answered reserved": 1,
        "queued turn": 1,
    }
    rig.pool.release()
    rig.run()
    (path,) = tmp_path.glob("*.trace.jsonl")
    played = list(play(path.read_text().splitlines(), "trace"))
    assert [one.difference for one in played if one.difference] == []
    assert "\n".join(tell(played, "long")).count("wait: reserved") == 1


def test_a_long_output_keeps_its_conversation_while_the_pool_turns_over(make_rig, monkeypatch):
    import scheduler_rig

    pool = scheduler_rig.HeldPool(capacity_bytes=256 * 128)
    monkeypatch.setattr(scheduler_rig, "HeldPool", lambda: pool)
    rig = make_rig(blocks=48, step_tokens=256)
    talk = rig.add("talk", prompt(0, 10), outputs=97)
    for number in itertools.takewhile(lambda _: not talk.is_finished(), itertools.count(1)):
        rig.add(f"other {number}", prompt(number, 8))
        rig.step()
    rig.run()
    assert pool.stats().evicted_count > 256
    assert restored(rig, list(talk.all_token_ids)) == 256


@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.parametrize("saves_answers", [False, True])
def test_a_short_output_stores_more_than_may_be_pinned(make_rig, asynchronous, saves_answers):
    rig = make_rig(
        step_tokens=512,
        max_pinned_percent=5,
        asynchronous=asynchronous,
        save_decode_cache=saves_answers,
    )
    rig.serve("first", prompt(0, 20))
    assert max(job.object_count for job in rig.pool.stores) == 3
    assert rig.side.counters()["tokens_stored"] == restored(rig, prompt(0, 20)) == 320


def test_a_postponed_store_leaves_out_blocks_that_vllm_has_reused(make_rig):
    rig = make_rig(blocks=31, step_tokens=512, max_pinned_percent=10)
    rig.pool.holds_stores = True
    for number, blocks in enumerate((20, 15)):
        request = rig.add(f"request {number}", prompt(number, blocks)[:-1])
        while not request.is_finished():
            rig.step()
    rig.pool.release()
    rig.run()
    assert restored(rig, prompt(0, 20)) == 15 * BLOCK_TOKENS


def test_each_piece_of_a_streaming_prompt_is_stored(make_rig):
    rig, tokens = make_rig(), list(range(200))
    add = rig.scheduler.add_request

    def add_piece(request):
        request.resumable = True
        add(request)

    with mock.patch.object(rig.scheduler, "add_request", add_piece):
        for begin in range(0, 200, 40):
            rig.serve("stream", tokens[begin : begin + 40])
    rig.abort("stream")
    rig.run()
    assert restored(rig, tokens) == 192


@pytest.mark.parametrize("fails", [False, True])
def test_a_request_that_ends_during_its_synchronous_load_stores_unless_that_fails(make_rig, fails):
    rig = make_rig(load_async=False, load_failure_quarantine_ms=0)
    rig.serve("first", prompt(0, 2))
    rig.forget_local()
    rig.pool.failing_loads = int(fails)
    rig.add("second", prompt(0, 4))
    rig.schedule()
    rig.abort("second")
    rig.execute()
    rig.run()
    assert restored(rig, prompt(0, 4)) == (32 if fails else 64)


def test_a_scheduler_that_admits_first_preempts_no_running_request(make_rig):
    rig = make_rig()
    running = rig.add("running", range(20), outputs=8)
    rig.step()
    waiting = rig.add("waiting", range(100, 120))
    scheduler = VllmScheduler(rig.scheduler)
    scheduler.stop_admitting()
    rig.step()
    scheduler.resume_admitting()
    assert (running.num_preemptions, running.num_output_tokens) == (0, 2)
    assert waiting.num_computed_tokens == 0


def take_turns(make_rig, monkeypatch, pool_prompts, *, outputs=1, **fields):
    """Lets twelve prompts of eight blocks go round. Returns the rig, and the share of hits."""
    import held_pool
    import scheduler_rig

    lru = functools.partial(held_pool.MemoryOptions, eviction_policy="lru")
    monkeypatch.setattr(held_pool, "MemoryOptions", lru)
    monkeypatch.setattr("umbp.retention.refreshes.ROUND_GAP_S", 1000.0)
    pool = held_pool.HeldPool(capacity_bytes=pool_prompts * 8 * 128)
    monkeypatch.setattr(scheduler_rig, "HeldPool", lambda: pool)
    rig = make_rig(eviction_policy="lru", **fields)
    waiting = deque(rig.add(f"turn {at}", prompt(at, 8), outputs=outputs) for at in range(12))
    for at in range(12, 48):
        while not waiting[0].is_finished():
            rig.step()
        waiting.popleft()
        waiting.append(rig.add(f"turn {at}", prompt(at % 12, 8), outputs=outputs))
    rig.run()
    rig.check_at_rest()
    return rig, rig.side.counters()["tokens_restored"] / (36 * 8 * BLOCK_TOKENS)


@pytest.mark.slow
def test_a_queue_keeps_hits_in_a_pool_without_holds(make_rig, monkeypatch):
    assert take_turns(make_rig, monkeypatch, 8, blocks=12)[1] > 0.5


@pytest.mark.slow
@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_queue_gets_the_room_of_running_prompts(make_rig, monkeypatch, asynchronous):
    """Four prompts run at a time, so a pool of nine is enough for the others."""
    _, hits = take_turns(make_rig, monkeypatch, 9, outputs=12, blocks=46, asynchronous=asynchronous)
    assert hits > 0.9


@pytest.mark.slow
def test_a_pool_with_room_gets_each_block_once_under_a_queue(make_rig, monkeypatch):
    rig, hits = take_turns(make_rig, monkeypatch, 13, outputs=12, blocks=46)
    assert (hits, sum(job.object_count for job in rig.pool.stores)) == (1, 12 * 8)
