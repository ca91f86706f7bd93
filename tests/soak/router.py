# SPDX-License-Identifier: Apache-2.0
"""Plays a router, and checks what docs/metrics.md promises of KV events.

It compares the events with what the pools have held, and with the tokens behind each hash. Of umbp,
it reads only the transfers that workers get, their results, and the epoch.
"""

import functools
import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

import attrs
import msgspec
from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored, KVEventBatch
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash

from lab.sim.memory import OracleError, StoredPage, page_label
from lab.sim.sibling import part_of
from lab.sim.store import SimStore
from lab.sim.workers import SimBatch
from soak.engine import ScenarioEngine
from soak.watcher import Watcher
from umbp.backends.base import TransferJob
from umbp.connector.connector import UMBPConnector
from umbp.connector.metadata import TransferPlan, WorkerMetadata
from umbp.connector.reporting.kv_events import ANNOUNCED_MAX
from umbp.keys import PREFIX_BYTES, split_prefix

REPEAT_S: Final = 60.0

Block = tuple[int, int | bytes]
"""A group, and a hash as events have it."""
Held = tuple[int, Block]
"""A block in an epoch."""


class WrongEvent(OracleError):
    """KV events tell a router something that is not so, or keep something from it."""


@attrs.define
class _Transfer:
    is_load: bool
    epoch: int
    blocks: set[Block]
    ranks_left: set[int]
    source: Any
    first_hash: bytes | None
    has_stalled: bool = False

    @property
    def is_described(self) -> bool:
        """Whether umbp owes events for it, once all ranks have succeeded."""
        if self.has_stalled:  # It then counts as failed, and vLLM has computed the prompt.
            return False
        # After a failure, umbp may give a request a salt. It then no longer knows these blocks.
        return self.source is None or not self._has_salt()

    def _has_salt(self) -> bool:
        """If the request has ended before it got the salt, only its hashes show that."""
        has_own_hashes = self.first_hash is None or self.first_hash in self.source.block_hashes[:1]
        return bool(self.source.cache_salt) or (self.source.is_finished() and not has_own_hashes)


