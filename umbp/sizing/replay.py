# SPDX-License-Identifier: Apache-2.0
"""Replays a log on the cache manager and the eviction policy of backend ``memory``, without KV.

It makes the calls that the connector makes in an engine, for one request at a time.
"""

import itertools
from collections.abc import Sequence
from typing import Final, cast

from umbp.backends.base import Prefix, PrefixUse
from umbp.backends.cache.base import Chain
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.policies.priority import PriorityPolicy
from umbp.retention.learning import ReuseModel
from umbp.sizing.gpu import PrefixCache, leading, unshared_blocks
from umbp.sizing.log import Log, Progress, quiet, tracked

UNLIMITED_BYTES: Final = 1 << 62

_OBJECT_BYTES: Final = 4096
"""Any size will do, because the pool holds no KV."""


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
    pool = _Pool(room, pool_blocks, gpu_tokens // size, unshared_blocks(log, gpu_tokens))
    blocks = []
    for request, hit in zip(tracked(log.requests, "replaying", progress), hits, strict=True):
        keys = request.keys[:]
        found = pool.load(keys[hit : log.reusable_blocks(request)])
        pool.run(keys, hit, hit + found, request.prompt_tokens // size, request.prompt_tokens)
        blocks.append(found)
    return blocks


class _Pool:
    """The pool, and the part of the connector that decides what to store in it.

    ``room`` is less than ``pool_blocks`` if the log cannot fill the pool.
    """

    def __init__(self, room: int, pool_blocks: int, gpu_blocks: int, unshared: int) -> None:
        self._manager = LocalManager(room * _OBJECT_BYTES, PriorityPolicy)
        self._manager.register([_OBJECT_BYTES])
        # As in an engine, only a pool that can be exclusive gives up outputs.
        self._model = ReuseModel(gpu_blocks, gpu_blocks and pool_blocks, capacity=pool_blocks)
        self._gpu: PrefixCache[bytes] = PrefixCache(unshared)
        # Blocks to store before the GPU drops them, with their priorities.
        self._deferred: dict[bytes, float] = {}

    def load(self, keys: Sequence[bytes]) -> int:
        """Loads the blocks up to the first one that the pool lacks, and returns their number."""
        manager = self._manager
        if found := leading(manager.lookup(keys)):
            manager.complete_load(manager.prepare_load([Chain(keys[:found], _OBJECT_BYTES)]).ticket)
        return found

    def run(
        self, keys: Sequence[bytes], hit: int, resumed: int, prompt_end: int, tokens: int
    ) -> None:
        """Runs a request that has ``hit`` blocks on the GPU, and computes from ``resumed``."""
        model, refresh, deferred = self._model, self._manager.refresh, self._deferred
        is_exclusive, defers = model.is_exclusive, model.is_too_small
        has_lost, keeps_output = False, model.stores_decode_kv()
        on_gpu, keys = keys, keys if keeps_output else keys[:prompt_end]
        if is_exclusive:
            refresh(Prefix(keys[:resumed], PrefixUse.SPARE))
        elif hit:
            has_lost = not all(refresh(Prefix(keys[:hit], PrefixUse.RUNNING)))
        if not defers:
            self._store(keys, resumed, prompt_end)
            self._store(keys, 0, hit if has_lost else 0)
            self._store(keys, prompt_end, len(keys))
        prompt, said = keys[:prompt_end], on_gpu[prompt_end:]
        priority = model.observe(prompt, said, is_kept=keeps_output, tokens=tokens, on_gpu=hit)
        refresh(
            Prefix(keys, PrefixUse.SPARE if is_exclusive else PrefixUse.IDLE, priority=priority)
        )
        for key in keys if is_exclusive else deferred.keys() & keys:
            deferred[key] = max(priority, deferred.get(key, priority))
        self._give_up_outputs()
        evicted = filter(deferred.__contains__, self._gpu.use(on_gpu))
        for earned, run in itertools.groupby(evicted, deferred.pop):
            due = list(run)[::-1]
            self._store(due, 0, len(due))
            refresh(Prefix(due, PrefixUse.IDLE, priority=earned))

    def _give_up_outputs(self) -> None:
        for dropped in self._model.take_dropped():
            output = cast("Sequence[bytes]", dropped.hashes)
            if dropped.priority is not None:
                self._manager.refresh(Prefix(output, PrefixUse.IDLE, priority=dropped.priority))
                continue
            self._manager.refresh(Prefix(output, PrefixUse.SPARE))
            if not self._model.stores_decode_kv():
                for key in output:
                    self._deferred.pop(key, None)

    def _store(self, keys: Sequence[bytes], begin: int, end: int) -> None:
        if begin < end:
            chain = Chain(keys[begin:end], _OBJECT_BYTES, keys[begin - 1] if begin else None)
            self._manager.complete_store(self._manager.prepare_store([chain]).ticket)
