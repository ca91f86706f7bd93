# SPDX-License-Identifier: Apache-2.0
"""umbp keeps no image, embedding or other large part of a request that has ended."""

import weakref

import pytest
import torch
from scheduler_rig import BLOCK_TOKENS, Engine
from vllm.config import LoRAConfig
from vllm.distributed.kv_events import BlockStored
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.sampling_params import SamplingParams
from vllm.v1.core.encoder_cache_manager import EncoderCacheManager
from vllm.v1.request import Request

from umbp.connector.vllm_compat import hash_extra_keys
from umbp.connector.vllm_compat.ended import ended_copy
from umbp.fsm import LeaseKind

TOKENS = 4 * BLOCK_TOKENS + 5


class TrainerAdapter(LoRARequest):
    tensors: object = None


def large_request(rig, name, *, outputs=1, tokens=TOKENS):
    """Returns a request with all that can be large, and a weak reference to each such part."""
    embeddings = torch.arange(tokens * 8.0).view(tokens, 8)
    pixels, weights, argument = (torch.zeros(1) for _ in range(3))
    image = MultiModalFeatureSpec(
        data={"pixels": pixels},
        modality="image",
        identifier="a cat",
        mm_position=PlaceholderRange(offset=20, length=20),
    )
    request = Request(
        request_id=name,
        prompt_token_ids=None,
        prompt_embeds=embeddings,
        mm_features=[image],
        lora_request=TrainerAdapter("policy", 1, "nowhere", tensors=weights),
        sampling_params=SamplingParams(
            max_tokens=outputs, ignore_eos=True, temperature=0.0, extra_args={"any": argument}
        ),
        pooling_params=None,
        cache_salt="team",
        block_hasher=rig._hasher,
    )
    parts = {"request": request, "embeddings": embeddings, "pixels": pixels}
    parts |= {"weights": weights, "argument": argument}
    return request, {part: weakref.ref(value) for part, value in parts.items()}


def send(rig, name, **fields):
    """Adds such a request. Returns a function that names its parts that are still in memory."""
    request, parts = large_request(rig, name, **fields)
    rig.scheduler.add_request(request)
    return lambda: [part for part, reference in parts.items() if reference() is not None]


def step_until(rig, condition):
    for _ in range(100):
        if condition():
            return
        rig.step()
    raise AssertionError("it never came true")


def end(rig, name):
    """Steps until a request has ended, and once more, as vLLM does to tell its workers."""
    step_until(rig, lambda: name not in rig.side.core.requests)
    rig.step()


@pytest.fixture
def open_rig(make_rig, monkeypatch, tmp_path):
    """Engines with adapters, room for images, and every kind of report."""
    plain = Engine.vllm_config

    def with_adapters(engine):
        config = plain(engine)
        config.lora_config = LoRAConfig()
        return config

    def make(**fields):
        reports = {"report_dir": str(tmp_path), "trace_bytes": 1 << 20, "explain_lookups": 8}
        rig = make_rig(**{"events": True, "counts": True} | reports | fields)
        rig.scheduler.max_num_encoder_input_tokens = 1024
        rig.scheduler.encoder_cache_manager = EncoderCacheManager(1024)
        return rig

    monkeypatch.setattr(Engine, "vllm_config", with_adapters)
    return make


@pytest.mark.parametrize("fields", [{}, {"lazy_offload": True, "events": False}], ids=["", "lazy"])
def test_nothing_stays_after_a_miss_a_hit_or_a_restore(open_rig, fields):
    rig = open_rig(**fields)
    for name in ("miss", "hit", "restore"):
        if name == "restore":
            rig.forget_local()
        kept = send(rig, name)
        assert len(kept()) == 5
        end(rig, name)
        rig.run()
        assert kept() == [], name
    assert rig.side.counters()["tokens_restored"] == (0 if fields else 4 * BLOCK_TOKENS)
    rig.check_at_rest()


def test_open_and_postponed_stores_keep_nothing(open_rig):
    rig = open_rig(max_pinned_percent=10)
    rig.pool.holds_stores = True
    rig.side.core.stores_keep_up = False  # As after a slow store.
    kept = send(rig, "long", tokens=20 * BLOCK_TOKENS)
    end(rig, "long")
    assert rig.side.core.leases
    assert rig.side.core.postponed
    assert kept() == []
    rig.pool.release()
    rig.run()
    assert len(rig.pool.stored_keys) == 20
    rig.check_at_rest()


def test_a_store_of_lost_blocks_keeps_nothing(open_rig):
    rig = open_rig()
    rig.pool.failing_stores = 1
    send(rig, "lost")
    rig.run()
    rig.pool.holds_stores = True
    kept = send(rig, "hit", outputs=8)
    step_until(rig, lambda: any(one.is_refill for one in rig.side.core.leases.values()))
    assert "request" in kept()
    end(rig, "hit")
    assert kept() == []
    rig.pool.release()
    rig.run()
    assert len(rig.pool.stored_keys) == 4


def test_an_aborted_request_leaves_nothing_after_its_load(open_rig):
    rig = open_rig()
    send(rig, "first")
    rig.run()
    rig.forget_local()
    rig.pool.holds_loads = True
    loading, waiting = send(rig, "loading"), send(rig, "waiting")
    step_until(
        rig, lambda: any(one.kind is LeaseKind.LOAD for one in rig.side.core.leases.values())
    )
    rig.abort("waiting")
    rig.abort("loading")
    rig.step()
    assert waiting() == []
    rig.pool.release()  # vLLM itself keeps a request until its load has ended.
    rig.run()
    assert loading() == []


def test_events_after_a_requests_end_say_what_vllms_own_have_said(open_rig, monkeypatch):
    rig, batches = open_rig(), []
    monkeypatch.setattr(rig.scheduler.kv_event_publisher, "publish", batches.append)
    rig.pool.holds_stores = True
    kept = send(rig, "one", outputs=2 * BLOCK_TOKENS)
    end(rig, "one")
    assert kept() == []
    rig.pool.release()
    rig.run()
    told = {}
    for event in (one for batch in batches for one in batch.events if type(one) is BlockStored):
        for at, block_hash in enumerate(event.block_hashes):
            tokens = list(event.token_ids[at * BLOCK_TOKENS : (at + 1) * BLOCK_TOKENS])
            facts = tokens, event.extra_keys[at], event.lora_id, event.lora_name
            told.setdefault(event.medium, {})[block_hash] = facts
    on_gpu, in_pool = told.pop("GPU"), told.popitem()[1]
    assert len(in_pool) == 6
    assert in_pool == on_gpu


def test_a_copy_has_the_keys_of_blocks_of_every_size_and_leaves_its_request_whole(open_rig):
    rig = open_rig()
    pool, sizes = rig.scheduler.kv_cache_manager.block_pool, (BLOCK_TOKENS, 3 * BLOCK_TOKENS)
    (request, parts), (untouched, _) = (large_request(rig, name) for name in "ab")
    for one in (request, untouched):
        one.append_output_token_ids(list(range(5 * BLOCK_TOKENS)))
    ended = ended_copy(request, pool, sizes)
    for size in sizes:
        for begin in range(0, request.num_tokens - size + 1, size):
            place = begin, begin + size, 0
            assert hash_extra_keys(pool, ended, *place) == hash_extra_keys(pool, untouched, *place)
    ended.block_hashes.clear()
    ended.update_block_hashes()
    assert ended.block_hashes == untouched.block_hashes
    assert request.mm_features[0].data["pixels"] is parts["pixels"]()
    assert all(reference() is not None for reference in parts.values())
