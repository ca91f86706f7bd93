# SPDX-License-Identifier: Apache-2.0
"""No request gets KV that its block hashes do not name, or after which its positions would differ.

The simulator refuses every object from a pruned video on. ``e2e/test_engine_pruned_video.py``
shows the wrong tokens themselves.
"""

import copy
import dataclasses
import hashlib
import random
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from vllm.multimodal.inputs import (
    MultiModalBatchedField,
    MultiModalFeatureSpec,
    MultiModalFieldElem,
    MultiModalKwargsItem,
    PlaceholderRange,
)

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from lab.sim.text import VIDEO_TOKEN, text_of
from umbp.connector.identity import settings
from umbp.connector.reporting.metric_table import returned
from umbp.connector.scheduler.reusable import ALL, ReusableKv
from umbp.connector.vllm_compat.media_names import MARK
from umbp.connector.vllm_compat.positions import Positions
from umbp.keys import PREFIX_BYTES
from umbp.retention.policy import RetentionPolicy

pytestmark = pytest.mark.usefixtures("quiet_simulation")

EVERY_KIND = pytest.mark.parametrize("kind", ModelKind)
SHIFT = {"extra_args": {"kv_transfer_params": {"mrope_position_delta": -7}}}
QWEN_2_5 = Positions(has_mrope=True, are_pruned=True, follow_width=True, merge_size=2)
QWEN_3 = Positions(has_mrope=True, are_pruned=True, merge_size=2)


def text(count, seed=0):
    return random.Random(seed).choices(range(3, 500), k=count)


def with_video(offset=18):
    return [*text(offset), *[VIDEO_TOKEN] * 14, *text(20, 1)]


def item(offset, length=12, name="cat", modality="image", grid=None):
    data = None
    if grid is not None:
        field = MultiModalFieldElem(torch.tensor([1, *grid]), MultiModalBatchedField())
        data = MultiModalKwargsItem({"image_grid_thw": field})
    position = PlaceholderRange(offset, length)
    return MultiModalFeatureSpec(data, modality, digest(name) + MARK, position, digest(name))


def named(name, offset=18):
    """Returns an item whose hash has come from another front end, or from a client."""
    return dataclasses.replace(item(offset), identifier=name, mm_hash=name)


def digest(content):
    return hashlib.sha256(content.encode()).hexdigest()


def start(kind=ModelKind.DENSE, **options):
    defaults = {"num_blocks": 80, "step_tokens": 8, "match_unit": None, "prunes_videos": True}
    model = sim_model(EngineOptions(kind=kind, save_decode_cache=True, **defaults | options))
    return SimEngine(SimWorld(model, capacity_objects=10_000))


def restored(engine, prompt, answer=1, *, forgets=True, **fields):
    if forgets:
        engine.forget()
    before = engine.counters()["tokens_restored"]
    engine.add(prompt, answer, **fields)
    engine.drain()
    return engine.counters()["tokens_restored"] - before


def gpu_hit(engine, prompt, **fields):
    """Serves a prompt, and returns the token at which it has begun to compute."""
    request = engine.add(prompt, 1, **fields).source
    while not request.num_computed_tokens:
        computed = engine.schedule().output.total_num_scheduled_tokens
        begin = request.num_computed_tokens - computed
        engine.complete()
    engine.drain()
    return begin


def stored_end(engine, request):
    """Returns where the last of a request's blocks ends that the pool has."""
    stored = {key[PREFIX_BYTES:] for key in engine.world.stores[0]}
    counts = (at for at, one in enumerate(request.source.block_hashes, 1) if one in stored)
    return max(counts, default=0) * engine.world.model.hash_tokens


def end_of(rule, *items, params=None, resumable=False):
    request = mock.MagicMock(mm_features=items, kv_transfer_params=params, resumable=resumable)
    request.cache_salt = None
    rule.arrive(request)
    return rule.end_tokens(request)


# ---------------------------------------------------------------- a pruned video


@EVERY_KIND
@pytest.mark.parametrize("async_scheduling", [False, True])
def test_a_prompt_and_its_next_turn_restore_only_what_precedes_the_video(kind, async_scheduling):
    engine = start(kind, async_scheduling=async_scheduling)
    restored(engine, with_video(), 20)
    first = engine.requests[-1]
    assert stored_end(engine, first) == 16
    # A hybrid gets its state where the second prompt's hit on attention ends.
    assert restored(engine, with_video()) == (0 if kind is ModelKind.HYBRID else 16)
    assert restored(engine, with_video()) == 16
    assert restored(engine, [*first.source.all_token_ids, 7]) == 16


