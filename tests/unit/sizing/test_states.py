# SPDX-License-Identifier: Apache-2.0
"""A model with recurrent state or sliding windows resumes only where a state was kept."""

import attrs
import pytest
from request_logs import log_of

from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.connector.kv.windows import WindowCheckpoints
from umbp.sizing.states import StateCurve, keep_states

SIZES = PoolSizes(token_bytes=1, state_bytes=5 * 16)
WINDOWS = PoolSizes(1, 4 * 5 * 16).with_windows(WindowCheckpoints(16, 1600, 16, {}), 4 * 16, 16)
"""A window covers four blocks, and takes five times their room."""


def curve_of(log, sizes, **how):
    return StateCurve(*keep_states(log, sizes, 0), 0, sizes=sizes, **how)


def test_a_common_prefix_gets_its_state_from_the_second_prompt():
    _, hits, states = keep_states(log_of([[1, 2, 3], [1, 2, 4], [1, 2, 5]]), SIZES, 1 << 20)
    assert (hits, states) == ([0, 0, 2], [{3: 5}, {2: 5, 3: 5}, {3: 5}])


def test_states_take_room_on_the_gpu():
    log = log_of([[1, 2], [3, 4], [1, 2]])
    assert [keep_states(log, SIZES, blocks * 16)[1][2] for blocks in (13, 14)] == [0, 2]


def test_an_output_leaves_a_state_after_its_last_block():
    log = log_of([range(7)])
    log = attrs.evolve(log, requests=[attrs.evolve(log.requests[0], prompt_tokens=50)])
    sizes = attrs.evolve(SIZES, block_tokens=32, keeps_output_states=True)
    # The prompt ends inside a block, of which its state needs a copy.
    assert keep_states(log, sizes, 0)[2] == [{3: 7, 6: 5}]


def test_the_states_of_old_turns_need_no_room():
    curve = curve_of(log_of([range(end) for end in range(1, 12)]), SIZES)
    assert curve.block_count == 11 + 11 * 5
    assert curve.restored_tokens(10 + 2 * 5) == curve.unlimited_tokens == 55 * 16
    assert curve.restored_tokens(9 + 2 * 5) == 45 * 16


def test_outputs_that_never_come_back_need_no_room_for_blocks_or_states():
    prompts = [[100 * user + at for at in range(end)] for end in (2, 3, 4) for user in range(20)]
    plain = log_of(prompts)
    thinking = log_of([[*ids, 10_000 + 2 * n, 10_001 + 2 * n] for n, ids in enumerate(prompts)])
    requests = [
        attrs.evolve(whole, prompt_tokens=request.prompt_tokens)
        for request, whole in zip(plain.requests, thinking.requests, strict=True)
    ]
    sizes = attrs.evolve(SIZES, keeps_output_states=True)
    without, with_them = (
        curve_of(log, sizes) for log in (plain, attrs.evolve(thinking, requests=requests))
    )
    assert with_them.block_count == without.block_count
    assert with_them.restored_tokens(with_them.block_count) == without.unlimited_tokens > 0


@pytest.mark.parametrize("sizes", [SIZES, WINDOWS])
def test_a_document_that_only_the_pool_has_gets_its_state_from_the_second_question(sizes):
    questions = [[*range(10), *range(at, at + 6)] for at in (100, 200, 300)]
    restored = [curve_of(log_of(questions[:count]), sizes).unlimited_tokens for count in (2, 3)]
    assert restored == [0, 10 * 16]


def test_a_pool_that_has_lost_the_document_keeps_no_state_for_the_third_question():
    first, *later = ([*range(10), at] for at in (100, 200, 300))
    curve = curve_of(log_of([first, range(1000, 1050), *later]), SIZES, is_lru=True)
    # The prompt in between takes 50 + 5 blocks.
    assert [curve.restored_tokens(blocks) for blocks in (40, 70)] == [0, 10 * 16]


def test_windows_that_overlap_share_their_room_and_serve_a_hit_between_their_ends():
    curve = curve_of(log_of([range(20), range(24), [*range(22), 100]]), WINDOWS)
    assert curve.unlimited_tokens == (20 + 22) * 16
    # The first prompt has two more parts for a question.
    assert curve.block_count == 25 + (2 + 5 + 4 + 1) * 5


