# SPDX-License-Identifier: Apache-2.0
"""Lazy offload: stores a block when vLLM is about to reuse it, not when it is computed.

vLLM keeps free blocks in a queue, in the order in which it will reuse them. umbp looks at the front
of this queue for blocks whose store was deferred, pins them and stores them. A pinned block leaves
the queue and keeps its hash, so requests can share it. After the store, umbp puts the block back.

A *deferred store* is only a record of a block's id and hash. umbp stores the block only if it still
has this hash in vLLM's cache. So an outdated record never makes umbp store wrong KV.
"""

import itertools
import logging
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import attrs
from vllm.v1.core.kv_cache_utils import (
    get_block_hash,
    get_group_id,
    make_block_hash_with_group_id,
)

from umbp.connector.kv.hits import Group
from umbp.connector.scheduler.block_pool import cached_keys, is_idle
from umbp.connector.scheduler.views import Request
from umbp.connector.vllm_compat import (
    blocks_of_longest_request,
    can_insert_free_blocks,
    insert_free_blocks,
    release_text,
)
from umbp.fsm import Core, LeasePart, ReuseNeared, TransferLease
from umbp.retention.deferral import STEPS_AHEAD, look_ahead

logger = logging.getLogger(__name__)

_QUIET_STEPS_MAX: Final = 1024
"""The most steps without a search of the queue, even if it seems unchanged. umbp cannot notice if a
block without a hash has left the queue and come back within one step. It is also the number of
admissions between two sweeps for outdated deferred stores."""

_LOAD_DECAY: Final = 0.9
"""The factor by which each load shrinks the remembered size of the largest recent load. umbp looks
that many blocks further ahead in vLLM's free queue."""


