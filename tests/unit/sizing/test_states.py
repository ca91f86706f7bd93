# SPDX-License-Identifier: Apache-2.0
"""A model with recurrent state resumes only where a state was kept."""

import attrs
from request_logs import log_of

from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.sizing.states import StateCurve, keep_states

SIZES = PoolSizes(token_bytes=1, state_bytes=5 * 16)


def test_a_common_prefix_gets_its_state_from_the_second_prompt():
    _, hits, states = keep_states(log_of([[1, 2, 3], [1, 2, 4], [1, 2, 5]]), SIZES, 1 << 20)
    assert (hits, states) == ([0, 0, 2], [{3: 5}, {2: 5, 3: 5}, {3: 5}])


def test_states_take_room_on_the_gpu():
    log = log_of([[1, 2], [3, 4], [1, 2]])
    assert [keep_states(log, SIZES, blocks * 16)[1][2] for blocks in (13, 14)] == [0, 2]


def test_an_answer_leaves_a_state_after_each_block():
    log = log_of([range(7)])
    log = attrs.evolve(log, requests=[attrs.evolve(log.requests[0], prompt_tokens=50)])
    sizes = attrs.evolve(SIZES, block_tokens=32, keeps_answer_states=True)
    # The prompt ends inside a block, of which its state needs a copy.
    assert keep_states(log, sizes, 0)[2] == [{3: 7, 4: 5, 6: 5}]


def test_the_states_of_old_turns_need_no_room():
    curve = StateCurve(*keep_states(log_of([range(end) for end in range(1, 12)]), SIZES, 0), 0)
    assert curve.block_count == 11 + 11 * 5
    assert curve.restored_tokens(10 + 2 * 5) == curve.unlimited_tokens == 55 * 16
    assert curve.restored_tokens(9 + 2 * 5) == 45 * 16


def test_answers_that_never_come_back_soon_need_no_room_for_blocks_or_states():
    prompts = [[100 * user + at for at in range(end)] for end in (2, 3, 4) for user in range(20)]
    plain = log_of(prompts)
    thinking = log_of([[*ids, 10_000 + 2 * n, 10_001 + 2 * n] for n, ids in enumerate(prompts)])
    requests = [
        attrs.evolve(whole, prompt_tokens=request.prompt_tokens)
        for request, whole in zip(plain.requests, thinking.requests, strict=True)
    ]
    sizes = attrs.evolve(SIZES, keeps_answer_states=True)
    without, with_them = (
        StateCurve(*keep_states(log, sizes, 0), 0)
        for log in (plain, attrs.evolve(thinking, requests=requests))
    )
    # Answers are stored until the eighth is dropped. Each has two blocks and two states.
    assert with_them.block_count == without.block_count + (20 + 7) * 2 * (1 + 5)
    assert with_them.restored_tokens(with_them.block_count) == without.unlimited_tokens > 0
