# SPDX-License-Identifier: Apache-2.0
"""Finds the hits of pools of all sizes in one pass, by stack distances (Mattson et al., 1970).

The pool evicts the lowest priority first, and priorities do not depend on its size. So a block is a
hit if the blocks with a higher priority leave room for it. ``learning`` gives the priorities,
and decides when a pool is exclusive, as in an engine. Then blocks on the GPU take no room. An
engine follows the better of two pools, with all outputs and with none, so each of them gets a pass.

The result is an estimate, because a real pool forgets the priority of a block that it evicts, and
takes time to change its mode. Tests compare it with ``replay``.
"""

import itertools
import math
from array import array
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from umbp.backends.base import Int64Array
from umbp.retention.learning import ReuseModel
from umbp.retention.learning.size_judge import Reuse, SizeJudge
from umbp.sizing.gpu import PrefixCache, unshared_blocks
from umbp.sizing.log import Log, PackedKeys, Progress, quiet, tracked


class _Pass(NamedTuple):
    """The runs of known blocks in all prompts, as columns, and how many blocks were stored.

    ``stored`` has the number of blocks that the pool gets of each request, and ``reuses`` what each
    has reused. Stored outputs lengthen the distances, so they change when a pool is exclusive.
    """

    requests: Int64Array
    lengths: Int64Array
    inclusive: Int64Array
    exclusive: Int64Array
    block_count: int
    stored: Sequence[int]
    reuses: Sequence[Reuse]


class _Counts:
    """Blocks by the rank of their priority, in a Fenwick tree. Rank 1 is evicted last."""

    def __init__(self, ranks: int) -> None:
        self._tree: list[float] = [0] * (ranks + 1)

    def add(self, rank: int, blocks: float) -> None:
        tree, end = self._tree, len(self._tree)
        while rank < end:
            tree[rank] += blocks
            rank += rank & -rank

    def before(self, rank: int) -> float:
        """Returns how many blocks are evicted later than those of this rank."""
        tree, total = self._tree, 0.0
        rank -= 1
        while rank:
            total += tree[rank]
            rank &= rank - 1
        return total