@EVERY_KIND
def test_text_hits_as_without_the_flag(kind):
    for engine in (start(kind), start(kind, prunes_videos=False)):
        assert [restored(engine, text(49)) for _ in range(2)] == [0, 48]


def test_a_video_hits_without_the_flag():
    engine, video = start(prunes_videos=False), [item(18, modality="video")]
    assert [restored(engine, with_video(), mm_features=video) for _ in range(2)] == [0, 48]


@pytest.mark.parametrize(("offset", "tokens"), [(0, 0), (1, 0), (16, 12), (17, 16)])
def test_the_start_token_of_a_video_is_computed_with_it(offset, tokens):
    engine = start()
    restored(engine, with_video(offset))
    assert stored_end(engine, engine.requests[-1]) == tokens
    restored(engine, text(30))
    assert restored(engine, with_video(offset)) == tokens


@EVERY_KIND
def test_what_an_earlier_release_has_stored_of_a_video_is_not_restored(kind):
    engine, prompt = start(kind, retention_tokens=8), with_video()
    with (
        mock.patch.object(ReusableKv, "end_tokens", return_value=ALL),
        mock.patch.object(text_of(tuple(prompt), 0), "video_offset", None),
    ):
        assert [restored(engine, prompt) for _ in range(2)] == [0, 48]
    first = 0 if kind in (ModelKind.HYBRID, ModelKind.SLIDING) else 16
    assert [restored(engine, prompt) for _ in range(2)] == [first, 16]


@EVERY_KIND
def test_a_preempted_request_computes_its_video_again(kind):
    engine = start(kind)
    request = engine.add(with_video(), 30)
    while request.received < 20:
        engine.step()
    assert engine.reset(running=True, connector=False)
    engine.drain()
    assert engine.counters()["tokens_restored"] == (0 if kind is ModelKind.HYBRID else 16)
    assert stored_end(engine, request) == 16


@EVERY_KIND
def test_the_hit_in_the_cache_of_vllm_ends_before_the_video(kind):
    engine = start(kind, enable_lookup=False, retention_tokens=8)
    hits = [gpu_hit(engine, with_video()) for _ in range(3)]
    # As for prompts that part at the video's start token. Windows alone keep nothing there.
    assert hits == [gpu_hit(engine, text(17, 9) + text(35, turn)) for turn in range(3)]
    assert hits[-1] == (0 if kind is ModelKind.SLIDING else 16)
    assert [gpu_hit(engine, text(49, 5)) for _ in range(2)] == [0, 48]
    assert [gpu_hit(engine, text(49, 6), mm_features=[item(18)]) for _ in range(2)] == [0, 48]


def test_a_preempted_request_does_not_find_its_own_video_in_the_cache_of_vllm():
    engine = start()
    request = engine.add(with_video(), 30)
    while request.received < 20:
        engine.step()
    engine.scheduler.running.remove(request.source)
    engine.scheduler._preempt_request(request.source, 0.0)
    (work,) = engine.schedule().work
    assert work.begin == 16


def test_a_foreign_scheduler_gets_the_same_limits():
    engine = start(has_foreign_scheduler=True, enable_lookup=False)
    assert [gpu_hit(engine, with_video()) for _ in range(2)] == [0, 16]
    assert [gpu_hit(engine, text(49, 5), sampling=SHIFT), gpu_hit(engine, text(49, 5))] == [0, 0]


def test_the_hit_of_a_connector_that_resumes_a_state_ends_before_the_video():
    engine = start(ModelKind.HYBRID)
    gpu_hit(engine, with_video())
    search = engine.scheduler.kv_cache_manager.get_computed_blocks_for_connector
    assert search(engine.add(with_video(), 1).source)[1] == 16


