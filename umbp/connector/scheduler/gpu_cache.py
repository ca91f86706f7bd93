# SPDX-License-Identifier: Apache-2.0
"""Shows vLLM's prefix cache to ``umbp.retention``, and asks the core about each proposed store.

A block is stored only if the core permits it, and only while vLLM caches it under its hash. So no
proposal can bring wrong KV into the pool.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from umbp.connector.kv.groups import GroupRules
from umbp.connector.kv.hits import Group
from umbp.connector.scheduler.lazy import LazyStores
from umbp.connector.scheduler.views import BlockTable
from umbp.fsm import Core, LeaseKind, LeasePart, LossFound, RequestContext
from umbp.retention.proposals import Refill

_OLDEST_ENDS: Final = 64
"""How many of its oldest recorded blocks ``has_evicted`` checks in each call, in a hybrid model."""


class VllmCache:
    """Implements ``umbp.retention.engine.GpuCache``, which explains the methods."""

    def __init__(
        self, core: Core, rules: GroupRules, block_pool: Any, lazy: LazyStores | None
    ) -> None:
        self._core, self._rules, self._pool, self._lazy = core, rules, block_pool, lazy
        self._full = [group for group in rules.groups if group.needs_all_blocks]
        self.block_count = self.id_count = int(block_pool.num_gpu_blocks)
        self.can_defer = lazy is not None
        self.sees_ahead = lazy is not None and lazy.sees_ahead
        # The hash of each finished request's last cached block, by id. vLLM evicts these first.
        self._ends: dict[int, bytes] = {}
        self._has_evicted = False

    # ------------------------------------------------------------ deferred stores

    @property
    def defers(self) -> bool:
        return self._lazy is not None and self._lazy.defers

    @property
    def has_deferred(self) -> bool:
        return self._lazy is not None and self._lazy.has_deferred

    def defer_new_blocks(self, *, is_wanted: bool) -> None:
        if self._lazy is not None:
            self._lazy.is_pool_undersized = is_wanted

    def defer_again(self, request: RequestContext, table: BlockTable | None) -> bool:
        if table is None:
            table = [[one.block_id for one in row] for row in self.blocks_of(request)]
        hashes, end = request.source.block_hashes, request.planned_tokens
        parts = self._rules.filled_parts(hashes, table, 0, end, self._full)
        return self.defer_stored(request, parts) and bool(parts)

    def defer_stored(self, request: RequestContext, parts: Sequence[LeasePart]) -> bool:
        if self._lazy is None or not self._core.may_store_again(request):
            return False
        self._lazy.defer(parts)
        return True

    def still_deferred(self, block_hashes: Sequence[bytes], group: Group) -> list[bytes]:
        return self._lazy.still_deferred(block_hashes, group) if self._lazy is not None else []

    def cancel(self, block_hashes: Sequence[bytes], groups: Iterable[Group]) -> None:
        if self._lazy is not None:
            self._lazy.cancel(block_hashes, groups)

    def take_deferred(self) -> Sequence[LeasePart]:
        return self._lazy.take_deferred() if self._lazy is not None else ()

    # ------------------------------------------------------------ refills

    def may_store_again(self, request: RequestContext) -> bool:
        return self._core.may_store_again(request)

    def settled_tokens(self, request: RequestContext, end_tokens: int) -> int:
        hashes, unit = request.source.block_hashes, self._rules.hash_tokens
        for lease in self._core.leases.values():
            # A refill has no range of tokens. ``_cached_parts`` leaves out its blocks.
            if lease.kind is LeaseKind.STORE and lease.request is not None:
                at = slice(lease.begin_tokens // unit, lease.begin_tokens // unit + 1)
                if lease.begin_tokens < end_tokens and hashes[at] == lease.source.block_hashes[at]:
                    end_tokens = lease.begin_tokens
        return end_tokens

    def blocks_of(self, request: RequestContext) -> list[list[Any]]:
        return self._rules.blocks_of(request.request_id)

    def refill(self, proposal: Refill | None, *, may_defer: bool = False) -> LossFound | None:
        """Returns an event that stores as much of a refill as the core permits, if that is any.

        With ``may_defer``, the stores are deferred instead while those of new blocks are.
        """
        if proposal is None:
            return None
        if may_defer and self._lazy is not None and self._lazy.defers:
            self._lazy.defer(self._cached_parts(proposal, self.block_count))
            return None
        parts = tuple(self._cached_parts(proposal, self._core.refill_room()))
        return LossFound(parts, proposal.request.source) if parts else None

    def _cached_parts(self, proposal: Refill, room: int) -> Iterator[LeasePart]:
        """Yields, by group, up to ``room`` of a refill's blocks that can be stored from the GPU.

        Leaves out the blocks that their request may not store, those that vLLM no longer caches,
        and those that a refill or a deferred store is copying.
        """
        request, rules = proposal.request, self._rules
        assert isinstance(request, RequestContext)
        # Several ranks and requests may report the same loss.
        storing = {
            block_id
            for lease in self._core.leases.values()
            if lease.request is None
            for part in lease.parts
            for block_id in part.block_ids
        }
        hashes = request.source.block_hashes
        end = min(proposal.end_tokens, self._core.refill_tokens(request)) // rules.hash_tokens
        for group in rules.groups:
            hash_indexes = [at for at in proposal.hash_indexes.get(group.index, ()) if at < end]
            blocks = proposal.blocks[group.index]
            cached = [*rules.cached_blocks(group, hashes, blocks, hash_indexes)]
            if end - 1 in hash_indexes and (tail := rules.cached_tail(group, hashes, end - 1)):
                cached.append((end - 1, tail))
            found = [(at, block_id) for at, block_id in cached if block_id not in storing][:room]
            if found:
                room -= len(found)
                yield LeasePart(
                    group.index,
                    [hashes[at] for at, _ in found],
                    [block_id for _, block_id in found],
                    rules.parent_hash(group, hashes, found[0][0]),
                )

    # ------------------------------------------------------------ evictions, which vLLM never tells

    def block_ids(self, table: BlockTable, group_index: int) -> Sequence[int]:
        return table[group_index]

    def watch(self, table: BlockTable) -> None:
        for row in table:
            for block_id in reversed(row):
                if (key := self._pool.blocks[block_id].block_hash) is not None:
                    self._ends.setdefault(block_id, key)
                    break

    def has_evicted(self) -> bool:
        if self._ends:
            # vLLM takes blocks without a hash first, so it evicts only when none is left.
            first = next(self._pool.free_block_queue.iter_blocks_after(None), None)
            # But a hybrid frees such blocks in each step, so its oldest records are always checked.
            oldest_count = 0 if self._rules.is_simple else _OLDEST_ENDS
            count = None if first is None or first.block_hash is not None else oldest_count
            ends = itertools.islice(self._ends.items(), count)
            if any(self._pool.blocks[block_id].block_hash != key for block_id, key in ends):
                self._has_evicted = True
                self._ends.clear()
        return self._has_evicted

    def forget_evictions(self) -> None:
        self._ends.clear()
        self._has_evicted = False
