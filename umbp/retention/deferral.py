# SPDX-License-Identifier: Apache-2.0
"""When a *deferred store* begins, and which priority its blocks get in the pool.

Such a store waits until the engine is about to reuse its block, long after its request has ended.
"""

import itertools
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np

from umbp.prefix_use import PrefixUse
from umbp.retention.engine import Blocks, GpuCache, Part, PrefixRules
from umbp.retention.proposals import Refresh

STEPS_AHEAD: Final = 4
"""umbp stores the free blocks that the engine may reuse within this many steps."""

_SHARE: Final = 4
"""umbp looks ahead in the engine's free queue by at most ``1 / _SHARE`` of all blocks."""


def look_ahead(step: int, load: int, capacity: int) -> int:
    """Returns how much of the front of the engine's free queue to store.

    ``step`` is what one step takes from that queue, ``load`` what a large load takes at once, and
    ``capacity`` the size of the GPU KV cache, all in one unit.
    """
    return min(STEPS_AHEAD * step + load, capacity // _SHARE)


class Ranked(NamedTuple):
    """A refresh of neighbouring blocks with one priority, and the hash index of the first."""

    refresh: Refresh
    hash_index: int


class BlockPriorities:
    """Keeps each GPU block's priority until that block's deferred store."""

    def __init__(self, rules: PrefixRules, gpu: GpuCache) -> None:
        self._rules = rules
        self._gpu = gpu
        # For each GPU block: its priority, or NaN, and the index of its hash in its prompt.
        self._priorities = np.full(gpu.id_count, np.nan)
        self._hash_indexes = np.zeros(gpu.id_count, dtype=np.int64)

    def note(self, table: Blocks, shared_tokens: int, priority: float) -> None:
        """Records a finished request's priority for each of its GPU blocks of full attention.

        Does nothing while no store is deferred. The blocks of the first ``shared_tokens`` were a
        hit on the GPU, and keep a higher priority if they have one.
        """
        if not self._gpu.has_deferred:
            return
        for group in self._rules.groups:
            if group.needs_all_blocks:
                ids = np.array(self._gpu.block_ids(table, group.index), dtype=np.int64)
                self._priorities[ids[shared_tokens // group.block_tokens :]] = priority
                # A shared block must stay for as long as any block after it.
                self._priorities[ids] = np.fmax(self._priorities[ids], priority)
                step = group.block_tokens // self._rules.hash_tokens
                self._hash_indexes[ids] = np.arange(1, len(ids) + 1) * step - 1

    def take(self, part: Part, now: int) -> Iterator[Ranked]:
        """Yields refreshes that give blocks their recorded priorities, or else ``now``.

        ``part`` has the blocks in the engine's order of eviction. A record is used only once.
        """
        return self._take(part.group_index, part.block_hashes, list(part.block_ids), now)

    def take_unordered(self, part: Part, now: int) -> Iterator[Ranked]:
        """Like ``take``, but sorts the blocks: by rising priority, and each prompt from its end."""
        ids = np.array(part.block_ids)
        order = np.lexsort((-self._hash_indexes[ids], self._priorities[ids]))
        hashes = [part.block_hashes[at] for at in order]
        return self._take(part.group_index, hashes, ids[order].tolist(), now)

    def _take(
        self, group_index: int, hashes: Sequence[bytes], ids: list[int], now: int
    ) -> Iterator[Ranked]:
        priorities = self._priorities[ids]
        priorities[np.isnan(priorities)] = now
        self._priorities[ids] = np.nan
        cuts = [0, *((priorities[1:] != priorities[:-1]).nonzero()[0] + 1).tolist(), len(ids)]
        for begin, end in itertools.pairwise(cuts):
            run, priority = hashes[begin:end][::-1], float(priorities[begin])
            refresh = Refresh.of_blocks(PrefixUse.IDLE, run, [group_index], priority)
            yield Ranked(refresh, int(self._hash_indexes[ids[end - 1]]))
