# SPDX-License-Identifier: Apache-2.0
"""With hits inside blocks, a renewal names few keys, but all that its request's hit needs."""

import contextlib

import attrs
import pytest
from hybrid_queue import BLOCK_TOKENS, Chats, open_engine, play

from lab.releases import hybrid_may_run_ahead

pytestmark = pytest.mark.usefixtures("quiet_simulation")

GROUPS = 3
FEW = Chats(count=8, turns=3, first_tokens=(200, 300))
WHOLE_KEYS = GROUPS * 200


@pytest.mark.parametrize("policy", ["prefix", "lru"])
@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_tight_pool_keeps_the_hits_of_waiting_chats(tmp_path, policy, asynchronous):
    if asynchronous and not hybrid_may_run_ahead():
        pytest.skip("umbp refuses this set-up on this vLLM")
    outcome = play(FEW, 90, tmp_path, policy, async_scheduling=asynchronous)
    assert outcome.left_out == []
    assert sum(outcome.renewed) / len(outcome.renewed) < WHOLE_KEYS / 4
    assert outcome.computed < 0.7 * outcome.prompts


def test_a_renewal_finds_the_state_of_a_system_prompt_that_is_stored_again(tmp_path):
    chats = Chats(seed=2, shared_tokens=200, first_tokens=(100, 200))
    outcome = play(chats, 130, tmp_path, "lru")
    assert outcome.renewed
    assert outcome.left_out == []


def test_a_renewal_finds_the_state_at_the_end_of_a_long_output(tmp_path):
    chats = attrs.evolve(FEW, turns=2, answer_tokens=(70, 100))
    outcome = play(chats, 60, tmp_path, "lru", max_requests=3, num_blocks=70)
    assert outcome.renewed
    assert outcome.left_out == []


def renewal_of(engine, request):
    """Returns the keys of a request's next renewal."""
    for _ in range(20):
        engine.world.clock.advance(0.25)
        batch = engine.schedule()
        engine.complete()
        for plan in batch.metadata.refreshes:
            if plan.is_renewal and plan.request_id == request.request_id:
                return sum(len(range(*bounds)) for _, *bounds in plan.ranges)
    raise AssertionError("the hold is not renewed")


def test_a_renewal_of_an_unknown_prompt_names_its_first_block_and_the_ends_of_attention(tmp_path):
    with contextlib.closing(open_engine(100, tmp_path, "prefix")) as engine:
        engine.add([1, 2, 3], 200)
        waiting = engine.add([7] * (20 * BLOCK_TOKENS + 5), 1)
        keys = GROUPS * (BLOCK_TOKENS + 1) + 19
        assert [renewal_of(engine, waiting) for _ in range(2)] == [keys, keys]
        (record,) = engine.connector.scheduler_side.retention.refreshes.held
        assert record.hold.keys == keys


def test_a_renewal_searches_the_prefix_of_a_request_that_is_still_storing(tmp_path):
    with contextlib.closing(open_engine(100, tmp_path, "lru", step_tokens=4)) as engine:
        engine.add([7] * 500, 1)
        engine.step()
        waiting = engine.add([7] * (10 * BLOCK_TOKENS) + [8] * 300, 1)
        *first, fifth = (renewal_of(engine, waiting) for _ in range(5))
        assert min(first) > GROUPS * 9 * BLOCK_TOKENS > 3 * fifth
