# SPDX-License-Identifier: Apache-2.0
"""KV events: tells vLLM's subscribers which blocks umbp holds in its pool.

umbp announces a block when every rank has stored or loaded it. The events are like vLLM's own, but
with medium ``CPU``. umbp withdraws a block when any rank has evicted it, when it fails to load, and
after a reset. So subscribers know which blocks this engine can find. At most ``ANNOUNCED_MAX``
blocks are announced at a time. Beyond that, umbp withdraws the oldest blocks.

When vLLM clears its own cache, some routers forget umbp's blocks, too, and others keep them. So
umbp announces these blocks again at their next transfer, and still withdraws them.

A rank always answers a store before it reports the eviction of the stored objects. If one rank
evicts a block while other ranks still store it, umbp does not announce the block.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import attrs
from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored
from vllm.v1.core.kv_cache_utils import maybe_convert_block_hash, to_event_extra_keys

from umbp.connector import vllm_compat
from umbp.connector.metadata import RankEvictions, WorkerMetadata
from umbp.connector.reporting.gpu_events import GpuEvents
from umbp.fsm import Core, LeaseKind, LeasePart, TransferLease
from umbp.keys import PREFIX_BYTES, split_prefix

MEDIUM: Final = "CPU"

ANNOUNCED_MAX: Final = 1 << 19
"""Enough for 8 million tokens at 16 tokens per block. The list of blocks takes about 100 MB."""

_Block = tuple[int, bytes]
"""Group index and block hash."""


@attrs.frozen(eq=False)
class EventGroup:
    """What KV events say about a KV cache group."""

    block_tokens: int
    kind: str
    sliding_window: int | None


def event_groups(kv_cache_manager: Any) -> dict[int, EventGroup]:
    """Returns the groups of vLLM's ``KVCacheManager``, by index."""
    coordinator = kv_cache_manager.coordinator
    groups = coordinator.kv_cache_config.kv_cache_groups
    return {
        index: EventGroup(manager.block_size, *vllm_compat.event_fields(group))
        for index, (group, manager) in enumerate(
            zip(groups, coordinator.single_type_managers, strict=True)
        )
    }


@attrs.frozen
class _Place:
    """A block of a request, and the range of tokens that it covers."""

    block_hash: bytes
    begin_tokens: int
    end_tokens: int

    @property
    def size_tokens(self) -> int:
        return self.end_tokens - self.begin_tokens


