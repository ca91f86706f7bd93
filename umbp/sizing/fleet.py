# SPDX-License-Identifier: Apache-2.0
"""Replays a log on several engines, each with its own GPU, and on their pools."""

import functools
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

import attrs
import numpy as np

from umbp.backends.base import Int64Array
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.options import format_size
from umbp.sizing.curve import HitCurve
from umbp.sizing.disk_limits import BusyDisk
from umbp.sizing.gpu import gpu_hits
from umbp.sizing.log import Log, Progress
from umbp.sizing.replay import restored_blocks
from umbp.sizing.states import StateCurve, States, block_bytes, keep_states

ENOUGH: Final = 0.95
"""A pool is large enough if it restores this share of what an unlimited pool would restore."""


@attrs.frozen
class Served:
    """Requests after their GPU: the number of each in the whole log, its hit, and its states."""

    log: Log
    numbers: Sequence[int]
    hits: Sequence[int]
    states: Sequence[States]
    copying_engines: Sequence[int] = ()


def serve(
    log: Log, engines: Sequence[int], kv: PoolSizes, gpu_tokens: int, progress: Progress
) -> list[Served]:
    """Runs each request on the GPU of its engine. Returns the part of each engine that has one."""
    by_engine = defaultdict(list)
    for number, engine in enumerate(engines):
        by_engine[engine].append(number)
    parts = []
    for numbers in by_engine.values():
        own = Log(log.block_tokens, [log.requests[number] for number in numbers])
        if kv.state_bytes:
            own, hits, states = keep_states(own, kv, gpu_tokens, progress)
        else:
            hits, states = gpu_hits(own, gpu_tokens, progress), [{}] * len(numbers)
        parts.append(Served(own, numbers, hits, states))
    return parts


def joined(parts: Sequence[Served], *, has_copies: bool) -> Served:
    """Returns the requests as a shared pool sees them. It may have a copy for each engine."""
    rows = sorted(
        (*row, engine)
        for engine, part in enumerate(parts)
        for row in zip(part.numbers, part.log.requests, part.hits, part.states, strict=True)
    )
    numbers, requests, hits, states, engines = zip(*rows, strict=True)
    log = Log(parts[0].log.block_tokens, requests)
    return Served(log, numbers, hits, states, engines if has_copies else ())


def round_sizes(least_bytes: int) -> list[int]:
    """Returns 2, 3, 4, 6, 8 bytes and so on, until beyond this size."""
    return [half << power for power in range(least_bytes.bit_length() + 1) for half in (2, 3)]


@attrs.frozen(kw_only=True)
class Eviction:
    """How a pool evicts. An exclusive one adds to the ``beside_tokens`` of its GPU."""

    is_lru: bool = True
    beside_tokens: int = 0
    is_replayed: bool = False  # For LRU, the curve is exact already.


class Pools:
    """Pools of equal size, one for each part. Their tokens are added up, and divided by ``draws``.

    Attributes:
        unlimited_bytes: What the busiest pool would hold if it evicted nothing.
        all_bytes: The same for all pools together.
        draws: How often the parts hold each request.
        busiest_share: The largest share that one pool has of ``unlimited_tokens``.
    """

    def __init__(
        self,
        parts: Sequence[Served],
        kv: PoolSizes,
        eviction: Eviction,
        progress: Progress,
        draws: int = 1,
    ) -> None:
        self._parts, self._eviction, self._progress, self.draws = parts, eviction, progress, draws
        self._block_tokens = block_tokens = parts[0].log.block_tokens
        self._block_bytes = block_bytes(kv, block_tokens)
        self._curves = [self._curve(part, kv) for part in parts]
        self.gpu_tokens = sum(sum(part.hits) for part in parts) * block_tokens // draws
        self.unlimited_tokens = sum(curve.unlimited_tokens for curve in self._curves) // draws
        self.unlimited_bytes = max(curve.block_count for curve in self._curves) * self._block_bytes
        self.all_bytes = sum(one.block_count for one in self._curves) * self._block_bytes // draws
        most = max(curve.unlimited_tokens for curve in self._curves)
        self.busiest_share = min(most / max(self.unlimited_tokens, 1), 1)
        self._estimated = functools.cache(self._estimate)
        self._found = functools.cache(self._replay) if eviction.is_replayed else self._estimated

    def restored_blocks(self, size: int) -> list[Int64Array]:
        """Returns, for each pool, the blocks that each of its requests gets."""
        return self._found(size)

    def in_log_order(self, size: int) -> Int64Array:
        """Returns the blocks that each request of the log gets, one draw after the other."""
        numbers = np.concatenate([part.numbers for part in self._parts]).reshape(self.draws, -1)
        blocks = np.concatenate(self._found(size)).reshape(self.draws, -1)
        return np.take_along_axis(blocks, numbers.argsort(), axis=1).ravel()

    def restored(self, size: int) -> int:
        """Returns the tokens that all pools restore."""
        return self.tokens(self._found(size))

    def tokens(self, blocks: Iterable[Int64Array]) -> int:
        """Adds up the blocks of all pools' requests."""
        return sum(int(one.sum()) for one in blocks) * self._block_tokens // self.draws

    def steps(self, share: float = 1) -> list[int]:
        """Returns sizes such as 8, 12, 16 and 24 GiB. Only the last one is large enough.

        A pool holds ``share`` times the size.
        """
        if not self.unlimited_tokens:
            return []
        steps = round_sizes(int(self.unlimited_bytes * self._curves[0].pool_count / share))
        least = ENOUGH * self.unlimited_tokens
        last = bisect_left(
            steps, least, key=lambda size: self.tokens(self._estimated(int(size * share)))
        )
        while last + 1 < len(steps) and self.restored(int(steps[last] * share)) < least:
            last += 1
        while last and self.restored(int(steps[last - 1] * share)) >= least:
            last -= 1
        return steps[: last + 1]

    def disks(self) -> list[BusyDisk]:
        """Returns the disk behind each pool. They take much memory."""
        return [
            BusyDisk(part.log, part.hits, part.states, curve.stored_blocks, self._block_bytes)
            for part, curve in zip(self._parts, self._curves, strict=True)
        ]

    def _curve(self, part: Served, kv: PoolSizes) -> HitCurve:
        rest = self._eviction.beside_tokens, self._progress
        is_lru, engines = self._eviction.is_lru, part.copying_engines
        if kv.state_bytes:
            return StateCurve(
                part.log, part.hits, part.states, *rest, is_lru=is_lru, engines=engines, sizes=kv
            )
        return HitCurve(part.log, part.hits, *rest, is_lru=is_lru, engines=engines)

    def _estimate(self, size: int) -> list[Int64Array]:
        self._progress(f"comparing sizes: {format_size(size)}")
        blocks = size // self._block_bytes
        return [curve.restored_blocks(blocks) for curve in self._curves]

    def _replay(self, size: int) -> list[Int64Array]:
        def show(text: str) -> None:
            self._progress(f"{format_size(size)}, {text}")

        rest = size // self._block_bytes, self._eviction.beside_tokens, show
        return [np.array(restored_blocks(one.log, one.hits, *rest)) for one in self._parts]
