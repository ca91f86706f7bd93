# SPDX-License-Identifier: Apache-2.0
"""A prompt that arrives in pieces leaves no wrong KV, neither in the pool nor in vLLM's cache.

The rig checks every number that a step reads. ``test_vllm_faults.py`` has the faults without umbp.
"""

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest
from bare_scheduler import BareScheduler
from scheduler_rig import BLOCK_TOKENS
from vllm.v1.request import RequestStatus

from lab.releases import vllm_is_before
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from lab.sim.text import text_of
from umbp.connector.vllm_compat import streaming

pytestmark = pytest.mark.oldest

FIRST, SECOND = list(range(100, 140)), list(range(200, 240))
NO_STORE = {"kv_transfer_params": {"max_offload_tokens": 0}}


def hit(rig, tokens):
    """Serves a prompt, and returns how many of its tokens it did not compute."""
    request = rig.add(f"request {len(rig.requests)}", tokens)
    computed = 0
    while not request.is_finished():
        computed += rig.step().total_num_scheduled_tokens
    rig.run()
    return len(tokens) - computed


def whole_blocks(tokens):
    return len(tokens) // BLOCK_TOKENS * BLOCK_TOKENS


def end_stream(rig):
    rig.run()
    rig.abort("stream")
    rig.run()


def evict_local(rig):
    """Other prompts take all blocks, so that deferred stores happen, too."""
    for first in range(2):
        rig.serve(f"other {len(rig.requests)}", [first, *range(300)])
    rig.forget_local()


@pytest.mark.parametrize("options", [{}, {"lazy_offload": True}, {"asynchronous": True}], ids=str)
@pytest.mark.parametrize("is_early", [False, True], ids=["late piece", "early piece"])
@pytest.mark.parametrize("outputs", [7, 8, 9])
def test_both_ways_to_go_on_from_an_answer_get_right_kv(make_rig, outputs, is_early, options):
    """Eight tokens fill the third block, and vLLM then replaces its last token."""
    rig = make_rig(blocks=24, save_decode_cache=True, **options)
    answer = first_answer(rig, outputs)
    rig.add("stream", FIRST, outputs=outputs, resumable=True)
    if not is_early:
        rig.run()
    rig.add("stream", SECOND, resumable=True)
    end_stream(rig)
    whole, streamed = [*FIRST, *answer, 1, 2], [*FIRST, *answer[:-1], *SECOND]
    evict_local(rig)
    assert hit(rig, streamed) == whole_blocks(streamed)
    rig.forget_local()
    assert hit(rig, whole) == whole_blocks([*FIRST, *answer[:-1]])
    rig.check_at_rest()


def first_answer(rig, outputs):
    """Returns the answer to the first piece. The salt keeps its KV from the other requests."""
    return rig.serve("alone", FIRST, outputs=outputs, salt="alone")


def test_a_hit_in_vllms_cache_stores_nothing_that_builds_on_a_replaced_token(make_rig):
    rig = make_rig()
    whole = [*FIRST, *first_answer(rig, 8), *range(40)]
    rig.add("stream", FIRST, outputs=8, resumable=True)
    rig.add("stream", SECOND, resumable=True)
    end_stream(rig)
    assert hit(rig, whole) == 2 * BLOCK_TOKENS
    rig.forget_local()
    assert hit(rig, whole) == whole_blocks(whole)
    rig.check_at_rest()


def test_a_preempted_prompt_restores_nothing_under_the_hash_of_a_replaced_token(make_rig):
    rig = make_rig()
    answer = first_answer(rig, 8)
    rig.serve("whole", [*FIRST, *answer, *SECOND[1:], 1])
    stream = rig.add("stream", FIRST, outputs=8, resumable=True)
    rig.run()
    rig.add("stream", SECOND, outputs=4, resumable=True)
    rig.step()
    assert rig.scheduler.reset_prefix_cache(reset_running_requests=True)
    end_stream(rig)
    assert stream.num_preemptions
    rig.check_at_rest()


