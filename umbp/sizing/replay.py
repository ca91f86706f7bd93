# SPDX-License-Identifier: Apache-2.0
"""Replays a log with ``umbp.retention`` and the cache manager of backend ``memory``, without KV.

It plays the engine, for one request at a time, and decides nothing about what the pool keeps.
"""

from collections.abc import Sequence
from typing import Final

from umbp.backends.base import Prefix
from umbp.backends.cache.base import Chain
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.policies.priority import PriorityPolicy
from umbp.retention.engine import Ending, PoolBlocks
from umbp.retention.planner import Retention
from umbp.sizing.engine import DenseRules, Evicted, ReplayedCache, ReplayedRequest
from umbp.sizing.gpu import leading, unshared_blocks
from umbp.sizing.log import Log, Progress, quiet, tracked

UNLIMITED_BYTES: Final = 1 << 62

_OBJECT_BYTES: Final = 4096
"""Any size will do, because the pool holds no KV."""

_JOINED_SHARE: Final = 1 / 16
"""The largest part of the pool that the deferred stores of several prompts may take at once."""


def restored_tokens(  # noqa: PLR0913 - keyword-only
    log: Log,
    hits: Sequence[int],
    pool_bytes: int,
    block_bytes: int,
    *,
    gpu_tokens: int = 0,
    progress: Progress = quiet,
) -> int:
    """Returns how many tokens a pool restores. ``hits`` is the result of ``gpu_hits``.

    With ``gpu_tokens``, a pool that is too small keeps no copies of what the GPU has.
    """
    blocks = restored_blocks(log, hits, pool_bytes // block_bytes, gpu_tokens, progress)
    return sum(blocks) * log.block_tokens


def restored_blocks(
    log: Log, hits: Sequence[int], pool_blocks: int, gpu_tokens: int, progress: Progress
) -> list[int]:
    """Returns the blocks that each request gets from the pool."""
    size = log.block_tokens
    room = min(pool_blocks, sum(len(request.keys) for request in log.requests))
    if not room:
        return [0] * len(hits)
    longest = max(len(request.keys) for request in log.requests)
    gpu = ReplayedCache(size, gpu_tokens // size, unshared_blocks(log, gpu_tokens), longest)
    engine = _Engine(gpu, room, pool_blocks)
    blocks = []
    for request, hit in zip(tracked(log.requests, "replaying", progress), hits, strict=True):
        keys = request.keys[:]
        found = engine.load(keys[hit : log.reusable_blocks(request)])
        engine.run(keys, hit, hit + found, request.prompt_tokens)
        blocks.append(found)
    return blocks


class _Engine:
    """An engine and its pool. ``room`` is less than ``pool_blocks`` if the log cannot fill that."""

    def __init__(self, gpu: ReplayedCache, room: int, pool_blocks: int) -> None:
        self._gpu, self._block_tokens = gpu, gpu.block_tokens
        self._joined_max = room * _JOINED_SHARE
        self._manager = LocalManager(room * _OBJECT_BYTES, PriorityPolicy)
        self._manager.register([_OBJECT_BYTES])
        pool = PoolBlocks(pool_blocks, pool_blocks if gpu.block_count else 0)
        self._retention = Retention(DenseRules(gpu.block_tokens), gpu, pool, 1.0, lambda: 0.0)

    def load(self, keys: Sequence[bytes]) -> int:
        """Loads the blocks up to the first one that the pool lacks, and returns their number."""
        manager = self._manager
        if found := leading(manager.lookup(keys)):
            manager.complete_load(manager.prepare_load([Chain(keys[:found], _OBJECT_BYTES)]).ticket)
        return found

    def run(self, keys: Sequence[bytes], hit: int, resumed: int, prompt_tokens: int) -> None:
        """Runs a request that has ``hit`` blocks on the GPU, and computes from ``resumed``."""
        retention, size = self._retention, self._block_tokens
        prompt_end = min(prompt_tokens // size, len(keys))
        end = len(keys) if retention.policy.stores_decode_kv() else prompt_end
        request = ReplayedRequest(keys, hit * size, resumed * size, end * size)
        retention.queued(request, prompt_tokens)
        retention.admitted(request)
        retention.started(request, request.local_tokens)
        lost_end = self._refresh()
        if self._gpu.defers:
            self._gpu.defer([*keys[:lost_end], *keys[resumed:end]])
        else:
            self._store(keys, resumed, end)
            self._store(keys, 0, lost_end)
        request.planned_tokens = request.store_end_tokens
        retention.finished(request, Ending(keys, prompt_tokens, len(keys) * size))
        retention.ended(request, has_blocks=True)
        retention.drained(request)
        self._refresh()
        if (due := self._gpu.use(keys)) is not None:
            self._offload(due)

    def _offload(self, due: Evicted) -> None:
        """Runs deferred stores, and gives their blocks their priorities.

        An engine's steps reach these blocks a few at a time. One store for all is faster, and
        differs only if it takes a large part of the pool.
        """
        if is_joined := len(due.block_ids) <= self._joined_max:
            self._store(due.block_hashes[::-1], 0, len(due.block_ids))
        self._retention.offloaded([due])
        for one in self._retention.take_refreshes():
            if not is_joined and one.hashes[0] in due.block_hashes:
                self._store(one.hashes, 0, len(one.hashes))
            self._manager.refresh(Prefix(one.hashes, one.use, priority=one.priority))

    def _refresh(self) -> int:
        """Gives the pool its refreshes. Returns the end of the blocks to store again, or 0."""
        lost_end = 0
        for one in self._retention.take_refreshes():
            # With one group of full attention, a refresh names all its hashes.
            found = self._manager.refresh(Prefix(one.hashes, one.use, priority=one.priority))
            if one.check_id and not all(found):
                missing = [at for at, is_there in enumerate(found) if not is_there]
                refill = self._retention.lost(one.check_id, {0: missing})
                lost_end = refill.end_tokens // self._block_tokens if refill else 0
        return lost_end

    def _store(self, keys: Sequence[bytes], begin: int, end: int) -> None:
        if begin < end:
            chain = Chain(keys[begin:end], _OBJECT_BYTES, keys[begin - 1] if begin else None)
            self._manager.complete_store(self._manager.prepare_store([chain]).ticket)