def test_a_video_is_not_stored_after_a_load_within_the_step():
    engine = start(load_async=False)
    restored(engine, text(13))
    assert restored(engine, with_video(), 10) == 12
    assert stored_end(engine, engine.requests[-1]) == 16


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_blocks_that_the_gpu_evicts_are_stored_only_up_to_the_video(is_exclusive):
    engine = start(lazy_offload=not is_exclusive, total_capacity_bytes=1 << 30)
    side = engine.connector.scheduler_side
    if is_exclusive:
        side.retention.policy.choose_mode = lambda: None
        side.retention.policy.is_exclusive = side._lazy.is_pool_undersized = True
    for _ in range(2):
        restored(engine, with_video(), 10, forgets=False)
    request = engine.requests[-1]
    assert stored_end(engine, request) == 0
    for seed in range(2, 10):
        restored(engine, text(60, seed), forgets=False)
    assert stored_end(engine, request) == 16


def test_kv_events_announce_nothing_from_the_video_on():
    engine, events = start(has_kv_events=True), []
    engine.scheduler.kv_event_publisher = SimpleNamespace(
        publish=lambda batch: events.extend(batch.events)
    )
    restored(engine, with_video(), 10)
    told = [token for one in events if one.medium == "CPU" for token in one.token_ids]
    assert sorted(told) == sorted(with_video()[:16])


def test_a_later_piece_of_a_streaming_prompt_may_bring_the_video(make_rig):
    rig = make_rig()
    side = rig.scheduler.connector.scheduler_side
    side._options.reusable._positions = QWEN_3
    add = rig.scheduler.add_request

    def add_piece(request):
        request.resumable = True
        add(request)

    with mock.patch.object(rig.scheduler, "add_request", add_piece):
        rig.serve("stream", text(40))
        session = rig.scheduler.requests["stream"]
        session.__class__ = type("Encoded", (type(session),), {"has_encoder_inputs": False})
        # As if the answer had stopped early: the first piece may store far beyond its end.
        side.core.requests["stream"].store_end_tokens = 200
        session.mm_features.append(item(50, 40, modality="video"))
        rig.serve("stream", text(80, 1))
    rig.abort("stream")
    rig.run()
    assert side.counters()["tokens_stored"] == 48


def test_engines_with_another_rate_have_other_settings_and_so_another_namespace():
    config = sim_model(EngineOptions(prunes_videos=True)).vllm_config
    described = []
    for rate in (None, 0.5, 0.75):
        other = copy.deepcopy(config)
        other.model_config.multimodal_config.video_pruning_rate = rate
        described.append(settings.settings(other))
    assert described[0] != described[1] != described[2]


@pytest.mark.parametrize(
    ("rate", "has_mrope", "is_pruned"),
    [(0.5, True, True), (0.0, True, False), (None, True, False), (0.5, False, False)],
)
def test_only_pruning_with_mrope_limits_kv(rate, has_mrope, is_pruned):
    model = sim_model.__wrapped__(EngineOptions(prunes_videos=True))
    config = model.vllm_config.model_config
    config.multimodal_config.video_pruning_rate, config.uses_mrope = rate, has_mrope
    engine, video = SimEngine(SimWorld(model)), [item(18, modality="video")]
    hits = [restored(engine, text(49), mm_features=video) for _ in range(2)]
    assert hits == [0, 16 if is_pruned else 48]
    assert gpu_hit(engine, text(49), mm_features=video) == hits[1]


# ---------------------------------------------------------------- images beside pruning


@pytest.mark.parametrize(
    ("positions", "grid", "length", "is_reusable"),
    [
        (QWEN_2_5, (8, 8), 16, True),
        (QWEN_2_5, (8, 10), 20, True),
        (QWEN_2_5, (10, 8), 20, False),
        (QWEN_2_5, None, 16, False),
        (QWEN_3, (10, 8), 20, True),
        (QWEN_3, (512, 8), 1024, True),
        (QWEN_3, (8, 514), 1028, False),
        (QWEN_3, None, 256, True),
        (QWEN_3, None, 257, False),
        (Positions(has_mrope=True), (514, 8), 1028, True),
    ],
)
def test_one_image_is_reusable_if_both_layouts_agree(positions, grid, length, is_reusable):
    end = end_of(ReusableKv(positions), item(30, length, grid=grid))
    assert end == (ALL if is_reusable else 29)


@EVERY_KIND
def test_one_image_keeps_its_hits(kind):
    engine = start(kind)
    assert [restored(engine, text(49), mm_features=[item(16)]) for _ in range(2)] == [0, 48]


