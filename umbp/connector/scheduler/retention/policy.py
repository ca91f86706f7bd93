# SPDX-License-Identifier: Apache-2.0
"""Connects ``learning`` to the engine, and switches the pool's exclusive mode on and off.

``learning`` judges the traffic. This module adds what only the engine knows: whether vLLM has had
to evict a block, whether its cache was reset, and what a disk below the pool can do.

An *exclusive* pool evicts its copies of blocks in vLLM's prefix cache first. umbp stores such a
block again when it nears the front of vLLM's ``free_block_queue``.
"""

import itertools
import logging
import math
from collections.abc import Container, Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import numpy as np

from umbp.backends.base import PrefixUse
from umbp.connector.kv.groups import GroupRules
from umbp.connector.metadata import DiskSpeed, RefreshPlan
from umbp.connector.scheduler.facts import limits_loads
from umbp.connector.scheduler.retention.lazy import LazyStores
from umbp.connector.scheduler.views import BlockTable, Request
from umbp.fsm import LeasePart, RequestContext
from umbp.retention.learning import Dropped, HitEnds, Queued, ReuseModel

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool

logger = logging.getLogger(__name__)

_OLDEST_ENDS: Final = 64
"""How many of its oldest recorded blocks ``_GpuWatch`` checks in each call, in a hybrid model."""


class PoolBlocks(NamedTuple):
    """A pool's capacity in blocks.

    Attributes:
        capacity: The capacity of its largest tier, or 0 if that is unknown.
        exclusive: The capacity of its host memory if the pool can be exclusive, else 0.
    """

    capacity: int = 0
    exclusive: int = 0


class _GpuWatch:
    """Detects the first eviction from vLLM's prefix cache, of which vLLM tells no connector.

    It records the last cached block of each finished request, and looks for a changed hash.
    """

    def __init__(self, block_pool: "BlockPool", *, is_hybrid: bool) -> None:
        self._pool = block_pool
        self._oldest_count = _OLDEST_ENDS if is_hybrid else 0
        # The hash of each request's last cached block, by block id. vLLM evicts these first.
        self._ends: dict[int, bytes] = {}
        self._has_evicted = False

    def restart(self) -> None:
        self._ends.clear()
        self._has_evicted = False

    def note(self, table: BlockTable) -> None:
        """Records the id and the hash of a finished request's last cached block in each group."""
        for row in table:
            for block_id in reversed(row):
                if (key := self._pool.blocks[block_id].block_hash) is not None:
                    self._ends.setdefault(block_id, key)
                    break

    def has_evicted(self) -> bool:
        """Returns whether vLLM has evicted a block since its last reset."""
        if self._ends:
            # vLLM takes blocks without a hash first, so it evicts only when none is left.
            first = next(self._pool.free_block_queue.iter_blocks_after(None), None)
            # But a hybrid frees such blocks in each step, so its oldest records are always checked.
            count = None if first is None or first.block_hash is not None else self._oldest_count
            ends = itertools.islice(self._ends.items(), count)
            if any(self._pool.blocks[block_id].block_hash != key for block_id, key in ends):
                self._has_evicted = True
                self._ends.clear()
        return self._has_evicted


