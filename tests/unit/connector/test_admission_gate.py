# SPDX-License-Identifier: Apache-2.0
"""Loads do not fill the GPU KV cache with requests that then cannot start."""

from types import SimpleNamespace

import pytest

from lab.cache_groups import Layer
from umbp.connector.kv.groups import GroupRules
from umbp.connector.scheduler.facts import missing_blocks, needed_blocks

from .bench import Bench
from .fakes import FakeRequest, block_hash
from .group_bench import full, make_manager, record_of, window


def two_requests(blocks: int) -> tuple[Bench, FakeRequest, FakeRequest]:
    """Both find two blocks stored, and have six blocks of prompt each."""
    bench = Bench(blocks=blocks + 1)
    bench.store_hashes(2)
    second = FakeRequest("b", 95, 95, [block_hash(100 + at) for at in range(5)])
    bench.lookups.stored |= set(second.block_hashes[:2])
    return bench, FakeRequest.of("a", 95), second


def admit(bench: Bench, request: FakeRequest) -> list[int]:
    """Gives a request the blocks of its load alone, as vLLM does."""
    external, is_async = bench.ask(request, 0)
    assert (external, is_async) == (32, True)
    table = bench.pool.take(2)
    bench.side.admitted(request, (table,), 32)
    request.num_computed_tokens = 32
    return table


def test_a_load_waits_while_those_before_it_could_not_start() -> None:
    bench, first, second = two_requests(9)
    admit(bench, first)
    # Seven blocks are free: the first needs four of them, the second six.
    assert bench.ask(second, 0) == (None, False)
    assert bench.side.counters()["admissions_put_off"] == 1
    bench.report(bench.idle_step().loads[0].job_id)
    assert bench.ask(second, 0) == (None, False)
    bench.idle_step()
    table = bench.pool.take(4)
    bench.side.admitted(first, (table,), 0)
    assert bench.ask(second, 0) == (32, True)


def test_a_request_without_a_hit_waits_too() -> None:
    """At the head of vLLM's queue it would keep those behind it from starting."""
    bench, first, second = two_requests(9)
    admit(bench, first)
    bench.lookups.stored.clear()
    assert bench.ask(second, 0) == (None, False)
    bench.report(bench.idle_step().loads[0].job_id)
    bench.side.admitted(first, (bench.pool.take(4),), 0)
    assert bench.ask(second, 0) == (0, False)


def test_each_request_has_one_reservation() -> None:
    bench, first, second = two_requests(12)
    table = admit(bench, first)
    admit(bench, second)
    assert bench.core.reserved_blocks == 4 + 4
    bench.report(bench.idle_step().loads[0].job_id, succeeded=False)
    bench.pool.free(table)
    for _ in range(2):
        assert bench.ask(first, 0) == (0, False)
        assert bench.core.reserved_blocks == 4


def test_no_request_waits_if_there_are_blocks_for_all() -> None:
    bench, first, second = two_requests(12)
    admit(bench, first)
    admit(bench, second)


def test_a_request_alone_never_waits() -> None:
    bench, first, _ = two_requests(2)
    admit(bench, first)


def test_a_request_that_ends_or_fails_to_load_cancels_its_reservation() -> None:
    for end in ("finish", "fail"):
        bench, first, second = two_requests(9)
        table = admit(bench, first)
        (plan,) = bench.idle_step().loads
        assert bench.ask(second, 0) == (None, False)
        bench.idle_step()
        if end == "finish":
            bench.side.finished(first, (table,))
        else:
            bench.report(plan.job_id, succeeded=False)
            assert bench.ask(first, 0) == (0, False)
        bench.pool.free(table)
        assert bench.ask(second, 0) == (32, True)


def test_state_goes_on_in_blocks_of_its_own() -> None:
    """Four tables of three blocks, of which state has one each; then two more to start with."""
    groups = tuple(
        record_of(index, Layer(128, is_state=index > 0), is_fine=True, start_blocks=2 * (index > 0))
        for index in range(4)
    )
    rules, request = SimpleNamespace(groups=groups), FakeRequest.of("a", 360)
    assert missing_blocks(rules, request) == 12
    assert missing_blocks(rules, request, [[1, 2, 3], [0, 0, 4], [0, 0, 5], [0, 0, 6]]) == 6


def test_a_window_takes_no_blocks_for_tokens_that_have_left_it() -> None:
    """Five windows of 1,024 tokens, a prompt of 64,000, and steps of 8,192 tokens."""
    layers = [full(), *[window(1024)] * 5]
    limits = {"max_model_len": 65_536, "max_in_flight_tokens": 8_192}
    rules = GroupRules(make_manager(*layers, block=16, unit=16, **limits))
    request = FakeRequest.of("a", 64_000)
    missing = missing_blocks(rules, request, [[]] * 6)
    in_window = (1_023 + 8_192 + 15) // 16 + 1
    assert missing == 4_001 + 5 * in_window
    # It has loaded half of the prompt. The windows hold their last 64 blocks, after null blocks.
    missing = missing_blocks(rules, request, [[1] * 2_000, *[[0] * 1_936 + [1] * 64] * 5])
    assert missing == 2_001 + 5 * (in_window - 64)
    # Little is missing at the end of a prompt, whatever a window may hold.
    missing = missing_blocks(rules, request, [[1] * 4_000, *[[0] * 3_936 + [1] * 64] * 5])
    assert missing == 6


def test_a_reservation_outlasts_the_time_after_which_the_core_forgets_a_request() -> None:
    for end in ("finish", "start"):
        bench, first, second = two_requests(9)
        table = admit(bench, first)
        bench.report(bench.idle_step().loads[0].job_id)
        bench.now_s = 1e6
        bench.idle_step()
        assert bench.ask(second, 0) == (None, False)
        bench.idle_step()
        if end == "finish":
            bench.side.finished(first, (table,))
        else:
            bench.side.admitted(first, (table,), 0)
        assert bench.ask(second, 0) == (32, True)


def test_a_request_may_wait_for_its_turn_for_hours() -> None:
    bench, first, _ = two_requests(9)
    bench.side.queued(first)
    for bench.now_s in (1e6, 2e6):
        bench.idle_step()
        bench.side.reset()
    assert list(bench.core.requests) == ["a"]


@pytest.mark.parametrize(
    ("in_use", "whole_tokens", "needed"),
    [(True, 320, 6 + 6), (True, 0, 6 + 10), (False, 320, 26 + 10)],
)
def test_a_hit_saves_blocks_that_are_in_use_or_before_its_window(in_use, whole_tokens, needed):
    """The prompt has 25 blocks, and 20 of them are cached. The window has 4."""
    limits = {"max_model_len": 1_024, "max_in_flight_tokens": 1_024}
    rules = GroupRules(make_manager(full(), window(64), block=16, unit=16, **limits))
    pool = SimpleNamespace(get_cached_block=lambda *_: [SimpleNamespace(ref_cnt=int(in_use))])
    assert needed_blocks(rules, pool, FakeRequest.of("a", 400), 320, whole_tokens) == needed