@pytest.mark.parametrize(("question_blocks", "restored"), [(4, 74), (6, 75), (8, 0)])
def test_a_second_question_resumes_before_a_first_that_is_short_enough(question_blocks, restored):
    log = log_of([[*range(76), *range(at, at + question_blocks)] for at in (100, 200)])
    assert curve_of(log, WINDOWS).unlimited_tokens == restored * 16


def test_a_turn_that_adds_little_leaves_no_window_for_a_question():
    _, _, (first, second) = keep_states(log_of([range(70), range(90)]), WINDOWS, 0)
    assert (min(first), min(second)) == (61, 86)


def test_a_pool_that_has_lost_the_document_gets_a_window_for_the_third_question():
    first, *later = ([*range(76), *range(at, at + 4)] for at in (100, 200, 300))
    curve = curve_of(log_of([first, range(1000, 1090), *later]), WINDOWS, is_lru=True)
    # Each prompt takes about 80 + 10 * 5 blocks.
    assert [curve.restored_tokens(blocks) for blocks in (150, 300)] == [76 * 16, (74 + 76) * 16]


def test_a_long_prompt_has_windows_at_regular_intervals():
    curve = curve_of(log_of([range(250), [*range(230), 1000]]), WINDOWS)
    assert curve.unlimited_tokens == 200 * 16


@pytest.mark.parametrize(
    ("prompt_tokens", "kv_tokens", "is_kept"),
    [(100, 640 + 15, True), (100, 640 + 16, False), (610, 640 + 16, True)],
)
def test_an_output_leaves_its_last_window_if_vllm_still_has_it(prompt_tokens, kv_tokens, is_kept):
    log = log_of([range(41)])
    request = attrs.evolve(log.requests[0], prompt_tokens=prompt_tokens, kv_tokens=kv_tokens)
    sizes = attrs.evolve(WINDOWS, block_tokens=32, unit_tokens=32, keeps_output_states=True)
    (states,) = keep_states(attrs.evolve(log, requests=[request]), sizes, 0)[2]
    assert (40 in states) is is_kept


def test_with_only_windows_both_caches_need_room_only_for_the_last_ones():
    sizes = PoolSizes(0, 4 * 5 * 16).with_windows(WindowCheckpoints(16, 1600, 16, {}), 4 * 16, 16)
    log = log_of([range(50), range(100, 150), range(51)])
    assert [keep_states(log, sizes, blocks * 16)[1][2] for blocks in (7, 8)] == [0, 50]
    curve, part_bytes = curve_of(log, sizes), 5 * 16
    assert [curve.restored_tokens(parts * part_bytes) for parts in (17, 20)] == [0, 50 * 16]


@pytest.mark.parametrize(("question_blocks", "restored"), [(3, 10 * 16), (6, 0)])
def test_with_only_windows_a_long_question_hides_where_prompts_part(question_blocks, restored):
    sizes = PoolSizes(0, 4 * 5 * 16).with_windows(WindowCheckpoints(16, 1600, 16, {}), 4 * 16, 16)
    questions = [[*range(10), *range(at, at + question_blocks)] for at in (100, 200, 300)]
    assert curve_of(log_of(questions), sizes).unlimited_tokens == restored


@pytest.mark.parametrize(("strangers", "is_exclusive"), [(2, True), (21, False)])
def test_a_pool_is_exclusive_only_if_that_pays_for_second_copies(strangers, is_exclusive):
    talks, prompts = 45 // (1 + strangers), []
    for number in range(10 * talks):
        firsts = [number % talks, *range(100 + len(prompts), 100 + len(prompts) + strangers)]
        prompts += [range(10 * first, 10 * first + 10) for first in firsts]
    sizes, gpu_tokens = PoolSizes(token_bytes=16, state_bytes=1), 100 * 16
    curve = StateCurve(*keep_states(log_of(prompts), sizes, gpu_tokens), gpu_tokens, sizes=sizes)
    # The prompts come back after about 450 blocks.
    assert (2 * curve.restored_tokens(400) > curve.restored_tokens(500) > 0) == is_exclusive
