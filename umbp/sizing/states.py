# SPDX-License-Identifier: Apache-2.0
"""Replays a log for a model with recurrent state.

Such a prompt resumes only where a state was kept. vLLM keeps one near the end of each prompt, and
one where a prompt leaves a prefix whose attention blocks are on the GPU. umbp stores these, and the
state after each block of an answer that it keeps. Sizes are in blocks of the log, and need not be
whole.
"""

import math
from collections import defaultdict
from collections.abc import Sequence

import attrs
import numpy as np

from umbp.backends.base import Int64Array
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.sizing.curve import HitCurve, Stack
from umbp.sizing.gpu import PrefixCache, unshared_blocks
from umbp.sizing.log import Log, LoggedRequest, PackedKeys, Progress, quiet, tracked

States = dict[int, float]
"""The size of the states that a request leaves, by the number of blocks before them."""


def keep_states(
    log: Log, sizes: PoolSizes, gpu_tokens: int, progress: Progress = quiet
) -> tuple[Log, list[int], list[States]]:
    """Returns the log with only the blocks that are kept, and each request's GPU hit and states."""
    size, unit = log.block_tokens, sizes.unit_tokens
    gpu: PrefixCache[bytes] = PrefixCache(gpu_tokens // size)
    # vLLM evicts a state first once a later one follows it, so only the last ones take room.
    cached: set[bytes] = set()
    latest: set[bytes] = set()
    requests, hits, kept = [], [], []
    for request in tracked(log.requests, "replaying the GPU", progress):
        keys = request.keys[: request.kv_tokens // unit * unit // size]
        shared = gpu.hit(keys[: log.reusable_blocks(request)])
        hit = next((end for end in range(shared, 0, -1) if keys[end - 1] in cached), 0)
        states = _states(request, shared * size if shared > hit else 0, sizes, size)
        cached.update(keys[end - 1] for end in states)
        latest.difference_update(keys)
        latest.update(keys[end - 1] for end in sorted(states)[-1:])
        room = len(latest) * sizes.state_bytes // block_bytes(sizes, size)
        evicted = gpu.use(keys, other_blocks=room)
        cached.difference_update(evicted)
        latest.difference_update(evicted)
        requests.append(attrs.evolve(request, keys=PackedKeys(b"".join(keys))))
        hits.append(hit)
        kept.append(states)
    return attrs.evolve(log, requests=requests), hits, kept


def block_bytes(sizes: PoolSizes, block_tokens: int) -> int:
    """Never 0, even for a model without attention, because blocks measure all sizes."""
    return max(sizes.token_bytes * block_tokens, 1)


def _states(request: LoggedRequest, shared_tokens: int, sizes: PoolSizes, size: int) -> States:
    block, unit, prompt = sizes.block_tokens, sizes.unit_tokens, request.prompt_tokens
    positions = {(prompt - 1) // unit * unit, shared_tokens // block * block}
    if sizes.keeps_answer_states:
        positions.update(range((prompt // block + 1) * block, request.kv_tokens + 1, block))
    states: States = defaultdict(float)
    for position in positions:
        # A state inside a block needs its own copy of that block.
        attention = block * sizes.token_bytes if position % block else 0
        states[position // size] += (sizes.state_bytes + attention) / block_bytes(sizes, size)
    states.pop(0, None)
    return states


class StateCurve(HitCurve):
    """A ``HitCurve`` for the results of ``keep_states``.

    A state has the rank of the last request that left it or resumed from it. The blocks before it
    stay at least as long, so the state alone decides a hit.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        log: Log,
        hits: Sequence[int],
        states: Sequence[States],
        gpu_tokens: int,
        progress: Progress = quiet,
        *,
        is_lru: bool = False,
        engines: Sequence[int] = (),
    ) -> None:
        self._states = states
        self._unshared = unshared_blocks(log, gpu_tokens)
        # The rank and the size of the states after a block.
        self._kept: dict[int, tuple[int, float]] = {}
        self._dropped_size = 0.0
        super().__init__(log, hits, gpu_tokens, progress, is_lru=is_lru, engines=engines)
        self.block_count += math.ceil(
            self._dropped_size + sum(one[1] for one in self._kept.values())
        )

    def _state_sizes(self, log: Log) -> Sequence[float]:
        return [sum(one.values()) for one in self._states]

    def _runs(self, stack: Stack, blocks: Int64Array, hit: int) -> list[tuple[int, int, int]]:
        listed = blocks.tolist()
        ends = [end for end in range(len(listed), hit, -1) if listed[end - 1] in self._kept]
        runs: list[tuple[int, int, int]] = []
        best = None
        # A pool that has lost the last state may still have an earlier one with a better rank.
        for end, begin in zip(ends, [*ends[1:], hit], strict=False):
            rank = self._kept[listed[end - 1]][0]
            if best is None or rank < best:
                best, needed = rank, round(stack.counts.before(rank + 1))
                runs.append((0, needed, max(needed - self._unshared, 1)))
            runs[-1] = (runs[-1][0] + end - begin, *runs[-1][1:])
        return runs

    def _use(self, stack: Stack, index: int, blocks: Int64Array, rank: int) -> None:
        super()._use(stack, index, blocks, rank)
        listed, states = blocks[: self._lessons[index].stored_blocks].tolist(), self._states[index]
        used = {listed[end - 1]: size for end, size in states.items() if end <= len(listed)}
        if (resumed := next(filter(self._kept.__contains__, reversed(listed)), None)) is not None:
            used[resumed] = 0
        for block, new_size in used.items():
            old_rank, old_size = self._kept.get(block, (rank, 0))
            self._kept[block] = min(rank, old_rank), max(new_size, old_size)
            stack.counts.add(old_rank, -old_size)
            stack.counts.add(*self._kept[block])

    def _drop(self, stack: Stack, blocks: Int64Array) -> None:
        super()._drop(stack, blocks)
        for block in self._kept.keys() & blocks.tolist():
            rank, size = self._kept.pop(block)
            stack.counts.add(rank, -size)
            self._dropped_size += size

    def _part_in_pool(self, spare_blocks: Int64Array) -> Int64Array:
        return np.where(spare_blocks >= 0, self._lengths, 0)