def test_drafts_after_the_end_of_an_answer_leave_no_kv(make_rig):
    rig, drafts = make_rig(), [7, 8, 9]
    stream = rig.add("stream", FIRST, outputs=9, resumable=True, stop_token_ids=drafts[:1])
    rig.step()
    kept, stream.spec_token_ids = list(stream.all_token_ids), list(drafts)

    def accept_all(_, begin, end, table, samples, forward=rig._forward):
        drafted = SimpleNamespace(request_id="stream", num_tokens=end, all_token_ids=kept + drafts)
        return drafts + forward(drafted, begin, end, table, samples)

    with mock.patch.object(rig, "_forward", accept_all):
        assert rig.step().num_scheduled_tokens == {"stream": 4}
    rig.add("stream", SECOND, resumable=True)
    end_stream(rig)
    rig.forget_local()
    assert hit(rig, [*kept, *SECOND]) == whole_blocks([*kept, *SECOND])
    rig.check_at_rest()


@contextlib.contextmanager
def guarded(*, has_drafter=False, **options):
    """vLLM's scheduler with only these patches. A hybrid has blocks of 8, and a match unit of 2."""
    vllm = BareScheduler(sim_model(EngineOptions(num_blocks=80, step_tokens=96, **options)))
    config = SimpleNamespace(speculative_config=object() if has_drafter else None)
    with (
        mock.patch.object(streaming, "calling_owner", return_value=vllm.scheduler),
        streaming.guard_streaming_prompts(vllm.cache, config),
    ):
        yield vllm


def answer_piece(vllm, piece, *, stops):
    """Plans each step before the last one's result. An answer that ``stops`` has one token."""
    vllm.add("stream", piece, answer=4, stop=[9] if stops else [], resumable=True)
    stream, planned = vllm.scheduler.requests["stream"], []
    while planned or stream.status.name != "WAITING_FOR_STREAMING_REQ":
        if stream.status.name != "WAITING_FOR_STREAMING_REQ":
            planned.append(vllm.plan())
        depth = 2 if vllm.scheduler.scheduler_config.async_scheduling else 1
        if len(planned) == depth or stream.status.name == "WAITING_FOR_STREAMING_REQ":
            vllm.scheduler.update_from_output(*planned.pop(0))
    return stream


@pytest.mark.parametrize(
    ("kind", "runs_ahead", "stops", "has_drafter", "is_wrong"),
    [
        (ModelKind.HYBRID, True, True, False, True),
        (ModelKind.HYBRID, False, False, True, True),
        # vLLM plans no step beyond ``max_tokens``, and the first token follows no draft.
        (ModelKind.HYBRID, True, False, False, False),
        (ModelKind.HYBRID, False, True, True, False),
        (ModelKind.HYBRID, False, False, False, False),
        # The next piece overwrites the KV of attention.
        (ModelKind.DENSE, True, True, True, False),
        (ModelKind.WINDOW, True, True, True, False),
    ],
)
def test_only_a_prompt_with_a_wrong_state_goes_back_to_a_cached_one(
    kind, runs_ahead, stops, has_drafter, is_wrong
):
    options = {"async_scheduling": runs_ahead, "has_drafter": has_drafter, "match_unit": None}
    with guarded(kind=kind, **options) as vllm:
        stream = answer_piece(vllm, range(100, 119), stops=stops)
        kept = list(stream.all_token_ids)[:-1]
        vllm.plan()  # The model runner hears of a preemption in a step that computes nothing.
        vllm.add("stream", range(200, 204), resumable=True)
        output = vllm.plan()[0]
    (resumed,) = output.scheduled_new_reqs
    assert list(stream.all_token_ids) == [*kept, *range(200, 204)]
    assert resumed.num_computed_tokens == (16 if is_wrong else len(kept))
    assert ("stream" in output.preempted_req_ids) == (is_wrong and vllm_is_before(0, 34))


def test_a_piece_that_has_waited_goes_back_to_a_cached_state():
    with guarded(kind=ModelKind.HYBRID, async_scheduling=True, match_unit=None) as vllm:
        stream = vllm.add("stream", range(100, 119), answer=4, stop=[9], resumable=True)
        vllm.add("stream", range(200, 204), resumable=True)
        planned = [vllm.plan()]
        while stream.num_tokens == 19:
            planned.append(vllm.plan())
            vllm.scheduler.update_from_output(*planned.pop(0))
        (resumed,) = vllm.plan()[0].scheduled_new_reqs
    assert list(stream.all_token_ids) == [*range(100, 119), *range(200, 204)]
    assert resumed.num_computed_tokens == 16
    assert vllm.scheduler.get_request_counts() == (1, 0)


