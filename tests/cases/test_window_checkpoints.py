# SPDX-License-Identifier: Apache-2.0
"""A hybrid resumes where prompts end or part, and the pool gets no other windows.

The simulator checks each block that a step reads, so every hit here also has the right KV.
"""

import random
from collections import Counter

import attrs
import pytest
from partial_restores import serve
from vllm.v1.core.sched import scheduler

from lab.releases import vllm_is_before
from lab.sim import models
from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.keys import split_prefix

pytestmark = [pytest.mark.oldest, pytest.mark.usefixtures("quiet_simulation")]

WINDOW, FULL = 0, 1
SCHEDULING = pytest.mark.parametrize("async_scheduling", [False, True])
KEEPS_STATES = pytest.mark.skipif(vllm_is_before(0, 35), reason="vLLM keeps no state of an answer")


@pytest.fixture(autouse=True)
def whole_blocks(monkeypatch):
    """As in real models, the window is a multiple of the block: 3 blocks of 4 tokens."""
    monkeypatch.setattr(models, "_WINDOW_TOKENS", 12)


def text(count, seed):
    return random.Random(seed).choices(range(3, 500), k=count)


def start(kind=ModelKind.WINDOW, retention=0, **options):
    sizes = {"num_blocks": 600, "max_tokens": 1000, "step_tokens": 64, "timeout_ms": 30_000}
    options = sizes | {"save_decode_cache": True, "match_unit": None} | options
    model = sim_model(EngineOptions(kind=kind, retention_tokens=retention, **options))
    return SimEngine(SimWorld(model, capacity_objects=10_000))


def restored(engine, prompt, answer=1):
    """Returns where a prompt resumes that the GPU has forgotten."""
    engine.forget()
    return serve(engine, prompt, answer)[0]


def said(request):
    return list(request.source.all_token_ids)


def stored_blocks(engine):
    return Counter(split_prefix(key)[1] for key in engine.world.stores[0])


@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.HYBRID])
@pytest.mark.parametrize(
    "options",
    [{}, {"lookup_async": True}, {"load_overlap": True}, {"ranks": 2}],
    ids=str,
)
def test_the_third_question_on_a_document_resumes_at_its_end(kind, options):
    engine, document = start(kind, **options), text(160, "document")
    found = [restored(engine, document + text(45, question)) for question in range(4)]
    assert found == [0, 0, 160, 160]


@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.SLIDING])
@pytest.mark.parametrize(
    "options",
    [{}, {"async_scheduling": True}, {"step_tokens": 19}, {"hash_lookahead_tokens": 1}],
    ids=str,
)
def test_the_second_question_on_a_document_resumes_before_the_first(kind, options):
    if "hash_lookahead_tokens" in options and vllm_is_before(0, 35):
        pytest.skip("hashes look ahead since vLLM 0.35")
    engine, document = start(kind, **options), text(700, "document")
    # The first prompt has a checkpoint 46 tokens before its last 16.
    assert [restored(engine, document + text(45, question)) for question in "ab"] == [0, 680]


@pytest.mark.parametrize(("question", "lost"), [(30, 152), (100, 84), (160, 28), (220, 296)])
def test_a_long_document_has_a_checkpoint_before_a_longer_question(question, lost):
    engine = start(max_tokens=3000, num_blocks=1600, step_tokens=512)
    document = text(2600, "document")
    serve(engine, document + text(question, "first"), 1)
    # The longest question finds only the regular checkpoint at 2,304.
    assert restored(engine, document + text(9, "second")) == 2600 - lost


@pytest.mark.parametrize("is_on_gpu", [False, True])
@pytest.mark.parametrize(("known", "resumed"), [(1200, 1564), (1320, 1536)])
def test_only_a_prompt_of_which_a_quarter_is_new_expects_a_second_question(
    is_on_gpu, known, resumed
):
    engine, document = start(max_tokens=2000, num_blocks=1200), text(1580, "document")
    serve(engine, document[: known + 1], 1)
    if not is_on_gpu:
        engine.forget()
    assert serve(engine, document + text(28, "first"), 1)[0] == known
    assert restored(engine, document + text(28, "second")) == resumed


def test_a_prompt_that_shows_where_a_document_ends_gets_no_other_checkpoint_before_it():
    engine, document = start(), text(700, "document")
    serve(engine, document + text(200, "first"), 1)
    before = stored_blocks(engine)[WINDOW]
    assert restored(engine, document + text(32, "second")) == 384
    assert stored_blocks(engine)[WINDOW] - before == 3 + 7