def step_blocks(groups: Iterable[Group], step_tokens: int) -> int:
    """Estimates how many free blocks vLLM needs for a step of ``step_tokens`` tokens.

    The estimate is too low for a step that has many short requests or loads many blocks.
    """
    return sum(
        group.start_blocks if group.is_state else -(-step_tokens // group.block_tokens) + 1
        for group in groups
    )


def pin_budget(vllm_config: Any, kv_cache_config: Any) -> int:
    """Returns how many blocks umbp may pin and still leave enough for the longest request.

    If umbp pinned more blocks for a store that hangs, the longest request could never start.
    """
    blocks = int(kv_cache_config.num_blocks)
    # The null block, and the blocks that vLLM keeps free when it admits a request.
    needed = 1 + int(vllm_config.scheduler_config.watermark * blocks)
    for group in kv_cache_config.kv_cache_groups:
        needed += blocks_of_longest_request(group, vllm_config) + 1
    return max(0, blocks - needed)


@attrs.define
class LazyCounters:
    """Counters of lazy offload since startup. ``reporting.metric_table`` explains them."""

    lazy_blocks_seen: int = 0
    lazy_blocks_left_no_room: int = 0
    lazy_blocks_left_limit: int = 0


class LazyStores:
    """Keeps the deferred stores, and starts each when vLLM is about to reuse its block.

    umbp stores the blocks that vLLM may reuse in the next few steps. While stores are running, umbp
    looks fewer steps ahead. Otherwise, slow stores would pin more and more blocks. A store starts
    when the caller gives the ``ReuseNeared`` event from one of these methods to the core.

    Args:
        step_blocks: About how many free blocks vLLM takes in one step.
        always: Whether ``lazy_offload`` is on. If not, only the exclusive mode defers stores.
        frees_wait: Whether vLLM frees a block only after the last step that uses it has run.

    Attributes:
        is_pool_undersized: Whether the pool is exclusive and still too small. New blocks then get
            deferred stores even without ``always``, because the pool would evict early copies.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        core: Core,
        block_pool: Any,
        step_blocks: int,
        *,
        groups: Sequence[Group] = (),
        always: bool = True,
        frees_wait: bool = False,
    ) -> None:
        self._core = core
        self._frees_wait = frees_wait
        self._pool = block_pool
        self._groups = groups
        self._has_state = any(group.is_state for group in groups)
        self._always = always
        self._step = step_blocks
        self.is_pool_undersized = False
        self.counters = LazyCounters()

        # ---- What to store. Only these fields decide whether a store is right.
        # Ids of blocks whose store was deferred, by vLLM's hash with its group.
        self._deferred: dict[bytes, int] = {}
        # The epoch of the deferred stores. After a reset, their KV must not be stored.
        self._epoch = core.epoch

        # ---- How far to look ahead. Too far stores blocks in vain, and too near loses some.
        # A load takes all its blocks at once, so the largest recent one adds to the depth.
        self._load_blocks = 0
        # How deep into the queue a request reaches that waits for stores in this step.
        self._wanted = 0
        # Whether a request waited in the last step, but no store began or ran. It does not wait
        # again.
        self._waited_in_vain = False
        # How many deferred stores are running. Their blocks come back to the front, so they count
        # as searched. While one runs, a request may wait for it even if there is no room for
        # another.
        self._open_stores = 0

        # ---- When to search again. A search walks vLLM's queue, which costs too much for each
        # step. If one of these fields is outdated, that costs a search or a miss.
        # The *cursor* is the block that ends one step's worth of blocks which need no store. While
        # it is free and keeps this hash, vLLM has not used these up.
        self._cursor: Any = None
        self._cursor_hash: bytes | None = None
        # The last block of the queue, if the last search reached it. New ones come behind it.
        self._last: Any = None
        # Hits take blocks from anywhere in the queue, which the cursor does not show. These count
        # the blocks that hits may have taken since the last search, and that the present request
        # may take.
        self._hit_blocks = self._asked_hit_blocks = 0
        # Steps without a search. See ``_QUIET_STEPS_MAX``.
        self._quiet_steps = 0
        # The last search of ``unstored_depth`` that found nothing, and the free blocks then. A
        # full engine asks about the same request in every step.
        self._cleared: tuple[int, int, int] | None = None

        # ---- Tidying up.
        # The first block that the last search did not reach or could not store. Stored blocks go
        # back before it, so that vLLM reuses them first.
        self._beyond: Any = None
        # Admissions so far. They time the sweep for outdated records while ``defer`` is not called.
        self._admissions = 0

    @property
    def defers(self) -> bool:
        """Whether the stores of new blocks wait until vLLM is about to reuse the blocks."""
        return (self._always or self.is_pool_undersized) and self._core.may_defer()

    @property
    def sees_ahead(self) -> bool:
        """Whether umbp may look at least two steps' blocks ahead in vLLM's free queue.

        If not, vLLM often overwrites blocks before their deferred stores begin.
        """
        return 2 * self._step <= look_ahead(self._step, 0, self._pool.num_gpu_blocks)

    @property
    def has_deferred(self) -> bool:
        """Whether any deferred store is recorded. vLLM may already have reused its block."""
        return bool(self._deferred)

    def unstored_depth(self, request: Request, local_tokens: int, load_tokens: int) -> int:
        """Returns how far into vLLM's free queue umbp should store before a request is admitted.

        That is the number of queued blocks that the request would reach, if it would overwrite one
        with a deferred store. Returns 0 if it would not, or if waiting for a store cannot help.
        ``local_tokens`` is its hit on the GPU. A load of ``load_tokens`` takes all its blocks at
        once, so it can outrun any look-ahead.
        """
        self._follow_epoch()
        self._asked_hit_blocks = self._blocks_for(local_tokens)
        loaded, free = self._blocks_for(load_tokens), self._pool.get_num_free_blocks()
        computed = self._blocks_for(request.num_tokens - local_tokens - load_tokens)
        # The request's later steps cannot wait, and an exclusive pool has evicted its copies.
        count = loaded + min(computed, self._step * (1 if self._always else STEPS_AHEAD))
        search = (count, local_tokens, free)
        # ``loaded`` may be too high for windows and states, so it cannot show that vLLM refuses.
        least = sum(
            -(-load_tokens // one.block_tokens) for one in self._groups if one.needs_all_blocks
        )
        if least > free or search == self._cleared:
            return 0
        has_room = free > self._kept_free(self._core.reserved_blocks)
        may_begin = has_room and not self._waited_in_vain and not self._core.decline_lazy(1)
        if not (self._open_stores or may_begin):
            return 0
        own = request.block_hashes[: local_tokens // self._core.limits.hash_tokens]
        depth = self._depth_to_store(count, set(own))
        self._cleared = None if depth else search
        return depth

    def want(self, depth: int) -> None:
        """Makes the next ``due`` search the free queue ``depth`` deep, for a waiting request."""
        self._wanted = depth

    def admitted(self, load_tokens: int) -> None:
        """Updates the look-ahead after vLLM has admitted a request that loads ``load_tokens``.

        A large load makes later searches deeper. Hits take blocks from anywhere in the free queue,
        so enough of them force a new search. Now and then, this also drops outdated deferred
        stores.
        """
        self._cleared = None
        self._hit_blocks += self._asked_hit_blocks
        if self._hit_blocks >= self._step:
            self._cursor = None
        self._admissions += 1
        if self._admissions % _QUIET_STEPS_MAX == 0 and not self.defers:
            self._drop_stale()  # A single record would keep the searches going.
        if load_tokens:
            earlier = int(self._load_blocks * _LOAD_DECAY)
            self._load_blocks = max(earlier, self._blocks_for(load_tokens))

    def _blocks_for(self, tokens: int) -> int:
        """Returns about how many GPU blocks a request needs for ``tokens``, in all groups."""
        count = 0
        for group in self._groups:
            blocks = -(-tokens // group.block_tokens)
            count += min(blocks, group.start_blocks or group.max_blocks or blocks)
        return count

    def _depth_to_store(self, count: int, own: set[bytes]) -> int:
        """Returns how many blocks of the free queue vLLM passes to allocate ``count`` new ones.

        Returns 0 if none of the allocated blocks has a deferred store. Blocks with the request's
        ``own`` hashes are its hit, so they add to the depth, but are not overwritten.
        """
        depth, is_stored = 0, True
        for block in self._pool.free_block_queue.iter_blocks_after(None):
            if not count:
                break
            depth += 1
            if not (own and block.block_hash and get_block_hash(block.block_hash) in own):
                count -= 1
                is_stored = is_stored and self._deferred_hash(block) is None
        return 0 if is_stored else depth

    def defer(self, parts: Iterable[LeasePart]) -> None:
        """Records a deferred store for each block, to begin just before vLLM reuses the block."""
        self._follow_epoch()
        for part in parts:
            group = itertools.repeat(part.group_index)
            keys = map(make_block_hash_with_group_id, part.block_hashes, group)
            self._deferred.update(zip(keys, part.block_ids, strict=True))
        if len(self._deferred) > 2 * self._pool.num_gpu_blocks:
            self._drop_stale()

    def last_step(self) -> int:
        """Returns the number of the step for which a deferred store that begins now must wait."""
        return self._core.steps.last_writer(has_state=self._has_state, frees_wait=self._frees_wait)

    def still_deferred(self, block_hashes: Sequence[bytes], group: Group) -> list[bytes]:
        """Returns the hashes whose block in ``group`` still waits for its deferred store."""
        keys = map(make_block_hash_with_group_id, block_hashes, itertools.repeat(group.index))
        return list(itertools.compress(block_hashes, map(self._deferred.__contains__, keys)))

    def cancel(self, block_hashes: Sequence[bytes], groups: Iterable[Group]) -> None:
        """Cancels the deferred stores of these hashes in these groups."""
        for group in groups:
            for block_hash in block_hashes:
                self._deferred.pop(make_block_hash_with_group_id(block_hash, group.index), None)

    def take_deferred(self) -> tuple[LeasePart, ...]:
        """Cancels all deferred stores, and returns their blocks by group."""
        self._follow_epoch()
        return self._parts(list(self._deferred.items()))

    def due(self, reserved_blocks: int) -> ReuseNeared | None:
        """Returns an event that starts the deferred stores near the front of vLLM's free queue.

        Returns None if there are none, or if no block may be pinned. With ``always``, the stores
        leave ``reserved_blocks`` free for admitted requests, and one step's blocks besides. Call
        this once in each step.
        """
        self._follow_epoch()
        wanted, self._wanted = self._wanted, 0
        self._waited_in_vain = wanted > 0 and not self._open_stores
        if not self._deferred or (not wanted and self._is_quiet()):
            return None
        found = self._look(wanted)
        if not found:
            return None
        room = self._room(reserved_blocks, len(found))
        if room < len(found):
            # Search again next time, and put stored blocks back before the first remaining block.
            self._cursor = None
            self._beyond = self._pool.blocks[found[room][1]]
        if room <= 0:
            return None
        self._open_stores, self._waited_in_vain = self._open_stores + 1, False
        return ReuseNeared(self._parts(found[:room]))

    def early(self, block_ids: Iterable[int]) -> Iterator[ReuseNeared]:
        """Yields an event that starts the deferred stores of these blocks now, up to the pin limit.

        Call this before a preemption, after which vLLM frees the blocks and reuses them at once.
        """
        self._follow_epoch()
        blocks = (self._pool.blocks[block_id] for block_id in block_ids)
        found = [(key, one.block_id) for one in blocks if (key := self._deferred_hash(one))]
        if found and (room := self._core.lazy_room()):
            self._open_stores += 1
            yield ReuseNeared(self._parts(found[:room]))

    def rest(self) -> Iterator[ReuseNeared]:
        """Yields events that start the deferred stores of all free blocks, as before a shutdown."""
        # What vLLM would keep longest comes last, so that a small pool keeps it, too.
        return self._stores_of(self._pool.free_block_queue.iter_blocks_after(None))

    def flush(self) -> Iterator[ReuseNeared]:
        """Yields events that start all deferred stores, also of blocks in use.

        No step may be writing KV.
        """
        if self._deferred:
            in_use = [block for block in self._pool.blocks if block.ref_cnt]
            yield from self.rest()
            yield from self._stores_of(in_use)
            self._deferred.clear()

    def _stores_of(self, blocks: Iterable[Any]) -> Iterator[ReuseNeared]:
        """Yields events that start the deferred stores of these blocks, one step's worth in each.

        Yields nothing while vLLM's cache may have KV from before a reset.
        """
        self._follow_epoch()
        if self._core.local_cache_is_stale:
            return
        found = [(key, one.block_id) for one in blocks if (key := self._deferred_hash(one))]
        self._beyond = None
        for begin in range(0, len(found), self._step):
            self._open_stores += 1
            yield ReuseNeared(self._parts(found[begin : begin + self._step]))

    def put_back(self, lease: TransferLease) -> None:
        """Moves the blocks of a finished deferred store back to the front of vLLM's free queue.

        vLLM has put them at the end, as if a request had just used them. They go before the blocks
        that are not stored yet, so that vLLM reuses them first.
        """
        self._open_stores -= 1
        queue, beyond = self._pool.free_block_queue, self._beyond
        blocks = [self._pool.blocks[block] for part in lease.parts for block in part.block_ids]
        free = list(filter(is_idle, blocks))
        for block in free:
            queue.remove(block)
        if beyond is None or beyond.ref_cnt or beyond.prev_free_block is None:
            queue.prepend_n(free)
        else:
            insert_free_blocks(queue, free, beyond)

    def _is_quiet(self) -> bool:
        """Returns whether the queue's front is probably unchanged since umbp last searched it."""
        cursor = self._cursor
        queue = self._pool.free_block_queue
        if (
            cursor is not None
            and not cursor.ref_cnt
            and cursor.block_hash == self._cursor_hash
            and (self._last is None or queue.fake_free_list_tail.prev_free_block is self._last)
            and self._quiet_steps < _QUIET_STEPS_MAX
        ):
            self._quiet_steps += 1
            return True
        self._quiet_steps = 0
        return False

    def _look(self, wanted: int) -> list[tuple[bytes, int]]:
        """Searches the front of vLLM's free queue for deferred stores, and records how far.

        The search covers a few steps' blocks, or ``wanted`` blocks if that is more, less those that
        open stores pin. Returns (hash with group id, block id) for each block to store, in the
        order of the queue.
        """
        ahead = look_ahead(self._step, self._load_blocks, self._pool.num_gpu_blocks)
        target = max(self._step, ahead, wanted)
        # Other stores pin blocks that will not come back to the front of the queue.
        pinned = self._core.pinned_blocks if self._open_stores else 0
        depth = max(self._step, target + self._step - pinned)
        queue = self._pool.free_block_queue
        blocks = list(itertools.islice(queue.iter_blocks_after(None), depth))
        found, stored = [], 0
        self._cursor, self._hit_blocks = None, 0
        for block in blocks:
            key = self._deferred_hash(block)
            if key is not None:
                found.append((key, block.block_id))
                continue
            stored += 1
            if stored == self._step:
                self._cursor, self._cursor_hash = block, block.block_hash
        beyond = blocks[-1].next_free_block if blocks else queue.fake_free_list_tail
        is_whole = beyond is queue.fake_free_list_tail
        self._beyond = None if is_whole else beyond
        self._last = beyond.prev_free_block if is_whole else None
        self.counters.lazy_blocks_seen += len(blocks)
        return found

    def _deferred_hash(self, block: Any) -> bytes | None:
        """Returns the hash, with its group id, under which a block has a deferred store.

        Returns None if it has no such store, or if vLLM no longer caches it under that hash.
        """
        for key in cached_keys(self._pool, block):
            if self._deferred.get(key) == block.block_id:
                return key
        return None

    def _kept_free(self, reserved_blocks: int) -> int:
        """Returns how many free blocks no store may pin: ``reserved_blocks`` and one step's blocks.

        Without ``always``, returns 0. An exclusive pool has evicted its copies, so requests should
        rather wait than overwrite blocks.
        """
        return reserved_blocks + self._step if self._always else 0

    def _room(self, reserved_blocks: int, wanted: int) -> int:
        """Returns how many blocks deferred stores may pin now, by free blocks and pin limit.

        If that is less than ``wanted``, adds the difference to the metric of the tighter limit.
        """
        free = int(self._pool.get_num_free_blocks()) - self._kept_free(reserved_blocks)
        limit = self._core.lazy_room()
        room = max(0, min(free, limit))
        if room < wanted and limit <= free:
            self.counters.lazy_blocks_left_limit += wanted - room
        elif room < wanted:
            self.counters.lazy_blocks_left_no_room += wanted - room
        return room

    def _parts(self, found: Sequence[tuple[bytes, int]]) -> tuple[LeasePart, ...]:
        """Removes these deferred stores from the records, and returns their blocks by group."""
        by_group: dict[int, dict[bytes, int]] = {}
        for key, block_id in found:
            del self._deferred[key]
            group_index = get_group_id(key)
            by_group.setdefault(group_index, {})[get_block_hash(key)] = block_id
        return tuple(
            LeasePart(index, tuple(blocks), tuple(blocks.values()))
            for index, blocks in sorted(by_group.items())
        )

    def _follow_epoch(self) -> None:
        """Cancels all deferred stores after a cache reset, whose old KV must not be stored."""
        if self._core.epoch != self._epoch:
            self._epoch = self._core.epoch
            self._deferred.clear()

    def _drop_stale(self) -> None:
        """Cancels the deferred stores of blocks that vLLM has reused."""
        blocks = self._pool.blocks
        self._deferred = {
            key: block_id
            for key, block_id in self._deferred.items()
            if key in cached_keys(self._pool, blocks[block_id])
            # vLLM gives loaded blocks their hashes a step later.
            or (blocks[block_id].ref_cnt and blocks[block_id].block_hash is None)
        }


def open_lazy_stores(  # noqa: PLR0913 - keyword-only
    core: Core,
    groups: Sequence[Group],
    block_pool: Any,
    step_tokens: int | None,
    *,
    always: bool = True,
    frees_wait: bool = False,
) -> LazyStores | None:
    """Returns the engine's ``LazyStores``, or None if the engine cannot defer stores.

    ``step_tokens`` is the most tokens in a step, or None if umbp never defers. The model's windows
    and the vLLM release may also rule deferring out, which logs a warning if the user has asked for
    it (``always``).
    """
    if step_tokens is None:
        return None
    if always and any(group.margin_tokens for group in groups):
        logger.warning(
            "option lazy_offload is true and is ignored: a restore needs blocks below the sliding "
            "window, which vLLM does not cache; blocks are stored when they are computed"
        )
        return None
    if not can_insert_free_blocks(block_pool):
        if not always:
            return None
        logger.warning(
            "option lazy_offload is true and is ignored: umbp does not know the queue of free "
            "blocks of vLLM %s; blocks are stored when they are computed",
            release_text(),
        )
        return None
    blocks = step_blocks(groups, step_tokens)
    return LazyStores(core, block_pool, blocks, groups=groups, always=always, frees_wait=frees_wait)