class RetentionPolicy:
    """Feeds finished requests to ``ReuseModel``, and applies its decisions to the engine.

    These are the priorities for eviction, whether to store decode KV, and whether the pool is
    exclusive, which makes it evict its copies of GPU blocks first. The policy also keeps each GPU
    block's priority until that block's deferred store. ``blocks_per_unit`` is the number of blocks
    for each hash, and is used only for a model without full attention.

    Attributes:
        is_disk_slow: Whether a disk below the pool reads too slowly to replace host memory.
    """

    def __init__(
        self,
        rules: GroupRules,
        block_pool: "BlockPool",
        lazy: LazyStores | None,
        pool: PoolBlocks,
        blocks_per_unit: float,
    ) -> None:
        self._rules = rules
        self._pool = block_pool
        self._lazy = lazy
        blocks = block_pool.num_gpu_blocks
        # Only full attention grows with a conversation. States and windows count when stored.
        full = [group for group in rules.groups if group.needs_all_blocks]
        # ``_unit`` is the number of blocks for each hash. It converts blocks to the model's sizes.
        self._unit = sum(rules.hash_tokens / one.block_tokens for one in full) or blocks_per_unit
        self._other_groups = {
            one.index for one in rules.groups if full and not one.needs_all_blocks
        }
        self._other_blocks = 0
        # A hit ends at a block's end.
        self._block_hashes = max(one.block_tokens for one in rules.groups) // rules.hash_tokens
        self._model = ReuseModel(
            blocks / self._unit,
            pool.exclusive / self._unit,
            capacity=pool.capacity / self._unit,
            ends=HitEnds(
                rounding=2 * self._block_hashes,  # A drafter gives up one more block.
                checkpoint_size=sum(rules.tail_counts().values()) / self._unit if full else 0,
                has_windows=rules.checkpoints is not None,
            ),
            stores_twice=not (rules.is_simple or (lazy is not None and lazy.defers)),
        )
        is_able = lazy is not None and pool.exclusive and block_pool.enable_caching
        self._gpu = _GpuWatch(block_pool, is_hybrid=not rules.is_simple) if is_able else None
        # A hybrid that loses its last block of full attention loses its whole prompt. So it may be
        # exclusive only if deferred stores begin early enough.
        self._may_start = rules.is_simple or (lazy is not None and lazy.sees_ahead)
        self._is_on = self._has_evict_first_copies = False
        self._pool_size = pool.exclusive / self._unit
        self._disk_ratios: dict[int, float] = {}  # By rank.
        self._first_ratio = pool.capacity / max(1, pool.exclusive)  # Until a rank has reported.
        self.is_disk_slow = False
        self._plans: list[RefreshPlan] = []
        self._dropped: list[Dropped] = []
        # For each GPU block: its priority, or NaN, and the index of its hash in its prompt.
        self._priorities = np.full(blocks, np.nan)
        self._hash_indexes = np.zeros(blocks, dtype=np.int64)

    @property
    def now(self) -> int:
        """The clock of all priorities: it counts the requests that have ended."""
        return self._model.now

    @property
    def is_undersized(self) -> bool:
        """Whether the pool is exclusive, and still has no room for the KV of running requests."""
        return self._is_on and self._model.is_too_small and self._rules.is_simple

    def note_disk(self, speed: DiskSpeed) -> None:
        """Records a rank's ratio of disk to host memory. ``observe`` uses the smallest."""
        self._disk_ratios[speed.rank] = speed.size_ratio

    def count_store(self, parts: Sequence[LeasePart]) -> None:
        """Counts a store's state and window blocks, to charge them to the next ending request."""
        for part in parts:
            if part.group_index in self._other_groups:
                self._other_blocks += len(part.block_ids)

    def stores_decode_kv(self) -> bool:
        """Returns whether decode KV is worth its room in the pool now."""
        return self._model.stores_decode_kv()

    def _give_up(self, dropped: Dropped) -> None:
        """Plans a refresh that has the pool evict a request's decode KV first, or undoes that.

        It restores ``dropped.priority`` if that is set. Otherwise, it also cancels the deferred
        stores of that KV, if decode KV is no longer stored.
        """
        groups, hashes = self._rules.groups, cast("Sequence[bytes]", dropped.hashes)
        ranges = [(group.index, 0, len(hashes), 1) for group in groups]
        if dropped.priority is not None:
            self._plans.append(RefreshPlan.of("", PrefixUse.IDLE, hashes, ranges))
            self._plans[-1].priority = dropped.priority
            return
        self._plans.append(RefreshPlan.of("", PrefixUse.SPARE, hashes, ranges))
        # While the model still stores decode KV on credit, the deferred store goes ahead.
        if self._lazy is not None and self._lazy.has_deferred and not self.stores_decode_kv():
            self._lazy.cancel(hashes, groups)

    def observe(
        self,
        context: RequestContext,
        table: BlockTable,
        queued: Queued,
        resumed_tokens: int,
    ) -> float:
        """Passes a finished request to ``ReuseModel``, and returns the priority of its prompt.

        ``resumed_tokens`` is where the request began to compute. A pool that can be exclusive gets
        ``now``, as in plain LRU, until vLLM has evicted a block.
        """
        request: Request = context.source
        store_end_tokens = context.store_end_tokens
        hashes, unit = request.block_hashes, self._rules.hash_tokens
        prompt = hashes[: request.num_prompt_tokens // unit]
        output = hashes[len(prompt) : len(hashes) - len(hashes) % self._block_hashes]
        is_kept = store_end_tokens >= len(hashes) * unit
        # A hybrid's pool may have had the prompt, but no state where the next one leaves it.
        found: float = max(resumed_tokens, request.shared_prefix_boundary)
        if limits_loads(request):
            found = math.inf
        others, self._other_blocks = self._other_blocks, 0
        ratios = self._disk_ratios.values()
        ratio = 0.0 if self.is_disk_slow else min(ratios, default=self._first_ratio)
        priority = self._model.observe(
            prompt,
            output,
            is_kept=is_kept,
            was_resumed=request.num_preemptions > 0,
            tokens=request.num_prompt_tokens,
            found=found / unit,
            on_gpu=context.local_tokens / unit,
            stored=min(store_end_tokens, request.num_computed_tokens) / unit,
            queued=queued,
            other_size=others / self._unit,
            disk_size=ratio * self._pool_size,
        )
        if self._gpu is None or self._gpu.has_evicted():
            return priority
        # Until vLLM evicts, the pool only insures against a reset, and stays plain LRU.
        self._gpu.note(table)
        return float(self._model.now)

    def choose(self) -> bool:
        """Switches the exclusive mode on or off, and returns whether it is on.

        The mode is on if ``ReuseModel`` wants it, the engine supports it, and vLLM has evicted a
        block. Call this when a request starts or ends.
        """
        if self._gpu is not None:
            is_wanted = self._may_start and self._model.wants_exclusive
            self._switch(is_on=self._gpu.has_evicted() and is_wanted)
        return self._is_on

    def reset(self) -> None:
        """Forgets all prompts and unsent refreshes after the pool was emptied."""
        self._model.reset()
        self._plans.clear()
        self._dropped.clear()
        self._has_evict_first_copies = False
        if self._gpu is not None:
            self._gpu.restart()

    def reset_gpu(self) -> None:
        """Ends the exclusive mode after vLLM has emptied its own cache.

        If the pool has evict-first copies, cancels all deferred stores, and plans refreshes that
        give these copies their priorities back.
        """
        if self._gpu is None or self._lazy is None:
            return
        self._gpu.restart()
        self._model.reset_gpu(was_exclusive=self._has_evict_first_copies)
        self._switch(is_on=False)
        if self._has_evict_first_copies:
            # The evict-first copies that the pool still has are now the only ones.
            for part in self._lazy.take_deferred():
                self._plans += (plan for plan, _, _ in self.refreshes(self._last_first(part)))
        self._has_evict_first_copies = False

    def take_plans(self, ending: Container[int]) -> list[RefreshPlan]:
        """Returns and clears this policy's own refreshes, which go after all others of a step.

        They make the pool evict a request's decode KV first, undo that, or restore priorities after
        ``reset_gpu``. ``ending`` has the numbers of finished requests whose last refresh is still
        to come. The changes to their decode KV wait, because that refresh would undo them.
        """
        due, self._dropped = self._dropped + self._model.take_dropped(), []
        for dropped in due:
            if dropped.number in ending:
                self._dropped.append(dropped)
            else:
                self._give_up(dropped)
        plans, self._plans = self._plans, []
        return plans

    def rank_blocks(self, table: BlockTable, shared_tokens: int, priority: float) -> None:
        """Records a finished request's priority for each of its GPU blocks of full attention.

        ``refreshes`` sends the priority to the pool after a block's deferred store, so this does
        nothing while no store is deferred. The blocks of the first ``shared_tokens`` were a hit on
        the GPU, and keep a higher priority if they have one.
        """
        if self._lazy is None or not self._lazy.has_deferred:
            return
        for group in self._rules.groups:
            if group.needs_all_blocks:
                ids = np.array(table[group.index], dtype=np.int64)
                self._priorities[ids[shared_tokens // group.block_tokens :]] = priority
                # A shared block must stay for as long as any block after it.
                self._priorities[ids] = np.fmax(self._priorities[ids], priority)
                step = group.block_tokens // self._rules.hash_tokens
                self._hash_indexes[ids] = np.arange(1, len(ids) + 1) * step - 1

    def refreshes(self, part: LeasePart) -> Iterator[tuple[RefreshPlan, bytes, int]]:
        """Yields refreshes that give blocks the priorities which ``rank_blocks`` has recorded.

        ``part`` has the blocks in vLLM's order of eviction. Each run of equal priority gets one
        refresh, which comes with its first hash and that hash's index in its prompt. A record is
        used only once, and a block without one gets ``now``.
        """
        ids = list(part.block_ids)
        priorities = np.nan_to_num(self._priorities[ids], nan=self._model.now)
        self._priorities[ids] = np.nan
        cuts = [0, *(np.flatnonzero(np.diff(priorities)) + 1).tolist(), len(ids)]
        for begin, end in itertools.pairwise(cuts):
            hashes = part.block_hashes[begin:end][::-1]
            ranges = [(part.group_index, 0, len(hashes), 1)]
            plan = RefreshPlan.of("", PrefixUse.IDLE, hashes, ranges)
            plan.priority = float(priorities[begin])
            yield plan, hashes[0], int(self._hash_indexes[ids[end - 1]])

    def _switch(self, *, is_on: bool) -> None:
        """Sets the exclusive mode, logs a change, and tells ``LazyStores`` whether to defer."""
        if is_on != self._is_on:
            logger.info(
                "the pool is small for this traffic, so it now evicts copies of GPU blocks first"
                if is_on
                else "the pool keeps copies of GPU blocks again"
            )
        self._is_on = is_on
        self._has_evict_first_copies |= is_on
        if self._lazy is not None:
            # A shutdown has no time for the GPU's whole cache, so a disk that writes all new KV
            # gets it at once.
            is_written = min(self._disk_ratios.values(), default=0.0) > 0
            self._lazy.is_pool_undersized = self.is_undersized and not is_written

    def _last_first(self, part: LeasePart) -> LeasePart:
        """Sorts blocks for eviction: by rising priority, and each prompt from its end."""
        ids = np.array(part.block_ids)
        order = np.lexsort((-self._hash_indexes[ids], self._priorities[ids]))
        hashes = [part.block_hashes[at] for at in order]
        return LeasePart(part.group_index, hashes, ids[order].tolist())