@pytest.mark.parametrize(("kind", "resumed"), [(ModelKind.WINDOW, 384), (ModelKind.SLIDING, 680)])
def test_a_pool_that_gives_up_full_attention_has_no_room_for_questions(monkeypatch, kind, resumed):
    engine, document = start(kind), text(700, "document")
    policy = engine.connector.scheduler_side.retention.policy
    monkeypatch.setattr(policy, "choose_mode", lambda: None)
    policy.is_exclusive = True
    assert [restored(engine, document + text(45, question)) for question in "ab"] == [0, resumed]


@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.HYBRID])
def test_a_document_behind_a_system_prompt_gets_a_checkpoint_after_a_load(kind):
    engine, system, document = start(kind), text(80, "system"), text(120, "document")
    found = [restored(engine, system + text(45, other)) for other in "ab"]
    found += [restored(engine, system + document + text(45, question)) for question in range(3)]
    assert found == [0, 0, 80, 80, 200]


@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.HYBRID])
def test_the_pool_may_reach_further_than_the_gpus_attention(kind):
    engine, document = start(kind), text(160, "document")
    serve(engine, document + text(45, 0))
    kept = set(engine.requests[0].source.block_hashes[:5])
    engine.forget(kept.__contains__)
    serve(engine, document + text(45, 1))
    assert restored(engine, document + text(45, 2)) == 160


def test_a_long_prompt_stores_windows_at_its_end_and_at_intervals():
    engine, prompt = start(), text(901, "prompt")
    serve(engine, prompt, 1)
    # Windows end at 384 and 768, at 828 for a question, and at each of the last five blocks.
    assert stored_blocks(engine) == {FULL: 225, WINDOW: 3 + 3 + 3 + 7}
    found = [restored(engine, prompt[:at] + text(9, at)) for at in (383, 700, 800)]
    assert found == [0, 384, 768]


@pytest.mark.parametrize(("retention", "expected"), [(None, 148), (32, 128)])
def test_the_pool_keeps_the_windows_that_vllm_is_told_to_retain(retention, expected):
    engine, prompt = start(retention=retention), text(301, "prompt")
    serve(engine, prompt, 1)
    assert restored(engine, prompt[:150] + text(9, "other")) == expected


def test_without_full_attention_a_prompt_stores_windows_at_its_end_and_at_intervals():
    engine, prompt = start(ModelKind.SLIDING), text(901, "prompt")
    serve(engine, prompt, 1)
    assert stored_blocks(engine) == {WINDOW: 3 + 3 + 3 + 7}
    found = [restored(engine, prompt[:at] + text(30, at)) for at in (383, 800, 890)]
    assert found == [0, 768, 888]