@pytest.mark.parametrize(("kind", "tokens"), [(ModelKind.DENSE, 12), (ModelKind.HYBRID, 0)])
def test_umbp_lets_no_step_begin_at_the_first_token_of_an_image(kind, tokens):
    engine = start(kind, step_tokens=64)
    restored(engine, text(49), mm_features=[item(16)])
    assert restored(engine, text(49), mm_features=[item(16, name="dog")]) == tokens
    assert engine.requests[-1].source.shared_prefix_boundary < 16


def test_no_hit_in_the_cache_of_vllm_ends_at_the_first_token_of_an_image():
    engine = start(step_tokens=64, enable_lookup=False)
    gpu_hit(engine, text(49), mm_features=[item(16)])
    assert gpu_hit(engine, text(49), mm_features=[item(16, name="dog")]) == 12


def test_several_items_restore_nothing_and_count_as_no_loss():
    engine, items = start(), [item(20), item(36, 8, "dog")]
    restored(engine, text(49))
    with mock.patch.object(
        RetentionPolicy, "observe", autospec=True, side_effect=RetentionPolicy.observe
    ) as observe:
        assert restored(engine, text(49), mm_features=items) == 0
    assert observe.call_args.args[-1] >= 49
    assert engine.counters()[returned("missed", "seconds")] == 0
    assert stored_end(engine, engine.requests[-1]) == 20  # The blocks of the first prompt.


@EVERY_KIND
def test_a_lone_image_never_gets_the_blocks_that_vllm_has_from_a_prompt_with_several(kind):
    engine = start(kind)
    restored(engine, text(18))  # A prompt with several items does not even store its text.
    restored(engine, text(49), mm_features=[item(18), item(36, 8, "dog")])
    restored(engine, text(49), mm_features=[item(18)], forgets=False)
    several, alone = (one.source for one in engine.requests[1:])
    shared = set(several.block_hashes) & set(alone.block_hashes)
    assert len(shared) == 18 // engine.world.model.hash_tokens
    assert alone.mm_features[0].identifier == digest("cat")
    assert restored(engine, text(49), mm_features=[item(18)]) == 48


def test_a_lone_image_never_gets_what_an_earlier_release_has_stored_of_a_prompt_with_several():
    engine = start()
    with mock.patch.object(ReusableKv, "end_tokens", return_value=ALL):
        restored(engine, text(49), mm_features=[item(18), item(36, 8, "dog")])
    assert stored_end(engine, engine.requests[0]) == 48
    assert [restored(engine, text(49), mm_features=[item(18)]) for _ in range(2)] == [16, 48]


def test_the_image_of_a_streaming_prompt_may_not_stay_alone():
    assert end_of(ReusableKv(QWEN_3), item(30), resumable=True) == 29


def test_a_second_connector_of_umbp_changes_no_hash_again():
    request = start().add(text(49), 1, mm_features=[item(18)]).source
    hashes = list(request.block_hashes)
    ReusableKv(QWEN_3).arrive(request)
    assert request.block_hashes == hashes


# ---------------------------------------------------------------- without the flag


@pytest.mark.parametrize("forgets", [False, True], ids=["GPU", "pool"])
def test_a_video_with_another_sound_inside_hits_only_before_it(forgets):
    engine, hits = start(prunes_videos=False), []
    for sound in ("speech", "music", "music"):
        items = [item(4, 6), item(18, 20, "film", "video"), item(18, 20, sound, "audio")]
        hits.append((restored if forgets else gpu_hit)(engine, text(49), mm_features=items))
    assert hits == [0, 16, 48]


def hashes_in_new_engine(*items, **fields):
    """Returns a prompt's block hashes, and those that vLLM alone gives it."""
    engine = start(prunes_videos=False)
    request = engine.add(text(49), 1, mm_features=list(items), **fields).source
    hashes, request.block_hashes = list(request.block_hashes), []
    return hashes, engine.world.model.hasher(request)


@pytest.mark.parametrize(
    "identifier", ["{}", "content:{}", "uuid:umbp-{}", "umbp-{}", "{}@1", "{0}{0}"]
)
def test_adjacent_items_with_digests_keep_the_hashes_of_vllm(identifier):
    text = identifier.format(digest("cat"))
    first = dataclasses.replace(item(4, 6), identifier=text + MARK, mm_hash=text)
    ours, of_vllm = hashes_in_new_engine(first, item(10, 6))
    assert ours == of_vllm


def test_the_digest_counts_and_not_the_adapter_before_it():
    image = dataclasses.replace(item(18), identifier=f"red:{digest('cat')}{MARK}")
    ours, of_vllm = hashes_in_new_engine(image)
    assert ours == of_vllm


