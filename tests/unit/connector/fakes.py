# SPDX-License-Identifier: Apache-2.0
"""Stand-ins for what vLLM hands to the connector, with the attributes that it reads.

They have the shapes of the installed vLLM. ``cases/test_fake_shapes.py`` compares them with it.
"""

import functools
import hashlib
import types
from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import numpy as np
from vllm.sampling_params import SamplingParams
from vllm.v1.core.block_pool import BlockPool
from vllm.v1.core.kv_cache_manager import KVCacheManager
from vllm.v1.request import Request

from lab.cache_groups import Layer, cache_config
from lab.releases import vllm_is_before
from umbp.backends.base import EpochSource, LookupAnswer, LookupClient, LookupQuestion
from umbp.connector.kv.groups import GroupRules
from umbp.errors import BackendError

UNIT_TOKENS = 16


def block_hash(index: int) -> bytes:
    """A block hash of SHA-256's length that says which block it is of."""
    return index.to_bytes(32, "big")


def borrow(real: object, *names: str) -> Any:
    """Gives a class those of these methods, properties and values that a real object has."""
    known = vars(type(real)) | vars(real)

    def add(fake: type) -> type:
        for name in known.keys() & names:
            setattr(fake, name, known[name])
        return fake

    return add


@borrow(
    Request("real", [0], SamplingParams(), None),
    "has_failed_kv_load",
    "prefix_cache_hit_limit",
    "skip_reading_external_kv",
    "skip_reading_prefix_cache",
)
@attrs.define(eq=False, slots=False)
class FakeRequest:
    """vLLM's ``Request``."""

    request_id: str
    num_tokens: int
    num_prompt_tokens: int
    block_hashes: list[bytes]
    num_computed_tokens: int = 0
    num_output_placeholders: int = 0
    max_tokens: int = 64
    kv_transfer_params: dict[str, Any] | None = None
    resumable: bool = False
    kv_hints: object = None
    lora_request: Any = None
    cache_salt: str | None = None
    mm_features: Sequence[Any] = ()
    prompt_embeds: Any = None
    prompt_token_ids: list[int] | None = None
    shared_prefix_boundary: int = 0
    num_preemptions: int = 0
    status: Any = attrs.field(factory=lambda: types.SimpleNamespace(name="WAITING"))

    @classmethod
    def of(cls, request_id: str, tokens: int) -> "FakeRequest":
        """A request whose prompt has ``tokens`` tokens."""
        hashes = [block_hash(index) for index in range(tokens // UNIT_TOKENS)]
        return cls(request_id, tokens, tokens, hashes)

    def skip_cache(self) -> None:
        """Does what the sampling parameter ``skip_reading_prefix_cache`` does."""
        if vllm_is_before(0, 34):
            self.skip_reading_prefix_cache = True
        else:
            self.prefix_cache_hit_limit = 0

    def update_block_hashes(self) -> None:
        salt = (self.cache_salt or "").encode()
        for index in range(len(self.block_hashes), self.num_tokens // UNIT_TOKENS):
            plain = block_hash(index)
            self.block_hashes.append(hashlib.sha256(salt + plain).digest() if salt else plain)


@attrs.define(eq=False)
class FakeBlock:
    """vLLM's ``KVCacheBlock``."""

    block_id: int
    ref_cnt: int = 0
    is_null: bool = False
    block_hash: bytes | None = None


@borrow(BlockPool(2, True, UNIT_TOKENS), "generate_event_extra_keys", "num_hash_lookahead_tokens")
class FakePool:
    """vLLM's ``BlockPool``, which refuses what the real one corrupts on."""

    def __init__(self, block_count: int) -> None:
        self.num_gpu_blocks = block_count
        self.blocks = [FakeBlock(index) for index in range(block_count)]
        self.blocks[0].is_null = True
        self.blocks[0].ref_cnt = 1
        self.cached_block_hashes_by_block: dict[int, set[bytes]] = {}
        self.metrics_collector = None
        self.kv_event_queue: list[Any] = []
        self.freed: list[int] = []
        self.cached: dict[bytes, list[int]] = {}

    def take(self, count: int) -> list[int]:
        """Allocates blocks for a request."""
        free = [block for block in self.blocks if not block.ref_cnt][:count]
        assert len(free) == count
        self.touch(free)
        return [block.block_id for block in free]

    def touch(self, blocks: Sequence[FakeBlock]) -> None:
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, blocks: Any) -> None:
        for block in blocks:
            assert block.ref_cnt > 0, f"block {block.block_id} freed twice"
            block.ref_cnt -= 1
            self.freed.append(block.block_id)

    def free(self, block_ids: Sequence[int]) -> None:
        """Frees a request's blocks, as vLLM does."""
        self.free_blocks(self.blocks[block_id] for block_id in block_ids)

    def get_num_free_blocks(self) -> int:
        return sum(not block.ref_cnt for block in self.blocks)

    def get_cached_block(self, block_hash: bytes, group_ids: list[int]) -> list[FakeBlock] | None:
        assert group_ids == [0]
        found = self.cached.get(block_hash)
        return [self.blocks[found[0]]] if found else None

    def evict_blocks(self, block_ids: set[int]) -> None:
        for cached in self.cached.values():
            cached[:] = [block_id for block_id in cached if block_id not in block_ids]


class FakeManager:
    """vLLM's ``KVCacheManager`` with one group."""

    num_kv_cache_groups = 1

    def __init__(self, block_pool: FakePool) -> None:
        self.block_pool = block_pool
        group = types.SimpleNamespace(num_cached_block={})
        self.coordinator = types.SimpleNamespace(single_type_managers=[group])

    def allocate_slots(self, request: FakeRequest) -> bool | None:
        """Has room for all, unless umbp stops the queue. Tests take the blocks themselves."""
        return True


class FakeScheduler:
    """vLLM's ``Scheduler``, with a batch that is never full."""

    max_num_active_reqs = 256
    max_num_scheduled_tokens = 8192
    num_waiting_for_streaming_input = 0
    policy = types.SimpleNamespace(value="fcfs")
    lora_config = None
    defer_block_free = False
    deferred_frees = ()
    aux_output_connector = None

    def __init__(self, block_pool: FakePool) -> None:
        self.kv_cache_manager = FakeManager(block_pool)
        self.requests: dict[str, FakeRequest] = {}
        self.running: list[FakeRequest] = []
        self._inflight_prefills: set[FakeRequest] = set()
        self.deferred_waiting: set[FakeRequest] = set()

    def reset_prefix_cache(self, reset_running_requests: bool = False) -> bool:
        raise NotImplementedError("tests of vLLM's reset need its real scheduler")

    def _drain_deferred_frees(self) -> None:
        raise NotImplementedError("the fake defers no free")

    if not vllm_is_before(0, 34):
        cache_aware_window = 0

        def _unreserve_parked(self, request: FakeRequest) -> None:
            """Has reserved nothing."""


class FakeLookups(LookupClient):
    """A ``LookupClient`` that holds ``stored`` block hashes and answers when it is told to."""

    def __init__(self) -> None:
        self.stored: set[bytes] = set()
        self.questions: list[LookupQuestion] = []
        self.forgotten: list[int] = []
        self.is_silent = False
        self.is_broken = False
        self.waits_s: list[float] = []
        self.is_closed = False
        self.error: BackendError | None = None
        self.extra_places = 0

    def ask(self, question: LookupQuestion) -> None:
        self.questions.append(question)

    def answers(self, wait_s: float = 0.0) -> list[LookupAnswer]:
        self.waits_s.append(wait_s)
        if self.error is not None:
            raise self.error
        if self.is_silent:
            return []
        asked, self.questions = self.questions, []
        return [self._answer(question) for question in asked]

    def _answer(self, question: LookupQuestion) -> LookupAnswer:
        if self.is_broken:
            return LookupAnswer(question.question_id, None, "rank 1 is gone")
        present = tuple(np.array(self._present(part.hashes), dtype=bool) for part in question.parts)
        return LookupAnswer(question.question_id, present)

    def _present(self, hashes: Sequence[bytes]) -> list[bool]:
        present = [hash_ in self.stored for hash_ in hashes] + [True] * max(0, self.extra_places)
        return present[: len(hashes) + self.extra_places]

    def forget(self, question_id: int) -> None:
        self.forgotten.append(question_id)
        self.questions = [q for q in self.questions if q.question_id != question_id]

    def close(self) -> None:
        self.is_closed = True


class FakeSharedEpoch(EpochSource):
    """An ``EpochSource`` that other engines may advance, too."""

    def __init__(self, epoch: int) -> None:
        self.epoch = epoch
        self.is_broken = False

    def current(self) -> int:
        return self.epoch

    def advance(self) -> int:
        if self.is_broken:
            raise BackendError("the epoch cannot be written")
        self.epoch += 10
        return self.epoch


@functools.cache
def one_group_rules() -> GroupRules:
    """The rules of a model with one group of full attention, from vLLM's own classes."""
    manager = KVCacheManager(
        kv_cache_config=cache_config(8, [Layer(UNIT_TOKENS).group("layer")]),
        max_model_len=1024,
        scheduler_block_size=UNIT_TOKENS,
        hash_block_size=UNIT_TOKENS,
        max_in_flight_tokens=1024,
    )
    return GroupRules(manager)


def step_output(
    scheduled: dict[str, int],
    tables: "Mapping[str, list[int] | tuple[list[int], ...]] | None" = None,
    *,
    preempted: Sequence[str] = (),
    finished: Sequence[str] = (),
    offers: Mapping[str, Sequence[tuple[int, int, int]]] | None = None,
) -> Any:
    """vLLM's ``SchedulerOutput``.

    Args:
        scheduled: Tokens scheduled, by request id.
        tables: Block table by request id: of the one group, or of each group.
        preempted: Ids of requests that have just been preempted.
        finished: Ids of requests that have just finished.
        offers: Boundaries that are handed off, by request id.
    """
    known = {
        name: table if isinstance(table, tuple) else (table,)
        for name, table in (tables or {}).items()
    }
    state = types.SimpleNamespace(get_block_ids=known.get, boundary_state_offloads=offers or {})
    return types.SimpleNamespace(
        num_scheduled_tokens=scheduled,
        total_num_scheduled_tokens=sum(scheduled.values()),
        preempted_req_ids=set(preempted),
        finished_req_ids=set(finished),
        kv_connector_block_state=state,
        kv_cache_block_copies=None,
        has_sync_kv_loads=False,
    )
