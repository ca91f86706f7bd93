# SPDX-License-Identifier: Apache-2.0
"""Replays a log for a model with recurrent state or sliding windows. Both are called states here.

Such a prompt resumes only where a state was kept: near the end of each prompt and of each
output that umbp keeps, and where a prompt leaves a prefix whose attention blocks are on the GPU or
in the pool. A window has a part beside each block that it covers, so that windows can overlap.
Sizes are in blocks of the log, and need not be whole.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import attrs
import numpy as np

from umbp.backends.base import Int64Array
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.connector.kv.windows import WindowCheckpoints
from umbp.sizing.curve import HitCurve, Stack, numbered_blocks
from umbp.sizing.gpu import PrefixCache, unshared_blocks
from umbp.sizing.log import Log, LoggedRequest, PackedKeys, Progress, quiet, tracked

States = dict[int, float]
"""The size of the parts of states that a request leaves, by the number of blocks up to them."""


def keep_states(
    log: Log, sizes: PoolSizes, gpu_tokens: int, progress: Progress = quiet
) -> tuple[Log, list[int], list[States]]:
    """Returns the log with only the blocks that are kept, and each request's GPU hit and states."""
    size, unit = log.block_tokens, sizes.unit_tokens
    span = _span(sizes, size)
    gpu: PrefixCache[bytes] = PrefixCache(gpu_tokens // size)
    # vLLM evicts a state first once a later one follows it, so only the last ones take room.
    cached: set[bytes] = set()
    latest: set[bytes] = set()
    requests, hits, kept = [], [], []
    replayed = tracked(log.requests, "replaying the GPU", progress)
    for request, question in zip(replayed, _questions(log, sizes), strict=True):
        keys = request.keys[: request.kv_tokens // unit * unit // size]
        reusable = keys[: log.reusable_blocks(request)]
        shared = len(reusable) if sizes.has_only_windows else gpu.hit(reusable)
        ends = (end for end in range(shared, 0, -1) if keys[end - 1] in cached)
        hit = next((end for end in ends if cached.issuperset(keys[max(end - span, 0) : end])), 0)
        fork = _fork(shared, sizes, size) if shared > hit and not sizes.has_only_windows else 0
        states = _states({*_positions(request, sizes), question, fork}, sizes, size)
        # vLLM itself keeps no window of an output.
        last = (request.prompt_tokens - 1) // unit * unit
        on_gpu = _states({last, fork}, sizes, size) if sizes.window_tokens else states
        cached.update(keys[end - 1] for end in on_gpu)
        if sizes.has_only_windows:
            used = sorted({*range(max(hit - span, 0) + 1, hit + 1), *on_gpu})
            evicted = gpu.use([keys[end - 1] for end in used])
        else:
            latest.difference_update(keys)
            latest.update(keys[end - 1] for end in sorted(on_gpu)[-span:])
            room = len(latest) * sizes.state_bytes // (span * block_bytes(sizes, size))
            evicted = gpu.use(keys, other_blocks=room)
        cached.difference_update(evicted)
        latest.difference_update(evicted)
        requests.append(attrs.evolve(request, keys=PackedKeys(b"".join(keys))))
        hits.append(hit)
        kept.append(states)
    return attrs.evolve(log, requests=requests), hits, kept


def block_bytes(sizes: PoolSizes, block_tokens: int) -> int:
    """Never 0, even for a model without attention, because blocks measure all sizes."""
    return max(sizes.attention_bytes * block_tokens, 1)


def _span(sizes: PoolSizes, size: int) -> int:
    """Returns how many parts a state has."""
    return max(-(-sizes.window_tokens // size), 1)


def _fork(shared_blocks: int, sizes: PoolSizes, size: int) -> int:
    """Returns the position of the state for a prompt that leaves another after these blocks."""
    return shared_blocks * size // sizes.block_tokens * sizes.block_tokens


def _rule(sizes: PoolSizes) -> WindowCheckpoints:
    """Returns the engines' rule for the checkpoints of a model with windows."""
    return WindowCheckpoints(sizes.unit_tokens, sizes.interval_tokens, sizes.slack_tokens, {})


def _questions(log: Log, sizes: PoolSizes) -> Iterator[int]:
    """Yields each request's checkpoint before a question, or 0, for a pool that loses nothing."""
    if not sizes.window_tokens:
        yield from [0] * len(log.requests)
        return
    blocks, count = numbered_blocks(log)
    rule, is_known = _rule(sizes), np.zeros(count, dtype=bool)
    for request, own in zip(log.requests, blocks, strict=True):
        known = int(np.count_nonzero(is_known[own])) * log.block_tokens
        yield rule.before_question(request.prompt_tokens, known)
        is_known[own] = True


def _positions(request: LoggedRequest, sizes: PoolSizes) -> Iterator[int]:
    """Yields the positions at which a request leaves a state, whatever the caches hold."""
    block, unit, prompt = sizes.block_tokens, sizes.unit_tokens, request.prompt_tokens
    end = request.kv_tokens if sizes.keeps_output_states else prompt
    if not sizes.window_tokens:
        yield (prompt - 1) // unit * unit
        if end // block > prompt // block:
            yield end // block * block
        return
    checkpoints = _rule(sizes)
    yield from checkpoints.of_prompt(prompt)
    yield from checkpoints.regular(0, end)
    # vLLM may have freed the last window's first blocks, but the prompt's window may cover them.
    last = checkpoints.floor(end)
    if end - last < sizes.window_block_tokens or last - sizes.window_tokens + unit <= prompt:
        yield last


def _states(positions: Iterable[int], sizes: PoolSizes, size: int) -> States:
    block, span, one_block = sizes.block_tokens, _span(sizes, size), block_bytes(sizes, size)
    states: States = defaultdict(float)
    for position in positions:
        end = position // size
        if sizes.window_tokens:
            ends = range(max(end - span, 0) + 1, end + 1)
            states.update(dict.fromkeys(ends, sizes.state_bytes / span / one_block))
        else:
            # A state inside a block needs its own copy of that block.
            attention = block * sizes.token_bytes if position % block else 0
            states[end] += (sizes.state_bytes + attention) / one_block
    states.pop(0, None)
    return states


class _Part(NamedTuple):
    """A part of a state. A pool with fewer than ``least_blocks`` has not got it."""

    rank: int
    size: float
    least_blocks: int = 0


class StateCurve(HitCurve):
    """A ``HitCurve`` for the results of ``keep_states``.

    A state has the rank of the last request that left it or resumed from it. The blocks before it
    stay at least as long, so the state alone decides a hit. But where a prompt leaves a prefix that
    the GPU lacks, only a pool that still has this prefix gets a state.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        log: Log,
        hits: Sequence[int],
        states: Sequence[States],
        gpu_tokens: int,
        progress: Progress = quiet,
        *,
        sizes: PoolSizes,
        is_lru: bool = False,
        engines: Sequence[int] = (),
    ) -> None:
        self._states, self._sizes = states, sizes
        self._span = _span(sizes, log.block_tokens)
        # An exclusive pool gives up only its copies of attention, and states share the GPU with it.
        lengths = [request.kv_tokens for request in log.requests]
        share = sum(lengths) * sizes.attention_bytes / max(sum(map(sizes.prompt_bytes, lengths)), 1)
        self._unshared = int(share * unshared_blocks(log, gpu_tokens))
        self._kept: dict[int, _Part] = {}
        # The states that the current request has only if it finds its prefix, and the room for it.
        self._found: tuple[States, int] = {}, 0
        super().__init__(log, hits, gpu_tokens, progress, is_lru=is_lru, engines=engines)

    def _state_sizes(self, log: Log) -> Sequence[float]:
        seen: set[bytes] = set()
        totals = []
        for request, states in zip(log.requests, self._states, strict=True):
            keys = request.keys[:]
            totals.append(sum(size for end, size in states.items() if keys[end - 1] not in seen))
            seen.update(keys[end - 1] for end in states)
        return totals

    def _runs(self, stack: Stack, blocks: Int64Array, hit: int) -> list[tuple[int, int, int]]:
        checkpoints = list(self._checkpoints(stack, blocks.tolist(), hit))
        ends = [*(end for end, _ in checkpoints), hit]
        self._found = self._after_prefix(stack, blocks, hit, ends[0])
        return [
            (end - begin, needed, max(needed - self._unshared, 1))
            for (end, needed), begin in zip(checkpoints, ends[1:], strict=True)
        ]

    def _checkpoints(
        self, stack: Stack, listed: Sequence[int], hit: int
    ) -> Iterator[tuple[int, int]]:
        """Yields the ends of hits, the longest first, each with the least pool that has it."""
        kept, best, best_rank = self._kept, math.inf, math.inf
        # A pool that has lost the last state may still have an earlier one with a better rank.
        for end in [end for end in range(len(listed), hit, -1) if listed[end - 1] in kept]:
            window = listed[max(end - self._span, 0) : end]
            if kept[window[-1]].rank >= best_rank or window[0] not in kept:
                continue
            parts = [kept[block] for block in window if block in kept]
            if len(parts) < len(window):
                continue
            rank, least = max(one.rank for one in parts), max(one.least_blocks for one in parts)
            needed = round(stack.counts.before(rank + 1))
            if least <= needed:
                best_rank = min(best_rank, rank)
            if (needed := max(needed, least)) < best:
                best = needed
                yield end, needed

    def _after_prefix(
        self, stack: Stack, blocks: Int64Array, hit: int, resumed: int
    ) -> tuple[States, int]:
        """Returns the states where a prompt resumes and forks, and the least pool with both."""
        size, runs = self._block_tokens, list(stack.distances(blocks, hit))
        shared = hit + sum(length for length, _, _ in runs)
        first = max(resumed - self._span, 0)
        window = enumerate(map(self._kept.get, blocks[first:resumed].tolist()), first + 1)
        states = {end: part.size for end, part in window if part}
        fork = _fork(shared, self._sizes, size)
        # Without full attention, only a stored window shows where prompts part.
        if fork // size > resumed and (
            not self._sizes.has_only_windows or blocks[fork // size - 1] in self._kept
        ):
            states |= _states([fork], self._sizes, size)
        # A pool that has lost the prefix gets a checkpoint before the question, which serves alike.
        sizes = self._sizes
        question = sizes.window_tokens and _rule(sizes).before_question(len(blocks) * size, 0)
        if not runs or 0 < question <= shared * size:
            return states, 0
        return states, runs[-1][0] + runs[-1][1]

    def _use(self, stack: Stack, index: int, blocks: Int64Array, rank: int, stored: int) -> None:
        super()._use(stack, index, blocks, rank, stored)
        listed, own = blocks[:stored].tolist(), self._states[index]
        found, least = self._found
        changes: defaultdict[int, float] = defaultdict(float)
        for end, size in (found | own).items():
            if end <= len(listed):
                old = self._kept.get(listed[end - 1], _Part(rank, 0))
                new = _Part(min(rank, old.rank), max(size, old.size), 0 if end in own else least)
                self._kept[listed[end - 1]] = new
                changes[old.rank] -= old.size
                changes[new.rank] += new.size
        for change in changes.items():
            stack.counts.add(*change)

    def _end_pass(self, stack: Stack) -> int:
        kept, self._kept = self._kept, {}
        return stack.stored_count + math.ceil(sum(one.size for one in kept.values()))

    def _part_in_pool(self, room_blocks: Int64Array, lengths: Int64Array) -> Int64Array:
        return np.where(room_blocks >= 0, lengths, 0)
