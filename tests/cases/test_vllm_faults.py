# SPDX-License-Identifier: Apache-2.0
"""Faults of vLLM's own cache, on its scheduler without umbp.

Each test passes while vLLM has the fault. If one fails in ``make next``, its message says what umbp
no longer needs for that release. contributing/patches.md lists them.
"""

from unittest import mock

import pytest
from bare_scheduler import BareScheduler
from vllm.v1.outputs import KVConnectorOutput

from lab.builder import runner_output
from lab.releases import vllm_is_before
from lab.sim.models import EngineOptions, ModelKind, sim_model
from umbp.connector.vllm_compat.engine import preempts_failed_loads

pytestmark = pytest.mark.oldest


def bare(**options):
    """A dense model has blocks of 4 tokens. A hybrid has blocks of 8, and a match unit of 2."""
    return BareScheduler(sim_model(EngineOptions(**options)))


def test_only_an_older_vllm_copies_a_block_before_it_is_filled():
    vllm = bare(kind=ModelKind.HYBRID, num_blocks=40, step_tokens=96)
    turn = vllm.add("turn", range(7))
    while not turn.is_finished():
        vllm.step()
    vllm.add("first", range(50))
    vllm.add("second", [*range(20), 99, 98])
    copies = vllm.step().kv_cache_block_copies
    chained = {one.src_block_id for one in copies} & {one.dst_block_id for one in copies}
    assert bool(chained) == vllm_is_before(0, 36), "UnfilledBlocks names the wrong releases"


@pytest.mark.parametrize("runs_ahead", [False, True])
@pytest.mark.parametrize("kind", [ModelKind.DENSE, ModelKind.SLIDING])
def test_only_an_older_vllm_goes_on_in_the_blocks_of_a_failed_load(kind, runs_ahead):
    """The KV cache is full, but the next step must not preempt the request before it has failed."""
    model = sim_model(EngineOptions(kind=kind, async_scheduling=runs_ahead))
    vllm = BareScheduler(model, has_connector=True)
    scheduler, pool = vllm.scheduler, vllm.cache.block_pool
    scheduler.recompute_kv_load_failures = True
    scheduler.connector.get_num_new_matched_tokens = lambda *_: (4, False)
    request = vllm.add("loading", range(8), answer=5)
    output, result = vllm.plan()
    loaded = pool.blocks[vllm.cache.get_block_ids("loading")[0][0]]
    result.kv_connector_output = KVConnectorOutput(invalid_block_ids={loaded.block_id})
    if runs_ahead:
        pool.get_new_blocks(pool.get_num_free_blocks())
        scheduler.schedule()
    scheduler.update_from_output(output, result)
    starts_over = not (request.output_token_ids or request.num_computed_tokens or loaded.block_hash)
    assert starts_over == preempts_failed_loads(), "preempts_failed_loads names the wrong releases"


def test_vllm_keeps_the_hashes_of_a_request_that_it_preempts_in_the_same_step():
    vllm = bare(num_blocks=15, step_tokens=20, has_priorities=True, chunk_tokens=16)
    victim = vllm.add("victim", range(52), priority=1)
    vllm.step()
    vllm.add("urgent", range(100, 104), answer=2)
    vllm.step()
    computed = victim.num_computed_tokens
    assert list(vllm.step().num_scheduled_tokens) == ["urgent"]
    assert victim.num_preemptions
    hit = vllm.cache.get_computed_blocks(victim)[1]
    assert hit > computed, "vLLM has mended this: UnfilledBlocks need not replace free"


def test_only_vllm_0_31_caches_a_state_that_the_next_token_changes():
    vllm = bare(kind=ModelKind.HYBRID, num_blocks=40, async_scheduling=True)
    request = vllm.add("first", range(6), answer=3)
    while request.num_computed_tokens <= 6:
        vllm.scheduler.schedule()
    (decoding,) = vllm.cache.get_blocks("first").blocks[0]
    assert (decoding.block_hash is not None) == vllm_is_before(0, 32), (
        "spoils_states_inside_blocks names the wrong releases"
    )