def test_a_window_that_never_slides_needs_no_checkpoints(monkeypatch):
    monkeypatch.setattr(models, "_WINDOW_TOKENS", 4096)
    engine = start(ModelKind.SLIDING, max_tokens=999)
    request = engine.add(text(20, "prompt"), 400)
    while request.received < 300:
        engine.step()
    assert stored_blocks(engine) == {WINDOW: (20 + 256) // 4}


def test_without_full_attention_a_stored_window_shows_where_prompts_part():
    engine, document = start(ModelKind.SLIDING), text(160, "document")
    found = [restored(engine, document + text(25, question)) for question in range(4)]
    assert found == [0, 0, 160, 160]


@pytest.mark.parametrize("dropped", [1, 5, 16])
@pytest.mark.parametrize("options", [{}, {"margin_tokens": 3}], ids=str)
def test_a_template_may_drop_the_end_of_a_prompt(dropped, options):
    engine, prompt = start(**options), text(200, "prompt")
    serve(engine, prompt, 1)
    assert restored(engine, prompt[:-dropped] + text(30, "turn")) == (200 - dropped) // 4 * 4


def test_a_prompt_that_may_be_stored_in_part_resumes_at_the_end_of_that_part():
    engine, prompt = start(), text(200, "prompt")
    limit = {"extra_args": {"kv_transfer_params": {"max_offload_tokens": 100}}}
    engine.add(prompt, 1, sampling=limit)
    engine.drain()
    assert restored(engine, prompt) == 100


@pytest.mark.slow
@SCHEDULING
@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.SLIDING])
@pytest.mark.parametrize("answer", [6, 97, 98, 99])
def test_an_output_stores_only_its_last_window(async_scheduling, kind, answer):
    engine = start(kind, async_scheduling=async_scheduling)
    request = engine.add(text(100, "prompt"), answer)
    engine.drain()
    assert stored_blocks(engine)[WINDOW] == 7 + min(3, (answer - 1) // 4)
    assert restored(engine, said(request) + text(9, "turn")) == (99 + answer) // 4 * 4


def test_no_part_of_a_window_is_stored_if_vllm_has_freed_another():
    """The answer's KV ends one token before the end of a block."""
    engine = start()
    request = engine.add(text(100, "prompt"), 100)
    engine.drain()
    assert stored_blocks(engine)[WINDOW] == 7
    assert restored(engine, said(request) + text(9, "turn")) == 100


@pytest.mark.slow
@KEEPS_STATES
@SCHEDULING
@pytest.mark.parametrize("aborts", [False, True])
@pytest.mark.parametrize("options", [{}, {"match_unit": 2}, {"hash_lookahead_tokens": 1}], ids=str)
def test_an_output_stores_only_its_last_state(async_scheduling, aborts, options):
    engine = start(ModelKind.HYBRID, async_scheduling=async_scheduling, **options)
    request = engine.add(text(97, "prompt"), 100 + 50 * aborts)
    while request.received < 100:
        engine.step()
    engine.abort(request.request_id)
    engine.drain()
    assert stored_blocks(engine) == {0: 2, 1: 2, 2: 24}
    assert restored(engine, said(request)[:-4] + text(9, "turn")) == 192
    # Without the tokens of that state, a next turn resumes where the prompt has ended.
    assert restored(engine, said(request)[:191] + text(9, "turn")) == 96


@SCHEDULING
@pytest.mark.parametrize("has_full", [False, True])
def test_beside_recurrent_state_only_its_positions_get_a_window(
    monkeypatch, async_scheduling, has_full
):
    state, _, full = models._layers(EngineOptions(kind=ModelKind.HYBRID))
    layers = [attrs.evolve(full, sliding_window=24), state, *[full] * has_full]
    monkeypatch.setattr(models, "_layers", lambda _: layers)
    monkeypatch.setitem(globals(), "sim_model", sim_model.__wrapped__)
    engine = start(ModelKind.HYBRID, async_scheduling=async_scheduling)
    request = engine.add(text(801, "prompt"), 100)
    engine.drain()
    has_answer = not vllm_is_before(0, 35)
    assert [stored_blocks(engine)[at] for at in (0, 1)] == [7 + 3 * has_answer, 1 + has_answer]
    assert restored(engine, said(request) + text(9, "turn")) == (896 if has_answer else 800)
    document = text(160, "document")
    assert [restored(engine, document + text(25, at)) for at in range(3)] == [0, 0, 160]


@KEEPS_STATES
def test_a_last_state_waits_for_room_among_the_pins():
    engine = start(ModelKind.HYBRID, max_pinned_percent=1)
    requests = [engine.add(text(17, at), 100) for at in range(4)]
    engine.drain()
    assert [restored(engine, said(one) + text(9, "turn")) for one in requests] == [112] * 4


@pytest.mark.skipif(not vllm_is_before(0, 35), reason="later releases drop no block")
@SCHEDULING
@pytest.mark.parametrize("kind", [ModelKind.WINDOW, ModelKind.SLIDING])
def test_an_output_is_restored_although_a_drafter_drops_a_block(
    monkeypatch, async_scheduling, kind
):
    manager = scheduler.KVCacheManager
    monkeypatch.setattr(
        scheduler, "KVCacheManager", lambda **of: manager(**of | {"use_eagle": True})
    )
    engine = start(kind, async_scheduling=async_scheduling)
    for answer in range(97, 101):
        request = engine.add(text(100, answer), answer)
        engine.drain()
        assert restored(engine, said(request) + text(9, "turn")) == (99 + answer) // 4 * 4 - 4
    document = text(160, "document")
    found = [restored(engine, document + text(27, question)) for question in range(3)]
    assert found == [0, 0, 156]
    document = text(700, "long document")
    assert [restored(engine, document + text(45, question)) for question in "ab"] == [0, 676]


@pytest.mark.slow
@SCHEDULING
@pytest.mark.parametrize("options", [{}, {"has_priorities": True}, {"lazy_offload": True}], ids=str)
@pytest.mark.parametrize(
    ("kind", "blocks"),
    [
        (ModelKind.WINDOW, 136),
        pytest.param(ModelKind.HYBRID, 75, marks=KEEPS_STATES),
    ],
)
def test_a_preempted_request_resumes_near_the_end_of_its_output(
    async_scheduling, options, kind, blocks
):
    # Deferred stores may pin only the blocks that the longest request leaves.
    sizes = {"num_blocks": blocks, "max_tokens": 260, "step_tokens": 16}
    engine = start(kind, async_scheduling=async_scheduling, **sizes, **options)
    # With priorities, vLLM preempts the first of these.
    requests = [engine.add(text(41, at), 200, priority=-at) for at in range(3)]
    engine.step()
    while not (victims := [one for one in requests if one.source.num_preemptions]):
        engine.step()
    (victim,) = victims
    tokens = len(said(victim))
    assert tokens > 150
    for _ in range(20):
        engine.step()
    for other in set(requests) - {victim}:
        engine.abort(other.request_id)
    engine.forget()
    assert serve(engine, None)[0] > tokens - 4 - engine.world.model.block_tokens