def simulate_piece(engine, earlier, piece, answer=3):
    """Sends a piece whose answer ends at a stop token. Returns the tokens that vLLM keeps."""
    whole = text_of((*earlier, *piece))
    end = len(earlier) + len(piece) + answer - 1
    sampling = {"stop_token_ids": [whole.token(end)]}
    client = engine.add(piece, 20, request_id="stream", sampling=sampling, resumable=True)
    client.source, client.text = engine.scheduler.requests[client.request_id], whole
    client.prompt_tokens = len(earlier) + len(piece)
    while not client.finished:
        engine.step()
    assert client.received == answer
    return [whole.token(at) for at in range(end)]


@pytest.mark.usefixtures("quiet_simulation")
@pytest.mark.parametrize("options", [{}, {"lazy_offload": True}, {"pp_size": 2}], ids=str)
@pytest.mark.parametrize("idle_steps", [0, 5])
@pytest.mark.parametrize("is_evicted", [False, True])
def test_a_hybrid_gives_right_tokens_to_each_piece_and_leaves_right_kv(
    options, idle_steps, is_evicted
):
    """The simulator checks each state that a step reads, and each that reaches the pool."""
    fixed = {"kind": ModelKind.HYBRID, "async_scheduling": True, "match_unit": None}
    model = sim_model(EngineOptions(num_blocks=120, save_decode_cache=True, **fixed | options))
    engine, kept = SimEngine(SimWorld(model, capacity_objects=9999)), []
    for number, length in enumerate((21, 2, 13, 1, 20)):
        kept = simulate_piece(engine, kept, range(50 * number + 3, 50 * number + 3 + length))
        for _ in range(idle_steps):
            engine.step()
        if is_evicted:
            engine.forget()
    engine.scheduler.finish_requests(None, RequestStatus.FINISHED_ABORTED)
    engine.drain()
    before = engine.counters()["tokens_restored"]
    if idle_steps and is_evicted and not options:
        assert before >= 16 + 24 + 32
    if not options:
        engine.forget()
        engine.add([*kept, 7], 2)
        engine.drain()
        assert engine.counters()["tokens_restored"] - before == 64


@pytest.mark.parametrize(
    "params", [{"max_offload_tokens": 0}, {"lmcache.skip_save": True}, {"mrope_position_delta": 9}]
)
@pytest.mark.parametrize("options", [{}, {"lazy_offload": True}], ids=str)
def test_from_a_piece_with_other_parameters_on_no_kv_reaches_others(make_rig, params, options):
    rig = make_rig(blocks=24, **options)
    # The first answer stops early, so its own limit on stores lies beyond the later pieces.
    stop = rig.serve("probe", FIRST, salt="probe", extra_args=NO_STORE)
    stream = rig.add("stream", FIRST, outputs=99, resumable=True, stop_token_ids=stop)
    rig.run()
    rig.add("stream", SECOND, resumable=True, extra_args={"kv_transfer_params": params})
    rig.add("stream", range(300, 340), resumable=True)
    end_stream(rig)
    assert len(stream.prompt_token_ids) == 120
    same = rig.add("same", stream.prompt_token_ids)
    assert rig.scheduler.kv_cache_manager.get_computed_blocks(same)[1] == whole_blocks(FIRST)
    rig.abort("same")
    rig.side.store_deferred()
    rig.run()
    assert rig.side.counters()["tokens_stored"] == whole_blocks(FIRST)


def test_pieces_with_the_same_parameters_keep_their_hits(make_rig):
    rig, limit = make_rig(), {"kv_transfer_params": {"max_offload_tokens": 64}}
    for piece in (FIRST, SECOND):
        rig.serve("stream", piece, resumable=True, extra_args=limit)
    end_stream(rig)
    rig.forget_local()
    assert hit(rig, [*FIRST, *SECOND]) == 64


@pytest.mark.skipif(vllm_is_before(0, 35), reason="hashes cover no tokens after their block")
@pytest.mark.parametrize("length", range(20, 24))
def test_a_hash_that_looks_ahead_to_a_replaced_token_gives_no_hit_on_that_token(length):
    """vLLM keeps such a hash, but all blocks after it name the new token, so umbp needs no rule."""
    with guarded(hash_lookahead_tokens=2) as vllm:
        whole = list(answer_piece(vllm, range(100, 100 + length), stops=False).all_token_ids)
        answer_piece(vllm, range(200, 230), stops=False)
        other = vllm.add("whole", [*whole, *range(201, 230)])
        assert 0 < vllm.cache.get_computed_blocks(other)[1] < len(whole)
