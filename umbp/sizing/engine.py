# SPDX-License-Identifier: Apache-2.0
"""What ``umbp.retention`` sees of the engine in a replay. ``retention.engine`` explains it.

The model has one group of full attention, and each transfer ends at once.
"""

import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import attrs

from umbp.retention.engine import HashRange
from umbp.sizing.gpu import PrefixCache


@attrs.frozen
class _Group:
    block_tokens: int
    index: int = 0
    needs_all_blocks: bool = True
    is_state: bool = False
    drops_unit: bool = False


class DenseRules:
    """Implements ``PrefixRules``."""

    is_simple, is_fine, keys_per_unit, checkpoints = True, False, 1.0, None

    def __init__(self, block_tokens: int) -> None:
        self.hash_tokens, self.groups = block_tokens, [_Group(block_tokens)]

    def used_ranges(self, resumed_tokens: int, end_tokens: int) -> list[HashRange]:
        return [self.block_ends(None, end_tokens)]

    def block_ends(self, group: object, end_tokens: int) -> HashRange:
        return 0, 0, end_tokens // self.hash_tokens, 1

    def tail_counts(self) -> dict[int, int]:
        return {}


@attrs.define(eq=False)
class ReplayedRequest:
    """Implements ``Request``, and is its own ``Source``."""

    block_hashes: Sequence[bytes]
    local_tokens: int
    planned_tokens: int
    store_end_tokens: int
    request_id: str = ""
    generation: int = 1  # Only one request is open at a time.
    skips_stores: bool = False

    @property
    def source(self) -> "ReplayedRequest":
        return self


class Evicted(NamedTuple):
    """Implements ``Part``."""

    block_hashes: Sequence[bytes]
    block_ids: Sequence[int]
    group_index: int = 0


class ReplayedCache:
    """Implements ``GpuCache``. A request's table is its keys, and only deferred blocks have ids.

    A block gets its deferred store when it leaves the last ``unshared`` blocks that were used.
    ``longest`` is the most blocks of a request.
    """

    can_defer = sees_ahead = True

    def __init__(self, block_tokens: int, block_count: int, unshared: int, longest: int) -> None:
        self.block_tokens = block_tokens
        self.block_count, self.id_count = block_count, unshared + longest + 1
        self.defers = False
        self.cached: PrefixCache[bytes] = PrefixCache(unshared)
        self._deferred: dict[bytes, int] = {}
        self._free_ids = list(range(1, self.id_count))
        self._evicted_count, self._ahead = 0, block_count - unshared

    def use(self, keys: Sequence[bytes]) -> Evicted | None:
        """Caches a request's blocks, and returns those whose deferred store is due now."""
        evicted = self.cached.use(keys)
        self._evicted_count += len(evicted)
        due = list(filter(self._deferred.__contains__, evicted)) if self._deferred else []
        return Evicted(due, self._take(due)) if due else None

    def defer(self, keys: Sequence[bytes]) -> None:
        deferred, take_id = self._deferred, self._free_ids.pop
        for key in keys:
            if key not in deferred:
                deferred[key] = take_id()

    def _take(self, keys: Iterable[bytes]) -> list[int]:
        ids = list(map(self._deferred.pop, keys))
        self._free_ids += ids
        return ids

    @property
    def has_deferred(self) -> bool:
        return bool(self._deferred)

    def defer_new_blocks(self, *, is_wanted: bool) -> None:
        self.defers = is_wanted

    def defer_again(self, request: ReplayedRequest, table: object) -> bool:
        keys = request.block_hashes[: request.planned_tokens // self.block_tokens]
        self.defer(keys)
        return bool(keys)

    def defer_stored(self, request: object, parts: object) -> bool:
        return False  # Only a disk makes new blocks both stored and deferred.

    def still_deferred(self, block_hashes: Sequence[bytes], group: object) -> list[bytes]:
        return list(filter(self._deferred.__contains__, block_hashes))

    def cancel(self, block_hashes: Sequence[bytes], groups: object) -> None:
        self._take(self._deferred.keys() & block_hashes)

    def take_deferred(self) -> list[Evicted]:
        keys = list(self._deferred)
        return [Evicted(keys, self._take(keys))] if keys else []

    def may_store_again(self, request: object) -> bool:
        return True

    def settled_tokens(self, request: object, end_tokens: int) -> int:
        return end_tokens

    def blocks_of(self, request: ReplayedRequest) -> Sequence[bytes]:
        return request.block_hashes

    def block_ids(self, table: Sequence[bytes], group_index: int) -> list[int]:
        return list(map(self._deferred.get, table, itertools.repeat(0)))

    def watch(self, table: object) -> None:
        """Does nothing, because ``use`` sees every eviction."""

    def has_evicted(self) -> bool:
        return self._evicted_count > self._ahead

    def forget_evictions(self) -> None:
        self._evicted_count = 0