@attrs.define(eq=False, slots=False)
class KVEvents:
    """Makes KV events from the answers of workers."""

    _core: Core
    _groups: Mapping[int, EventGroup]
    _pool: Any = None
    _announced_max: int = ANNOUNCED_MAX
    # Oldest first, each with the value of ``_clear_count`` when it was announced.
    _announced: dict[_Block, int] = attrs.field(factory=dict, init=False)
    # By job: blocks that one rank has stored and evicted, while other ranks have not answered.
    _lost: dict[int, set[_Block]] = attrs.field(factory=dict, init=False)
    _clear_count: int = attrs.field(default=0, init=False)
    _events: list[Any] = attrs.field(factory=list, init=False)
    stored_count: int = attrs.field(default=0, init=False)
    removed_count: int = attrs.field(default=0, init=False)
    forgotten_count: int = attrs.field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self._unit = self._core.limits.hash_tokens
        self._epoch = self._core.epoch
        self._gpu = GpuEvents(self._pool)
        self._watch_vllm_events()

    @property
    def announced_count(self) -> int:
        """Number of blocks that umbp has announced and not withdrawn."""
        return len(self._announced)

    def leases_of(self, metadata: WorkerMetadata) -> list[TransferLease]:
        """Returns the lease of each answered job. Call this before the core gets ``metadata``."""
        leases = self._core.leases
        job_ids = dict.fromkeys(answer.job_id for answer in metadata.answers)
        return [leases[job_id] for job_id in job_ids if job_id in leases]

    def follow(self, metadata: WorkerMetadata, leases: Iterable[TransferLease]) -> None:
        """Makes KV events from ``metadata``. Call this after the core gets ``metadata``."""
        self._follow_epoch()
        self._follow_vllm()
        leases = list(leases)
        failed = {
            answer.job_id: answer.failed_hashes
            for answer in metadata.answers
            if answer.attempted and answer.failed_hashes
        }
        for lease in leases:
            if lease.job_id not in self._core.leases:
                lost: Iterable[_Block] = self._lost.pop(lease.job_id, ())
                if not lease.failed and lease.epoch == self._epoch:
                    self._store(lease, lost)
            if lease.kind is LeaseKind.LOAD and lease.job_id in failed:
                self._withdraw_failed(lease, failed[lease.job_id])
        for evictions in metadata.evictions:
            self._evict(evictions, _stored_since(metadata, evictions, leases))

    def take(self) -> list[Any]:
        """Implements ``take_events``: returns the events since the last call, in order."""
        self._follow_epoch()
        self._follow_vllm()
        self._watch_vllm_events()
        events, self._events = self._events, []
        return events

    def _watch_vllm_events(self) -> None:
        """Keeps the list to which vLLM adds its events. vLLM replaces it just before ``take``."""
        self._vllm_events = self._pool.kv_event_queue if self._pool is not None else []
        self._read_count = 0

    def _follow_vllm(self) -> None:
        unread, self._read_count = self._vllm_events[self._read_count :], len(self._vllm_events)
        for event in unread:
            if isinstance(event, AllBlocksCleared):
                self._clear_count += 1
            elif isinstance(event, BlockStored) and self._core.limits.lazy_blocks_max:
                self._gpu.note(event)

    def _follow_epoch(self) -> None:
        """Withdraws all announced blocks after a reset."""
        if self._core.epoch == self._epoch:
            return
        self._epoch = self._core.epoch
        self._lost.clear()
        gone, self._announced = self._announced, {}
        self._remove(gone)

    def _store(self, lease: TransferLease, lost: Iterable[_Block]) -> None:
        gone = set(lost)
        for part in lease.parts:
            if lease.source is None:
                self._store_free_blocks(part, gone)
            else:
                self._store_blocks(lease, part, gone)
        self._forget_oldest()

    def _store_blocks(self, lease: TransferLease, part: LeasePart, gone: Container[_Block]) -> None:
        index = self._index(lease, part)
        # A request may get other hashes during a transfer, as with streaming input.
        known = filter(index.__contains__, part.block_hashes)
        fresh = self._announce(part.group_index, known, gone)
        for run in _runs(self._place(part.group_index, one, index[one]) for one in fresh):
            self._events.append(self._stored_event(lease, part.group_index, run))

    def _store_free_blocks(self, part: LeasePart, gone: Container[_Block]) -> None:
        """Announces blocks that have no request, with what vLLM has said about them."""
        index, group = part.group_index, self._groups[part.group_index]
        # The blocks are in the order of eviction. Routers want a parent before its child.
        known = (one for one in reversed(part.block_hashes) if self._gpu.knows(index, one))
        for event in self._gpu.events(index, self._announce(index, known, gone)):
            event.medium = MEDIUM
            event.kv_cache_spec_kind = group.kind
            event.kv_cache_spec_sliding_window = group.sliding_window
            self._events.append(event)

    def _announce(
        self, group_index: int, block_hashes: Iterable[bytes], gone: Container[_Block]
    ) -> list[bytes]:
        """Marks blocks as announced, and returns those that need an event."""
        fresh = []
        for block_hash in block_hashes:
            block = (group_index, block_hash)
            if self._announced.get(block) != self._clear_count and block not in gone:
                self._announced[block] = self._clear_count
                fresh.append(block_hash)
        self.stored_count += len(fresh)
        return fresh

    def _forget_oldest(self) -> None:
        excess = len(self._announced) - self._announced_max
        if excess > 0:
            oldest = [block for block, _ in zip(self._announced, range(excess), strict=False)]
            for block in oldest:
                del self._announced[block]
            self.forgotten_count += excess
            self._remove(oldest)

    def _index(self, lease: TransferLease, part: LeasePart) -> dict[bytes, int]:
        """Returns where the hashes of a part, and maybe others, are in their request."""
        unit = self._unit
        hashes = lease.source.block_hashes
        # The hash of a drafter's block is one unit past the boundary.
        first, last = lease.begin_tokens // unit, lease.end_tokens // unit + 1
        index = {block_hash: at for at, block_hash in enumerate(hashes[first:last], first)}
        if not index.keys() >= set(part.block_hashes):
            # A boundary may be earlier, back to where the step began.
            index = {block_hash: at for at, block_hash in enumerate(hashes)}
        return index

    def _place(self, group_index: int, block_hash: bytes, at: int) -> _Place:
        block_tokens, end = self._groups[group_index].block_tokens, (at + 1) * self._unit
        # If a boundary is inside a block, vLLM's events have only the last unit before it.
        size = block_tokens if end % block_tokens == 0 else self._unit
        return _Place(block_hash, end - size, end)

    def _stored_event(self, lease: TransferLease, group_index: int, run: Sequence[_Place]) -> Any:
        """Makes a ``BlockStored`` event with the same fields as vLLM's own events."""
        request = lease.source
        group = self._groups[group_index]
        begin, end = run[0].begin_tokens, run[-1].end_tokens
        lora = request.lora_request
        fields = {
            "block_hashes": [maybe_convert_block_hash(place.block_hash) for place in run],
            # The previous block of the prompt, even if no event has announced it.
            "parent_block_hash": (
                maybe_convert_block_hash(request.block_hashes[begin // self._unit - 1])
                if begin
                else None
            ),
            "token_ids": list(request.all_token_ids[begin:end]),
            "block_size": run[0].size_tokens,
            "lora_id": lora.adapter_id if lora else None,
            "medium": MEDIUM,
            "lora_name": lora.name if lora else None,
            "extra_keys": to_event_extra_keys(self._extra_keys(request, run)),
            "group_idx": group_index,
            "kv_cache_spec_kind": group.kind,
            "kv_cache_spec_sliding_window": group.sliding_window,
            "session_id": request.session_id,
            **vllm_compat.lookahead_fields(
                self._pool, request, (place.end_tokens for place in run)
            ),
        }
        return BlockStored(**fields)

    def _extra_keys(self, request: Any, run: Sequence[_Place]) -> list[Any]:
        """Returns the extra keys in each block's hash, for example the name of a LoRA adapter."""
        keys, feature = [], 0
        for place in run:
            one, feature = vllm_compat.hash_extra_keys(
                self._pool, request, place.begin_tokens, place.end_tokens, feature
            )
            keys.append(one)
        return keys

    def _evict(self, evictions: RankEvictions, stored_since: Container[_Block]) -> None:
        rank = evictions.rank
        gone: list[_Block] = []
        for key in evictions.keys:
            epoch, group_index, _ = split_prefix(key)
            block = (group_index, key[PREFIX_BYTES:])
            if epoch == self._epoch and block not in stored_since:
                gone.append(block)
        if not gone:
            return
        self._withdraw(gone)
        for lease in self._core.leases.values():
            # A store that this rank has not answered may bring the block back. A load cannot.
            if lease.kind is LeaseKind.LOAD or not lease.ranks_left >> rank & 1:
                lost = _blocks(lease).intersection(gone)
                if lost:
                    self._lost.setdefault(lease.job_id, set()).update(lost)

    def _withdraw_failed(self, lease: TransferLease, block_hashes: Iterable[bytes]) -> None:
        """Withdraws blocks that failed to load, because some backends do not report evictions."""
        failed = set(block_hashes)
        self._withdraw(block for block in sorted(_blocks(lease)) if block[1] in failed)

    def _withdraw(self, blocks: Iterable[_Block]) -> None:
        known = [block for block in dict.fromkeys(blocks) if block in self._announced]
        for block in known:
            del self._announced[block]
        self._remove(known)

    def _remove(self, blocks: Iterable[_Block]) -> None:
        by_group: dict[int, list[bytes]] = {}
        for group_index, block_hash in blocks:
            by_group.setdefault(group_index, []).append(block_hash)
        for group_index, block_hashes in by_group.items():
            self.removed_count += len(block_hashes)
            self._events.append(
                BlockRemoved(
                    block_hashes=[maybe_convert_block_hash(one) for one in block_hashes],
                    medium=MEDIUM,
                    group_idx=group_index,
                )
            )


def _runs(places: Iterable[_Place]) -> Iterator[list[_Place]]:
    """Splits blocks into runs of consecutive blocks of the same size."""
    run: list[_Place] = []
    for place in places:
        if run and (
            place.begin_tokens != run[-1].end_tokens or place.size_tokens != run[-1].size_tokens
        ):
            yield run
            run = []
        run.append(place)
    if run:
        yield run


def _stored_since(
    metadata: WorkerMetadata, evictions: RankEvictions, leases: Iterable[TransferLease]
) -> set[_Block]:
    """Returns the blocks that a rank has stored since it reported ``evictions``.

    vLLM 0.35 joins the messages of several steps, so ``metadata`` may contain such later stores.
    """
    if evictions.answers_before is None:
        return set()
    job_ids = {
        answer.job_id
        for answer in metadata.answers[evictions.answers_before :]
        if answer.rank == evictions.rank and answer.succeeded
    }
    stores = (one for one in leases if one.kind is LeaseKind.STORE and one.job_id in job_ids)
    return set().union(*map(_blocks, stores))


def _blocks(lease: TransferLease) -> set[_Block]:
    return {
        (part.group_index, block_hash) for part in lease.parts for block_hash in part.block_hashes
    }
