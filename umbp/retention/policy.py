# SPDX-License-Identifier: Apache-2.0
"""Connects ``learning`` to the engine, and switches the pool's exclusive mode on and off.

``learning`` judges the traffic. This module adds what only the engine knows: whether it has had to
evict a block, whether its cache was reset, and what a disk below the pool can do.

An *exclusive* pool evicts its copies of blocks in the GPU's prefix cache first. umbp stores such a
block again just before the engine reuses it.
"""

import logging
from collections.abc import Iterable, Sequence
from typing import cast

from umbp.prefix_use import PrefixUse
from umbp.retention.deferral import BlockPriorities
from umbp.retention.engine import Ending, GpuCache, Part, PoolBlocks, PrefixRules, Request
from umbp.retention.learning import Dropped, HitEnds, Queued, ReuseModel
from umbp.retention.proposals import Refresh
from umbp.retention.records import Record

logger = logging.getLogger(__name__)


class RetentionPolicy:
    """Feeds finished requests to ``ReuseModel``, and applies its decisions to the engine.

    These are the priorities for eviction, whether to store decode KV, and whether the pool is
    exclusive. ``blocks_per_unit`` is the number of blocks for each hash, and is used only for a
    model without full attention.

    Attributes:
        is_exclusive: Whether the pool evicts its copies of GPU blocks first.
        is_disk_slow: Whether a disk below the pool reads too slowly to replace host memory.
        has_news: False if ``take_refreshes`` would return nothing, as in most steps.
        has_skipped_decode_kv: Whether ``stores_decode_kv`` has ever returned False.
    """

    def __init__(
        self, rules: PrefixRules, gpu: GpuCache, pool: PoolBlocks, blocks_per_unit: float
    ) -> None:
        self._rules = rules
        self._gpu = gpu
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
            gpu.block_count / self._unit,
            pool.exclusive / self._unit,
            capacity=pool.capacity / self._unit,
            ends=HitEnds(
                rounding=2 * self._block_hashes,  # A drafter gives up one more block.
                checkpoint_size=sum(rules.tail_counts().values()) / self._unit if full else 0,
                has_windows=rules.checkpoints is not None,
            ),
            stores_twice=not (rules.is_simple or gpu.defers),
        )
        self._can_be_exclusive = gpu.can_defer and pool.exclusive > 0
        # A hybrid that loses its last block of full attention loses its whole prompt. So it may be
        # exclusive only if deferred stores begin early enough.
        self._may_start = rules.is_simple or gpu.sees_ahead
        self.is_exclusive = self._has_evict_first_copies = False
        self._pool_size = pool.exclusive / self._unit
        self._disk_ratios: dict[int, float] = {}  # By rank.
        self._first_ratio = pool.capacity / max(1, pool.exclusive)  # Until a rank has reported.
        self.is_disk_slow = self.has_skipped_decode_kv = self.has_news = False
        self.blocks = BlockPriorities(rules, gpu)
        self._refreshes: list[Refresh] = []
        self._dropped: list[Dropped] = []

    @property
    def now(self) -> int:
        """The clock of all priorities: it counts the requests that have ended."""
        return self._model.now

    @property
    def reused_tokens(self) -> int:
        """How much the last request has reused, apart from a prefix that is in constant use."""
        return self._model.reuse.size * self._rules.hash_tokens

    @property
    def pool_tokens(self) -> float:
        """How many tokens the pool holds. An estimate, unless the pool is the engine's own."""
        return self._model.pool_size * self._rules.hash_tokens

    @property
    def is_undersized(self) -> bool:
        """Whether the pool is exclusive, and still has no room for the KV of running requests."""
        return self.is_exclusive and self._model.is_too_small and self._rules.is_simple

    def note_disk(self, rank: int, size_ratio: float) -> None:
        """Records a rank's ratio of disk to host memory. ``observe`` uses the smallest."""
        self._disk_ratios[rank] = size_ratio

    def count_store(self, parts: Sequence[Part]) -> None:
        """Counts a store's state and window blocks, to charge them to the next ending request."""
        for part in parts:
            if part.group_index in self._other_groups:
                self._other_blocks += len(part.block_ids)

    def stores_decode_kv(self) -> bool:
        """Returns whether to store the decode KV of a new request. Logs the first refusal."""
        keeps = self._model.stores_decode_kv()
        if not (keeps or self.has_skipped_decode_kv):
            self.has_skipped_decode_kv = True
            logger.info(
                "decode KV is reused too rarely for its room in the pool, as with reasoning models "
                "or documents, so umbp stores it only while it is reused enough"
            )
        return keeps

    def observe(self, request: Request, ending: Ending, queued: Queued, found: float) -> float:
        """Passes a finished request to ``ReuseModel``, and returns the priority of its prompt.

        ``found`` counts its tokens that do not count as missed. A pool that can be exclusive gets
        ``now``, as in plain LRU, until the engine has evicted a block.
        """
        store_end_tokens = request.store_end_tokens
        hashes, unit = request.source.block_hashes, self._rules.hash_tokens
        prompt = hashes[: ending.prompt_tokens // unit]
        output = hashes[len(prompt) : len(hashes) - len(hashes) % self._block_hashes]
        others, self._other_blocks, self.has_news = self._other_blocks, 0, True
        ratios = self._disk_ratios.values()
        ratio = 0.0 if self.is_disk_slow else min(ratios, default=self._first_ratio)
        priority = self._model.observe(
            prompt,
            output,
            is_kept=store_end_tokens >= len(hashes) * unit,
            was_resumed=ending.was_preempted,
            tokens=ending.prompt_tokens,
            found=found / unit,
            on_gpu=request.local_tokens / unit,
            stored=min(store_end_tokens, ending.computed_tokens) / unit,
            queued=queued,
            other_size=others / self._unit,
            disk_size=ratio * self._pool_size,
        )
        if not self._can_be_exclusive or self._gpu.has_evicted():
            return priority
        # Until the engine evicts, the pool only insures against a reset, and stays plain LRU.
        self._gpu.watch(ending.table)
        return float(self._model.now)

    def choose_mode(self) -> None:
        """Switches the exclusive mode on or off. Call this when a request starts or ends.

        The mode is on if ``ReuseModel`` wants it, and the engine supports it and has evicted.
        """
        if self._can_be_exclusive:
            is_wanted = self._may_start and self._model.wants_exclusive
            self._switch(is_on=self._gpu.has_evicted() and is_wanted)

    def reset(self) -> None:
        """Forgets all prompts and unsent refreshes after the pool was emptied."""
        self._model.reset()
        self._refreshes.clear()
        self._dropped.clear()
        self._has_evict_first_copies = False
        self._gpu.forget_evictions()
        self.choose_mode()

    def reset_gpu(self) -> None:
        """Ends the exclusive mode after the engine has emptied its own cache.

        If the pool has evict-first copies, cancels all deferred stores, and proposes refreshes that
        give these copies their priorities back.
        """
        if self._can_be_exclusive:
            self._gpu.forget_evictions()
            self._model.reset_gpu(was_exclusive=self._has_evict_first_copies)
            self._switch(is_on=False)
            # The evict-first copies that the pool still has are now the only ones.
            for part in self._gpu.take_deferred() if self._has_evict_first_copies else ():
                self._refreshes += (one for one, _ in self.blocks.take_unordered(part, self.now))
            self._has_evict_first_copies, self.has_news = False, True
        self.choose_mode()

    def take_refreshes(self, started: Iterable[Record]) -> list[Refresh]:
        """Returns and clears this policy's own refreshes, which go after all others of a step.

        They make the pool evict a request's decode KV first, undo that, or restore priorities after
        ``reset_gpu``. The last refresh of a request in ``started`` is still to come, and would undo
        a change to its decode KV, so that change waits.
        """
        if due := self._dropped + self._model.take_dropped():
            ending = {one.run.number for one in started if one.run is not None}
            self._dropped = [one for one in due if one.number in ending]
            for dropped in due:
                if dropped.number not in ending:
                    self._give_up(dropped)
        refreshes, self._refreshes, self.has_news = self._refreshes, [], bool(due)
        return refreshes

    def _give_up(self, dropped: Dropped) -> None:
        """Proposes a refresh that has the pool evict a request's decode KV first, or undoes that.

        It restores ``dropped.priority`` if that is set. Otherwise, it also cancels the deferred
        stores of that KV, if decode KV is no longer stored.
        """
        groups, hashes = self._rules.groups, cast("Sequence[bytes]", dropped.hashes)
        indexes = [group.index for group in groups]
        if dropped.priority is not None:
            undone = Refresh.of_blocks(PrefixUse.IDLE, hashes, indexes, dropped.priority)
            self._refreshes.append(undone)
            return
        self._refreshes.append(Refresh.of_blocks(PrefixUse.SPARE, hashes, indexes))
        # While the model still stores decode KV on credit, the deferred store goes ahead.
        if self._gpu.has_deferred and not self._model.stores_decode_kv():
            self._gpu.cancel(hashes, groups)

    def _switch(self, *, is_on: bool) -> None:
        """Sets the exclusive mode, logs a change, and tells the engine whether to defer."""
        if is_on != self.is_exclusive:
            logger.info(
                "the pool is small for this traffic, so it now evicts copies of GPU blocks first"
                if is_on
                else "the pool keeps copies of GPU blocks again"
            )
        self.is_exclusive = is_on
        self._has_evict_first_copies |= is_on
        # A shutdown has no time for the GPU's whole cache, so a disk that writes all new KV gets it
        # at once.
        is_written = min(self._disk_ratios.values(), default=0.0) > 0
        self._gpu.defer_new_blocks(is_wanted=self.is_undersized and not is_written)
