# SPDX-License-Identifier: Apache-2.0
"""Says which shard of each KV cache group a rank holds, and which rank stores which blocks.

Tensor parallelism splits most groups, so a block has one object for each rank. A *replicated*
group, such as MLA, has the same bytes on all ranks. Its blocks have one object, with the key of
rank 0. This object is the same whether or not other ranks store copies, too.
"""

from collections.abc import Sequence
from functools import partial
from itertools import compress
from typing import Any

import attrs

from umbp.backends.base import Backend, SharedBackend, TransferPart
from umbp.backends.lookup.local import Contains
from umbp.connector import vllm_compat
from umbp.keys import split_prefix, with_rank


@attrs.frozen
class Topology:
    """How an engine's KV is spread over its ranks. It is equal in the scheduler and all workers.

    Attributes:
        replicated_groups: Indexes of the groups of which the backend keeps one copy.
        is_replicated: Whether all groups are replicated attention. The manifest has this value.
        has_one_pool: Whether the ranks share the pool of rank 0, for all groups.
    """

    rank_count: int = 1
    replicated_groups: frozenset[int] = frozenset()
    is_replicated: bool = False
    has_one_pool: bool = False

    @classmethod
    def of(
        cls, vllm_config: Any, kv_cache_config: Any, backend: type[Backend], options: Any
    ) -> "Topology":
        """Returns the topology of an engine whose backend has these options."""
        rank_count = vllm_config.parallel_config.world_size
        if not backend.keeps_one_copy(options):
            return cls(rank_count)
        replicated = vllm_compat.replicated_groups(vllm_config, kv_cache_config)
        groups = kv_cache_config.kv_cache_groups
        is_replicated = vllm_compat.ranks_hold_equal_kv(vllm_config, kv_cache_config)
        if issubclass(backend, SharedBackend):
            is_used = is_replicated or backend.finds_replicated_groups
        else:
            # Every rank must register all of a shared pool. A small state is not worth that.
            is_used = not all(vllm_compat.state_modes(groups[index]) for index in replicated)
        if not replicated or not is_used:
            return cls(rank_count)
        return cls(rank_count, replicated, is_replicated, backend.pool_in_worker)

    @property
    def pool_count(self) -> int:
        """How many ranks have a pool of their own, or a share of a server's pool."""
        return 1 if self.has_one_pool else self.rank_count

    def shard_count(self, group_index: int) -> int:
        """Returns how many objects a block of a group has."""
        return 1 if group_index in self.replicated_groups else self.rank_count

    def shard(self, group_index: int, rank: int) -> int:
        """Returns which object of a block a rank loads. Keys have this number as their rank."""
        return 0 if group_index in self.replicated_groups else rank

    def own_run(self, part: TransferPart, rank: int, job_id: int) -> TransferPart:
        """Returns the blocks of a store that a rank copies.

        Each rank takes consecutive blocks of a replicated group. They become neighbours in the
        pool, so a load needs few copies. The ranks take turns with jobs of very few blocks.
        """
        if part.group_index not in self.replicated_groups:
            return part
        turn, count = (rank + job_id) % self.rank_count, len(part.keys)
        begin, end = turn * count // self.rank_count, (turn + 1) * count // self.rank_count
        return attrs.evolve(
            part,
            keys=part.keys[begin:end],
            block_ids=part.block_ids[begin:end],
            parent=part.keys[begin - 1] if begin else part.parent,
        )

    @property
    def has_shards_in_one_pool(self) -> bool:
        """Whether the pool of rank 0 also has objects with the keys of other ranks."""
        return self.has_one_pool and not self.is_replicated

    def other_shards(self, key: bytes) -> list[bytes]:
        """Takes the key of a block's first object, and returns the keys of its other objects."""
        _, group_index, _ = split_prefix(key)
        return [with_rank(key, shard) for shard in range(1, self.shard_count(group_index))]

    def for_lookups(self, contains: Contains) -> Contains:
        """Wraps ``WorkerPool.contains``, so that a shared pool answers for all ranks."""
        return partial(self._contains_all, contains) if self.has_shards_in_one_pool else contains

    def _contains_all(self, contains: Contains, keys: Sequence[bytes]) -> list[bool] | bytes:
        present = list(found := contains(keys))
        # Few positions have a recurrent state, so the first shard rules out nearly all keys.
        others = [
            (place, key)
            for place in compress(range(len(keys)), present)
            for key in self.other_shards(keys[place])
        ]
        if others:
            places, other_keys = zip(*others, strict=True)
            for place, is_there in zip(places, contains(other_keys), strict=True):
                present[place] = present[place] and is_there and max(present[place], is_there)
        return bytes(present) if isinstance(found, bytes) else list(map(bool, present))