class HitCurve:
    """Restored tokens as a function of the pool's size. ``hits`` is the result of ``gpu_hits``.

    With ``is_lru``, the pool evicts the least recently used prompt, and the curve is exact.
    With ``engines``, the engine of each request keeps its own copy of the blocks, and loads the
    newest copy of any engine. The size is then that of all their pools together.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        log: Log,
        hits: Sequence[int],
        gpu_tokens: int,
        progress: Progress = quiet,
        *,
        is_lru: bool = False,
        engines: Sequence[int] = (),
    ) -> None:
        self._block_tokens = log.block_tokens
        self._gpu_blocks = gpu_tokens // log.block_tokens
        blocks, self.block_count = numbered_blocks(log)
        state_sizes = self._state_sizes(log)
        self._stores_twice = any(state_sizes)
        originals, original_count = blocks, self.block_count
        self.pool_count = max(engines, default=0) + 1
        if engines:
            blocks, self.block_count = _numbered(
                [own + original_count * one for own, one in zip(originals, engines, strict=True)]
            )
        wholes = [len(own) for own in blocks]
        prompts = [
            min(one.prompt_tokens // log.block_tokens, len(one.keys)) for one in log.requests
        ]
        self._passes = []
        for stored in [wholes] if prompts == wholes else [wholes, prompts]:
            priorities, reuses = [0.0] * len(blocks), [Reuse()] * len(blocks)
            if not is_lru:
                priorities, reuses = self._learn(
                    log, originals, state_sizes, progress, keeps_outputs=stored is wholes
                )
            order = np.argsort(priorities, kind="stable")
            ranks = (len(order) - np.argsort(order)).tolist()
            found = _newest_copies(originals, original_count, blocks) if engines else iter(blocks)
            stack = Stack(self.block_count, len(ranks), unshared_blocks(log, gpu_tokens))
            runs = array("q")
            for at, request in enumerate(tracked(log.requests, "replaying the pools", progress)):
                for run in self._runs(stack, next(found)[: log.reusable_blocks(request)], hits[at]):
                    runs.extend((at, *run))
                self._use(stack, at, blocks[at], ranks[at], stored[at])
            columns = np.array(runs, dtype=np.int64).reshape(-1, 4).T
            self._passes.append(_Pass._make((*columns, self._end_pass(stack), stored, reuses)))
        best = max(self._passes, key=lambda one: (one.lengths.sum(), -one.block_count))
        self.block_count, self._unlimited = best.block_count, int(best.lengths.sum())
        self.stored_blocks = best.stored

    @property
    def unlimited_tokens(self) -> int:
        """The tokens that an unlimited pool restores. This number is exact."""
        return self._unlimited * self._block_tokens

    def restored_tokens(self, pool_blocks: int) -> int:
        return int(self.restored_blocks(pool_blocks).sum()) * self._block_tokens

    def restored_blocks(self, pool_blocks: int) -> Int64Array:
        """Returns the blocks that each request gets from the pool."""
        pool_blocks = min(pool_blocks, self.block_count * self.pool_count)
        results = []
        for one in self._passes:
            judge, modes = SizeJudge(self._gpu_blocks, pool_blocks, self._stores_twice), []
            for reuse in one.reuses:
                modes.append(judge.is_exclusive)
                judge.observe(reuse)
            distances = np.where(np.array(modes)[one.requests], one.exclusive, one.inclusive)
            room_blocks = (pool_blocks - distances) // self.pool_count  # A run lies in one pool.
            found = self._part_in_pool(room_blocks, one.lengths)
            results.append(np.bincount(one.requests, found, len(one.stored)).astype(np.int64))
        return max(results, key=np.sum)

    def _learn(
        self,
        log: Log,
        blocks: Sequence[Int64Array],
        state_sizes: Sequence[float],
        progress: Progress,
        *,
        keeps_outputs: bool,
    ) -> tuple[list[float], list[Reuse]]:
        """Returns the priority of each request, and what it has reused."""
        model, priorities, reuses = ReuseModel(self._gpu_blocks, math.inf), [], []
        for request, own, size in zip(
            tracked(log.requests, "ranking prompts", progress), blocks, state_sizes, strict=True
        ):
            tokens, end = request.prompt_tokens, request.prompt_tokens // log.block_tokens
            prompt, output = own[:end].tolist(), own[end:].tolist()
            priorities.append(
                model.observe(prompt, output, is_kept=keeps_outputs, tokens=tokens, other_size=size)
            )
            reuses.append(model.reuse)
        return priorities, reuses

    def _state_sizes(self, log: Log) -> Sequence[float]:
        return [0] * len(log.requests)

    def _runs(self, stack: "Stack", blocks: Int64Array, hit: int) -> list[tuple[int, int, int]]:
        return list(stack.distances(blocks, hit))

    def _use(self, stack: "Stack", index: int, blocks: Int64Array, rank: int, stored: int) -> None:
        stack.use(blocks, rank, stored)

    def _end_pass(self, stack: "Stack") -> int:
        """Returns the room of all that a pass has stored."""
        return stack.stored_count

    def _part_in_pool(self, room_blocks: Int64Array, lengths: Int64Array) -> Int64Array:
        """Returns how much of each run a pool holds that has this room beyond its distance."""
        return room_blocks.clip(0, lengths)


class Stack:
    """All blocks so far, in the order of eviction. Each has the best rank of its requests."""

    def __init__(self, block_count: int, rank_count: int, gpu_blocks: int) -> None:
        self.stored_count = 0
        self._unseen = rank_count + 1
        self._ranks = np.full(block_count, self._unseen, dtype=np.int32)
        self._gpu: PrefixCache[int] = PrefixCache(gpu_blocks)
        self.counts = _Counts(rank_count)
        self._off_gpu = _Counts(rank_count)

    def distances(self, blocks: Int64Array, hit: int) -> Iterator[tuple[int, int, int]]:
        """Yields each run of known blocks after the first ``hit``.

        A run is (length, blocks that stay longer in an inclusive pool, and in an exclusive pool).
        """
        for rank, begin, end in self._runs(blocks):
            if end > hit:
                on_gpu = max(hit - begin, 0)
                inclusive = int(self.counts.before(rank)) + on_gpu
                yield end - begin - on_gpu, inclusive, int(self._off_gpu.before(rank))

    def use(self, blocks: Int64Array, new_rank: int, stored: int) -> None:
        """Runs a request. The GPU gets all its blocks, and the pool the first ``stored``."""
        listed, blocks = blocks.tolist(), blocks[:stored]
        on_gpu, kept = self._gpu.hit(listed), 0
        self.stored_count += int(np.count_nonzero(self._ranks[blocks] == self._unseen))
        for rank, begin, end in self._runs(blocks):
            if end > on_gpu:
                self._off_gpu.add(rank, max(begin, on_gpu) - end)
            if rank < new_rank:
                kept = end
            else:
                self.counts.add(rank, begin - end)
        self._ranks[blocks[kept:]] = new_rank
        self.counts.add(new_rank, len(blocks) - kept)
        evicted = np.array(self._gpu.use(listed), dtype=np.int64)
        for rank, begin, end in self._runs(evicted[self._ranks[evicted] != self._unseen]):
            self._off_gpu.add(rank, end - begin)

    def _runs(self, blocks: Int64Array) -> Iterator[tuple[int, int, int]]:
        """Yields (rank, begin, end) for neighbours of one rank, up to the first new block."""
        end = 0
        for rank, run in itertools.groupby(self._ranks[blocks].tolist()):
            if rank == self._unseen:
                return
            begin, end = end, end + len(list(run))
            yield rank, begin, end


def numbered_blocks(log: Log) -> tuple[list[Int64Array], int]:
    """Numbers the different keys from 0. Returns the blocks of each request, and their count."""
    lists = [
        np.frombuffer(keys.packed if isinstance(keys, PackedKeys) else b"".join(keys), np.int64)
        for keys in (request.keys for request in log.requests)
    ]
    return _numbered(lists)


def _numbered(lists: Sequence[Int64Array]) -> tuple[list[Int64Array], int]:
    # ``np.unique`` with its inverse would take five times the memory.
    known = np.concatenate([np.empty(0, np.int64), *lists])
    known.sort()
    known = known[np.append(True, known[1:] != known[:-1])[: len(known)]]
    return [known.searchsorted(keys) for keys in lists], len(known)


def _newest_copies(
    originals: Sequence[Int64Array], original_count: int, copies: Sequence[Int64Array]
) -> Iterator[Int64Array]:
    """Yields, for each request, the last copy of each of its blocks, or its own for a new block."""
    newest = np.full(original_count, -1)
    for original, own in zip(originals, copies, strict=True):
        yield np.where(newest[original] < 0, own, newest[original])
        newest[original] = own