def test_vllm_reserves_too_few_blocks_for_a_load_with_a_window():
    vllm = bare(kind=ModelKind.WINDOW, num_blocks=24, max_tokens=64, step_tokens=8)
    scheduler, loads = vllm.scheduler, {"first": (32, True), "second": (28, True)}
    scheduler.connector = mock.MagicMock()
    scheduler.connector.get_num_new_matched_tokens = lambda one, _: loads[one.request_id]
    vllm.add("first", range(37))
    vllm.add("second", range(100, 132))
    scheduler.schedule()
    scheduler.finished_recving_kv_req_ids.update(loads)
    steps = [scheduler.schedule().num_scheduled_tokens for _ in range(4)]
    assert scheduler.requests["first"].num_computed_tokens
    assert not any(steps), "vLLM has mended this: docs/models.md need not warn of the hang"


@pytest.mark.skipif(vllm_is_before(0, 36), reason="vLLM aligns no chunks")
def test_vllm_never_ends_a_prompt_whose_aligned_chunk_stops_short_of_its_last_state():
    aligned = {"checkpoint_tokens": 2, "aligned_tokens": 2, "match_unit": 4}
    vllm = bare(kind=ModelKind.HYBRID, num_blocks=40, step_tokens=16, **aligned)
    request = vllm.add("stuck", range(33))
    for _ in range(10):
        vllm.step()
    assert request.num_computed_tokens == 30, "vLLM has mended this: the soak need not expect it"


@pytest.mark.skipif(vllm_is_before(0, 36), reason="vLLM aligns no chunks")
def test_vllm_never_starts_a_prompt_whose_own_hit_ends_just_before_a_state_block_does():
    aligned = {"checkpoint_tokens": 2, "aligned_tokens": 2, "hash_lookahead_tokens": 3}
    vllm = bare(kind=ModelKind.HYBRID, num_blocks=40, step_tokens=96, **aligned)
    first = vllm.add("first", range(41))
    while not first.is_finished():
        vllm.step()
    vllm.add("again", range(41))
    steps = [vllm.step().num_scheduled_tokens for _ in range(4)]
    assert not any(steps), "vLLM has mended this: GroupRules.hit_limit need not leave out a state"


def test_only_vllm_0_31_keeps_the_hash_of_a_token_that_streaming_input_replaces():
    vllm = bare()
    vllm.add("stream", range(100, 107), resumable=True)
    vllm.step()
    vllm.add("stream", range(200, 204), resumable=True)
    vllm.step()
    hit = vllm.cache.get_computed_blocks(vllm.add("whole", [*range(100, 107), 9, 1]))[1]
    assert (hit == 8) == vllm_is_before(0, 32), "streaming.py names the wrong releases"


def test_only_an_older_vllm_takes_the_kv_of_drafts_for_that_of_the_next_piece():
    vllm = bare()
    stream = vllm.add("stream", range(100, 107), answer=9, stop=[7], resumable=True)
    vllm.step()
    stream.spec_token_ids = [7, 8, 8]
    vllm.scheduler.update_from_output(
        vllm.plan()[0], runner_output(["stream"], [[7, 8, 8, 8]], None)
    )
    vllm.add("stream", range(200, 208), resumable=True)
    skips_tokens = stream.num_computed_tokens > stream.all_token_ids.index(200)
    assert skips_tokens == vllm_is_before(0, 33), "streaming.py names the wrong releases"


def test_vllm_goes_on_with_a_streaming_prompt_from_a_state_that_has_the_dropped_token():
    vllm = bare(kind=ModelKind.HYBRID, num_blocks=40, async_scheduling=True, match_unit=None)
    stream = vllm.add("stream", range(100, 105), answer=9, stop=[9], resumable=True)
    planned = [vllm.plan(), vllm.plan()]
    assert stream.num_computed_tokens == 6
    (state,) = vllm.cache.get_blocks("stream").blocks[0]
    for step in planned:
        vllm.scheduler.update_from_output(*step)
    vllm.add("stream", range(200, 202), resumable=True)
    (resumed,) = vllm.plan()[0].scheduled_new_reqs
    assert (resumed.num_computed_tokens, resumed.block_ids[0]) == (5, [state.block_id]), (
        "vLLM has mended this: streaming.py need not preempt such prompts"
    )