class RouterKnowsPool(Watcher):
    """Takes the place of vLLM's publisher."""

    promise = "KV events tell a router what the pool has"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self.applies = engine.options.has_kv_events
        if not self.applies:
            return
        # What a router believes: the epoch in which each block came to the pool, and how often
        # vLLM has stored each block. ``_unchanged`` is the same without umbp.
        self._in_pool: dict[Block, int] = {}
        self._on_gpu: Counter[Block] = Counter()
        self._unchanged: Counter[Block] = Counter()
        self._described: dict[tuple[Block, int], tuple[Any, ...]] = {}
        self._hashes: dict[int | bytes, bytes] = {}
        self._own_count = 0
        self._told: set[Block] = set()
        self._withdrawn: set[Block] = set()
        self._repeated_s: dict[Block, float] = {}
        # The pools that have ever had a block, each with the label of its content.
        self._ever: dict[Held, set[tuple[object, int]]] = {}
        self._lost: set[Held] = set()
        self._due: set[Held] = set()
        self._transfers: dict[int, _Transfer] = {}
        self._first_hashes: dict[Any, bytes] = {}
        self._listen()

    def _listen(self) -> None:
        engine = self.engine
        engine.scheduler.kv_event_publisher = self
        _wrap(engine.scheduler.kv_cache_manager, "take_events", self._take_vllms)
        _wrap(engine.connector, "take_events", self._take_ours)
        if engine.options.real_pool:
            for connector in engine.workers.connectors:
                _wrap(
                    part_of(connector, UMBPConnector)._worker_parts._pool, "store", self._hand_over
                )
            return
        for store in set(engine.world.stores):
            _wrap(store, "put", functools.partial(self._put, store))
            _wrap(store, "evict", functools.partial(self._evict, store))

    # ------------------------------------------------------------ what happens

    def _hand_over(self, plain: Callable[..., None], job: TransferJob) -> None:
        for key in (key for part in job.parts for key in part.keys):
            self._ever.setdefault(self._held(key), set())
        plain(job)

    def _put(
        self, store: SimStore, plain: Callable[..., None], key: bytes, page: StoredPage
    ) -> None:
        self._ever.setdefault(self._held(key), set()).add((store, page.label))
        plain(key, page)

    def _evict(self, store: SimStore, plain: Callable[..., None], keys: Iterable[bytes]) -> None:
        present = [key for key in keys if key in store]
        plain(present)
        self._lost.update(self._held(key) for key in present if key not in store)

    def _held(self, key: bytes) -> Held:
        epoch, group, _ = split_prefix(key)
        return epoch, (group, self._name(key[PREFIX_BYTES:]))

    def _name(self, block_hash: bytes) -> int | bytes:
        self._hashes[name := maybe_convert_block_hash(block_hash)] = block_hash
        return name

    def after_schedule(self, batch: SimBatch) -> None:
        if self.applies:
            for one in self.engine.live():
                if hashes := one.source.block_hashes:
                    self._first_hashes.setdefault(one.source, hashes[0])
            for is_load, plans in ((True, batch.metadata.loads), (False, batch.metadata.stores)):
                for plan in plans:
                    ranks = set(range(self.engine.options.rank_count))
                    blocks = set(self._blocks(plan))
                    known = (one.source for one in reversed(self.engine.requests))
                    source = next((one for one in known if one.request_id == plan.request_id), None)
                    first = self._first_hashes.get(source)
                    transfer = _Transfer(is_load, plan.epoch, blocks, ranks, source, first)
                    self._transfers[plan.job_id] = transfer

    def _blocks(self, plan: TransferPlan) -> Iterator[Block]:
        for part in plan.parts:
            for begin in range(0, len(part.hashes), part.hash_bytes):
                yield part.group_index, self._name(part.hashes[begin : begin + part.hash_bytes])

    # ------------------------------------------------------------ what the router hears

    def _take_vllms(self, plain: Callable[[], list[Any]]) -> list[Any]:
        events = plain()
        for event in events:
            _count(self._unchanged, event)
        return events

    def _take_ours(self, plain: Callable[[], Iterable[Any]]) -> list[Any]:
        self._own_count = len(events := list(plain()))
        return events

    def publish(self, batch: KVEventBatch) -> None:
        events = msgspec.msgpack.decode(msgspec.msgpack.encode(batch), type=KVEventBatch).events
        first = len(events) - self._own_count
        for event in events[:first]:
            _count(self._on_gpu, event)
            if isinstance(event, BlockStored):
                self._compare(event)
        is_cleared = any(isinstance(event, AllBlocksCleared) for event in events[:first])
        before = dict(self._in_pool) if is_cleared else {}
        for event in events[first:]:
            if isinstance(event, AllBlocksCleared) or event.medium != "CPU":
                raise WrongEvent(f"umbp has sent an event that is not about its pool: {event}")
            (self._stored if isinstance(event, BlockStored) else self._removed)(event)
        if before.items() & self._in_pool.items():
            raise WrongEvent("AllBlocksCleared hides blocks of the pool")

    def shutdown(self) -> None:
        """vLLM calls this."""

    def _stored(self, event: BlockStored) -> None:
        epoch = self.engine.epoch
        for block in _blocks_of(event):
            if block in self._in_pool:
                raise WrongEvent("a block is announced twice, and routers count that")
            if not self._is_whole(self._ever.get((epoch, block)), block[0]):
                raise WrongEvent("an event names a block that not all ranks have stored")
            self._in_pool[block] = epoch
            self._told.add(block)
        self._check_tokens(event)
        self._compare(event)

    def _removed(self, event: BlockRemoved) -> None:
        for block in _blocks_of(event):
            if self._in_pool.pop(block, None) is None:
                raise WrongEvent("an event withdraws a block that was not announced")
            self._withdrawn.add(block)

    def _is_whole(self, copies: set[tuple[object, int]] | None, group: int) -> bool:
        """Returns whether the pool of each rank with layers in a group has that rank's bytes."""
        world = self.engine.world
        if copies is None or self.engine.options.real_pool:
            return copies is not None
        return all(
            (store, page_label(rank.originals[group], group, len(world.model.groups))) in copies
            for rank, store in zip(world.model.ranks, world.stores, strict=True)
            if group in rank.originals
        )

    def _check_tokens(self, event: BlockStored) -> None:
        """A router hashes the tokens itself, so they must be those behind the event's hashes."""
        oracle, size = self.engine.world.oracle, event.block_size
        text, end = oracle.meaning_of(last := self._hashes[event.block_hashes[-1]])
        begin = end - size * len(event.block_hashes)
        if begin < 0 or event.token_ids != list(map(text.token, range(begin, end))):
            raise WrongEvent("an event has other tokens than its blocks")
        step = size // self.engine.world.model.hash_tokens
        earlier = itertools.islice(oracle.hashes_before(last), 0, None, step)
        chain = itertools.chain(map(maybe_convert_block_hash, earlier), [None])
        told = [*reversed(event.block_hashes), event.parent_block_hash]
        if told != list(itertools.islice(chain, len(told))):
            raise WrongEvent("an event has a wrong parent, or blocks that are no neighbours")

    def _compare(self, event: BlockStored) -> None:
        """umbp must describe a block as vLLM does."""
        count, size = len(event.block_hashes), event.block_size
        if len(event.token_ids) != count * size:
            return  # vLLM leaves blocks of a window or a state out.
        rows = (event.extra_keys, getattr(event, "lookahead_token_ids", None))
        kind = event.kv_cache_spec_kind, event.kv_cache_spec_sliding_window
        is_state = self.engine.world.model.groups[event.group_idx].is_state
        for at, block in enumerate(_blocks_of(event)):
            facts = (
                size,
                *kind,
                event.lora_id,
                event.lora_name,
                *(row and row[at] for row in rows),
            )
            # vLLM gives a state the tokens of a block, or those of a hash if it is a checkpoint.
            first = self._described.setdefault((block, is_state and size), facts)
            if first != facts and event.medium == "CPU":
                raise WrongEvent(f"umbp and vLLM describe a block differently: {[facts, first]}")

    # ------------------------------------------------------------ what it must have heard

    def after_complete(self, batch: SimBatch) -> None:
        if not self.applies:
            return
        engine = self.engine
        self.judged.update(engine.live())
        if set(self._in_pool.values()) - {engine.epoch}:
            raise WrongEvent("blocks from before a reset are still announced")
        if len(self._in_pool) > engine.scenario.announced_max:
            raise WrongEvent("more blocks are announced than the limit allows")
        if self._on_gpu.items() != self._unchanged.items():
            raise WrongEvent("umbp has changed what a router knows of the GPU's blocks")
        done, failed = self._take_results(batch)
        stored = set().union(*(one.blocks for one in done))
        if (failed - stored) & self._in_pool.keys():
            raise WrongEvent("a block is still announced after it has failed to load")
        if engine.scenario.announced_max == ANNOUNCED_MAX and not engine.options.real_pool:
            self._check_complete([one for one in done if one.is_described])
        self._told, self._withdrawn = set(), set()

    def _take_results(self, batch: SimBatch) -> tuple[list[_Transfer], set[Block]]:
        """Returns the transfers that all ranks have now done, and the blocks that failed."""
        said = part_of(batch.result.kv_connector_output.kv_connector_worker_meta, WorkerMetadata)
        done, failed, epoch = [], set(), self.engine.epoch
        for result in said.results if said else ():
            transfer = self._transfers.get(result.job_id)
            if transfer is None or result.arriving or transfer.epoch != epoch:
                continue
            transfer.has_stalled |= result.stalled
            if result.succeeded:
                transfer.ranks_left.discard(result.rank)
                done += [] if transfer.ranks_left else [self._transfers.pop(result.job_id)]
            elif transfer.is_load and result.attempted:
                names = set(map(self._name, result.failed_hashes))
                failed.update(block for block in transfer.blocks if block[1] in names)
        self._lost.update((epoch, block) for block in failed)
        return done, failed

    def _check_complete(self, done: list[_Transfer]) -> None:
        epoch, now_s = self.engine.epoch, self.engine.world.clock.now()
        kept = [(one, {b for b in one.blocks if (epoch, b) not in self._lost}) for one in done]
        new = {(epoch, block) for _, blocks in kept for block in blocks}
        self._due |= new
        changed = new | {(epoch, block) for block in self._withdrawn}
        if any(block not in self._in_pool for _, block in (changed & self._due) - self._lost):
            raise WrongEvent("a block is not announced, although all ranks have and keep it")
        loads = [(one, blocks) for one, blocks in kept if one.is_load]
        for load, blocks in loads:
            last_s = max(self._repeated_s.get(block, -math.inf) for block in load.blocks)
            if now_s - last_s > REPEAT_S and blocks == load.blocks and not blocks <= self._told:
                raise WrongEvent(
                    "a restore does not repeat its blocks for a router that lacks them"
                )
        self._repeated_s |= dict.fromkeys(self._told if loads else (), now_s)

    def before_close(self) -> None:
        engine = self.engine
        if not self.applies or engine.stopped or engine.options.real_pool:
            return
        for _ in range(2):  # Workers report evictions only with the result of a step.
            engine.schedule()
            engine.complete()
        engine.drain()
        present: dict[Held, set[tuple[object, int]]] = {}
        for store in set(engine.world.stores):
            for key in list(store):
                present.setdefault(self._held(key), set()).add((store, store.get(key).label))
        for block, epoch in self._in_pool.items():
            if not self._is_whole(present.get((epoch, block)), block[0]):
                raise WrongEvent("a block is still announced after its eviction")


def _wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    setattr(owner, name, functools.partial(wrapper, getattr(owner, name)))


def _blocks_of(event: BlockStored | BlockRemoved) -> list[Block]:
    return [(event.group_idx, name) for name in event.block_hashes]


def _count(copies: Counter[Block], event: Any) -> None:
    if isinstance(event, AllBlocksCleared):
        copies.clear()
    elif isinstance(event, BlockStored):
        copies.update(_blocks_of(event))
    else:
        for block in _blocks_of(event):
            copies[block] -= 1
            if copies[block] <= 0:
                del copies[block]
