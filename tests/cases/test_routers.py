# SPDX-License-Identifier: Apache-2.0
"""A router's picture of the pool, with vLLM's real scheduler and the memory backend's real pool."""

import contextlib
import random

import pytest
from kv_router import Router
from vllm.config import KVEventsConfig
from vllm.lora.request import LoRARequest
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

from lab.sim.engine import SimEngine
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.connector.reporting.kv_events import REPEAT_S
from umbp.connector.scheduler.block_pool import cached_keys

pytestmark = pytest.mark.usefixtures("quiet_simulation")

CHATS = 8
ENGINES = {
    "dense": {},
    "adapters": {"max_loras": 2},
    "two ranks, asynchronous": {"ranks": 2, "async_scheduling": True},
    "window": {"kind": ModelKind.WINDOW, "num_blocks": 64},
    "state": {"kind": ModelKind.HYBRID, "num_blocks": 32, "match_unit": None},
    "state, hits inside blocks": {"kind": ModelKind.HYBRID, "num_blocks": 32},
}


class Routed:
    """An engine whose GPU KV cache holds about two chats, and its router."""

    def __init__(self, model):
        self.engine = SimEngine(SimWorld(model))
        self.events = self.engine.connector._kv_events
        self.now_s = 0.0
        self.events._clock = lambda: self.now_s
        self.restart_router()

    def restart_router(self):
        self.router = self.engine.scheduler.kv_event_publisher = Router()

    def ask(self, tokens, **fields):
        """Returns the blocks of full attention in the prompt."""
        source = self.engine.add(tokens, 1, **fields).source
        self.engine.drain()
        unit = self.engine.world.model.hash_tokens
        return [
            (index, maybe_convert_block_hash(source.block_hashes[end // unit - 1]))
            for index, group in self.events._groups.items()
            if group.kind == "full_attention"
            for end in range(group.block_tokens, len(tokens), group.block_tokens)
        ]

    def turn(self, turn, system=0):
        blocks = []
        for chat in range(CHATS):
            tokens = text(system, "system") + text(33 + 8 * turn, chat)
            number = chat % 3 if self.engine.options.max_loras else 0
            lora = LoRARequest(f"tenant {number}", number, f"tenant {number}") if number else None
            blocks += self.ask(tokens, lora_request=lora)
        return set(blocks)

    def reset(self, **how):
        assert self.engine.scheduler.reset_prefix_cache(**how)
        self.ask([1])  # Events leave with a step.

    def restored(self):
        return self.engine.counters()["tokens_restored"]


def text(count, seed):
    return random.Random(seed).choices(range(1, 30), k=count)


@pytest.fixture
def open_engine(monkeypatch):
    with contextlib.ExitStack() as stack:

        def make(pool="4MiB", **options):
            options = {
                "num_blocks": 32,
                "lookup_timeout_ms": 10_000,
                "timeout_ms": 30_000,
            } | options
            model = sim_model(EngineOptions(real_pool=(("total_capacity_bytes", pool),), **options))
            events = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
            for config in (model.vllm_config, *model.rank_configs):
                monkeypatch.setattr(config, "kv_events_config", events)
            routed = Routed(model)
            stack.callback(routed.engine.close)
            return routed

        yield make


@pytest.mark.slow
@pytest.mark.parametrize("name", ENGINES)
def test_a_reset_of_vllms_own_cache_removes_exactly_its_blocks(open_engine, name):
    routed = open_engine(**ENGINES[name])
    router = routed.router
    for turn in range(3):
        blocks = routed.turn(turn)
        on_host, orphans = router.copies["CPU"].copy(), router.orphans
        pool = routed.engine.scheduler.kv_cache_manager.block_pool
        assert router.copies["GPU"].total() == sum(
            len(cached_keys(pool, one)) for one in pool.blocks
        )
        assert router.copies["GPU"]
        routed.reset()
        assert not router.copies["GPU"]
        assert router.copies["CPU"] == on_host
        assert blocks <= router.on_host
        assert router.orphans == orphans
    assert routed.restored()
    assert set(router.copies["CPU"].values()) == {1}


def test_a_reset_removes_each_copy_of_a_block(open_engine):
    routed = open_engine()
    for _ in range(3):
        routed.ask(text(32, 0))  # vLLM computes the last block each time.
    assert max(routed.router.copies["GPU"].values()) > 1
    routed.reset()
    assert not routed.router.copies["GPU"]
    assert routed.router.on_host


def test_routers_hear_of_a_clear_if_the_pool_is_reset_or_empty(open_engine):
    routed = open_engine()
    routed.reset()
    routed.turn(0)
    routed.reset(reset_connector=True)
    assert routed.router.clear_count == 2
    assert not any(routed.router.copies.values())


@pytest.mark.parametrize(("hits", "clears"), [(3, 0), (40, 1)])
def test_hits_that_vllm_announces_as_stores_are_counted_up_to_a_limit(open_engine, hits, clears):
    routed, tokens = open_engine(), text(41, 0)
    routed.ask(tokens)
    routed.reset()
    routed.ask(tokens)
    for _ in range(hits):
        blocks = routed.ask(tokens, sampling={"extra_args": {"kv_cache_report_mode": "full"}})
    assert routed.router.copies["GPU"][blocks[0]] > hits
    routed.reset()
    assert not routed.router.copies["GPU"]
    assert routed.router.clear_count == clears
    routed.ask(tokens)
    assert routed.router.on_host == set(blocks)


@pytest.mark.slow
@pytest.mark.parametrize("missed", [1, 3])
@pytest.mark.parametrize("name", ENGINES)
def test_a_late_router_learns_of_a_chat_at_its_next_restore(open_engine, name, missed):
    routed = open_engine(**ENGINES[name])
    for turn in range(missed):
        routed.turn(turn)
    routed.restart_router()
    assert routed.turn(missed) <= routed.router.on_host


def test_a_late_router_learns_of_a_system_prompt_that_never_leaves_the_gpu(open_engine):
    routed = open_engine()
    routed.turn(0, system=16)
    routed.restart_router()
    assert routed.turn(1, system=16) <= routed.router.on_host
    routed.restart_router()
    routed.now_s += REPEAT_S
    assert routed.turn(2, system=16) <= routed.router.on_host


def test_a_block_is_repeated_at_its_first_restore_and_then_once_a_minute(open_engine):
    routed = open_engine()
    blocks = routed.turn(0, system=16)
    for times in (2, 3):
        for _ in range(3):
            restored = routed.restored()
            routed.turn(0, system=16)
            assert routed.restored() > restored
            assert routed.router.stored["CPU"] == times * len(blocks)
        routed.now_s += REPEAT_S


def test_a_long_chat_that_grows_little_repeats_only_its_new_blocks(open_engine):
    routed = open_engine()
    for length in (97, 97, 101, 105, 109, 109):
        blocks = routed.ask(text(length, 0))
        routed.reset()
    assert routed.router.stored["CPU"] == 2 * len(blocks)