@pytest.mark.parametrize(
    "name",
    [
        "clip-0",
        "uuid:clip-0",
        digest("x"),
        f"content:{digest('x')}",
        f"umbp-{digest('x')}",
        digest("x") + MARK,
    ],
)
def test_a_name_that_reaches_the_engine_counts_only_in_this_engine(name):
    image = named(name)
    (first, of_vllm), (second, _) = hashes_in_new_engine(image), hashes_in_new_engine(image)
    assert first[:4] == second[:4] == of_vllm[:4]
    assert len({*first[4:], *second[4:], *of_vllm[4:]}) == 3 * len(first[4:])
    engine = start(prunes_videos=False)
    assert [restored(engine, text(49), mm_features=[image]) for _ in range(2)] == [0, 48]
    assert engine.requests[-1].source.mm_features[0].identifier == name


def test_so_does_a_name_in_a_later_piece_of_a_streaming_prompt():
    last_hashes = set()
    for _ in range(2):
        request = start(prunes_videos=False).add(text(8), 1, resumable=True).source
        request.mm_features.append(named("clip-0", 8))
        request.append_output_token_ids(text(12))
        last_hashes.add(request.block_hashes[-1])
    assert len(last_hashes) == 2


def test_a_digest_in_a_later_piece_of_a_streaming_prompt_gets_the_hashes_of_vllm():
    engine = start(prunes_videos=False)
    request = engine.add(text(8), 1, resumable=True).source
    request.mm_features.append(item(8))
    request.append_output_token_ids(text(12))
    assert request.mm_features[0].identifier == digest("cat")
    hashes, request.block_hashes = request.block_hashes, []
    assert hashes == engine.world.model.hasher(request)


def test_a_digest_that_has_come_as_a_name_counts_only_in_this_engine():
    """vLLM's encoder cache may have the embeddings of other data under it."""
    engine = start(prunes_videos=False)
    engine.add(text(49), 1, mm_features=[named(digest("cat"))])
    for name, is_shared in (("cat", False), ("dog", True)):
        request = engine.add(text(49), 1, mm_features=[item(18, name=name)]).source
        assert (request.block_hashes == hashes_in_new_engine(item(18, name=name))[0]) == is_shared


def test_the_samples_of_one_prompt_may_share_their_items():
    items = [item(18)]
    engine = start(prunes_videos=False)
    first, second = (engine.add(text(49), 1, mm_features=items).source for _ in range(2))
    assert first.block_hashes == second.block_hashes == hashes_in_new_engine(item(18))[1]


@pytest.mark.parametrize("salt", [None, "tenant"])
def test_a_request_with_shifted_positions_stores_and_restores_nothing(salt):
    engine = start()
    assert restored(engine, text(49), sampling=SHIFT, cache_salt=salt) == 0
    assert [restored(engine, text(49), cache_salt=salt) for _ in range(2)] == [0, 48]
    assert restored(engine, text(49), sampling=SHIFT, cache_salt=salt) == 0


@pytest.mark.parametrize("salt", [None, "tenant", "tenant:umbp-isolated"])
@pytest.mark.parametrize("has_auxiliary_outputs", [False, True])
def test_no_other_request_finds_the_shifted_blocks_in_the_cache_of_vllm(
    salt, has_auxiliary_outputs
):
    engine = start()
    engine.scheduler.aux_output_connector = object() if has_auxiliary_outputs else None
    shifted = engine.add(text(49), 1, sampling=SHIFT, cache_salt=salt)
    plain = engine.add(text(49), 1, cache_salt=salt)
    assert set(shifted.source.block_hashes).isdisjoint(plain.source.block_hashes)


@pytest.mark.parametrize(
    ("positions", "delta", "items", "end"),
    [
        (Positions(has_mrope=True), -7, [], 0),
        (Positions(has_mrope=True), -7, [item(4, modality="prompt_embeds")], 0),
        (Positions(has_mrope=True), -7, [item(4)], ALL),
        (Positions(has_mrope=True), 0, [], ALL),
        (Positions(), -7, [], ALL),
    ],
)
def test_a_shift_counts_only_where_vllm_applies_it(positions, delta, items, end):
    assert end_of(ReusableKv(positions), *items, params={"mrope_position_delta": delta}) == end
