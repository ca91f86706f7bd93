# SPDX-License-Identifier: Apache-2.0
"""Says which shard of each KV cache group a rank holds, and which ranks share a pool.

A block has one object for each *shard*. Usually, each rank holds a shard of its own. But ranks may
hold equal bytes, as with MLA or with more ranks than KV heads. They then keep one object, with the
key of the first of them. So a key names the same bytes whether or not other ranks store copies.
A pipeline stage holds no shard of a group in which it has no layers.
"""

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from fractions import Fraction
from functools import partial
from itertools import compress
from typing import Any, TypeAlias

import attrs

from umbp.backends.base import Backend, PoolSite, SharedBackend, TransferPart
from umbp.backends.lookup.local import Contains
from umbp.connector import vllm_compat
from umbp.errors import ConfigError
from umbp.keys import split_prefix, with_rank

_Shards: TypeAlias = Mapping[int, tuple[int | None, ...]]


@attrs.frozen
class GroupKV:
    """What a rank holds of one group. ``copies`` neighbouring ranks hold the same bytes."""

    token_bytes: Fraction
    copies: int
    is_state: bool


@attrs.frozen
class RankKV:
    """Where a rank runs, and the cacheable groups in which it has layers."""

    host: Hashable
    groups: Mapping[int, GroupKV]
    is_replicated: bool = False

    @property
    def has_state(self) -> bool:
        return any(group.is_state for group in self.groups.values())

    @classmethod
    def of(
        cls,
        vllm_config: Any,
        kv_cache_config: Any,
        host: Hashable = None,
        head_copies: Mapping[str, int] | None = None,
    ) -> "RankKV":
        """Describes a worker's groups, from its configurations.

        ``head_copies`` is the result of ``vllm_compat.heads.head_copies`` for its models.
        """
        copies = vllm_compat.group_copies(vllm_config, kv_cache_config, head_copies or {})
        groups = {}
        for index, group in vllm_compat.own_groups(kv_cache_config).items():
            tokens = vllm_compat.tokens_per_block(group, vllm_config.parallel_config)
            groups[index] = GroupKV(
                Fraction(vllm_compat.block_bytes(group), tokens),
                copies.get(index, 1),
                vllm_compat.group_kind(group).is_state,
            )
        return cls(host, groups, vllm_compat.ranks_hold_equal_kv(vllm_config, kv_cache_config))


@attrs.frozen
class Topology:
    """How an engine's KV is spread over its ranks. It is equal in the scheduler and all workers.

    Attributes:
        replicated_groups: Indexes of the groups of which the whole engine keeps one copy.
        is_replicated: Whether all groups are replicated attention. The manifest has this value.
        has_one_pool: Whether all ranks share the pool of rank 0.
        shards: The shard of each rank, by group. In other groups, each rank has its own.
        pools: With a server, each rank has a share of its pool.
    """

    rank_count: int = 1
    replicated_groups: frozenset[int] = frozenset()
    is_replicated: bool = False
    has_one_pool: bool = False
    shards: _Shards = attrs.field(hash=False)
    pools: tuple[PoolSite, ...] = attrs.field()

    @shards.default
    def _replicated_shards(self) -> _Shards:
        return dict.fromkeys(self.replicated_groups, (0,) * self.rank_count)

    @pools.default
    def _equal_pools(self) -> tuple[PoolSite, ...]:
        return PoolSite.equal(self.rank_count, has_one_pool=self.has_one_pool)

    @classmethod
    def of_ranks(cls, ranks: Sequence[RankKV], backend: type[Backend], options: Any) -> "Topology":
        """Returns which ranks share objects and pools, given each rank's KV and the backend.

        Raises ``ConfigError`` for pipeline stages whose layers umbp or the backend cannot serve.
        """
        _require_findable(ranks, backend)
        ranks = _with_usable_copies(ranks, backend, options)
        count = len(ranks)
        if backend.pool_in_worker:
            reach = managers = _firsts(
                (one.host, rank - rank % _pool_width(one)) for rank, one in enumerate(ranks)
            )
        else:
            reach, managers = (0,) * count, tuple(range(count))
        groups = sorted({index for one in ranks for index in one.groups})
        shards = {index: _shards(ranks, index, reach) for index in groups}
        pools = _pools(ranks, managers, shards)
        shards = {index: row for index, row in shards.items() if row != tuple(range(count))}
        replicated = frozenset(index for index, row in shards.items() if set(row) == {0})
        is_replicated = ranks[0].is_replicated and bool(replicated)
        return cls(count, replicated, is_replicated, len(pools) == 1 < count, shards, pools)

    @property
    def host_count(self) -> int:
        return len({one.host for one in self.pools})

    def pool_of(self, rank: int) -> PoolSite:
        return next(one for one in self.pools if rank in one.ranks)

    def manages_pool(self, rank: int) -> bool:
        """Returns whether a rank answers lookups and runs refreshes for its pool."""
        return not any(rank in one.ranks[1:] for one in self.pools)

    def is_first_on_host(self, rank: int) -> bool:
        host = self.pool_of(rank).host
        return rank == next(one.ranks[0] for one in self.pools if one.host == host)

    def shard(self, group_index: int, rank: int) -> int | None:
        """Returns the rank whose keys name a group's objects that ``rank`` loads, or None if none.

        That is ``rank`` itself, or the first rank with which it shares these bytes.
        """
        row = self.shards.get(group_index)
        return rank if row is None else row[rank]

    def copies(self, rank: int) -> int:
        """Returns the fewest ranks that share the objects of one of this rank's shared groups."""
        rows = (row for row in self.shards.values() if row[rank] is not None)
        return min((row.count(row[rank]) for row in rows), default=1)

    def shards_of(self, group_index: int) -> tuple[int, ...]:
        """Returns the ranks that have an object of their own for each block of a group."""
        return tuple(one for one in range(self.rank_count) if self.shard(group_index, one) == one)

    def shards_by_group(self) -> dict[int, tuple[int, ...]]:
        """Returns, by group, the ranks that have their own objects. Omits groups where all do."""
        return {index: self.shards_of(index) for index in self.shards}

    def shards_beside(self, group_index: int, rank: int) -> list[int]:
        """Returns the other ranks of the pool that ``rank`` manages with own objects of a group."""
        others = next((one.ranks[1:] for one in self.pools if one.ranks[0] == rank), ())
        return [one for one in others if self.shard(group_index, one) == one]

    def own_run(self, part: TransferPart, rank: int, job_id: int) -> TransferPart:
        """Returns the share of a store's blocks that a rank copies, if ranks have equal bytes.

        Otherwise, that is all of ``part``. Each rank takes consecutive blocks. They become
        neighbours in the pool, so a load needs few copies. ``job_id`` rotates the shares, for jobs
        of few blocks.
        """
        row = self.shards.get(part.group_index)
        if row is None:
            return part
        copies, count = row.count(row[rank]), len(part.keys)
        turn = (row[:rank].count(row[rank]) + job_id) % copies
        begin, end = turn * count // copies, (turn + 1) * count // copies
        return attrs.evolve(
            part,
            keys=part.keys[begin:end],
            block_ids=part.block_ids[begin:end],
            parent=part.keys[begin - 1] if begin else part.parent,
        )

    def for_lookups(self, contains: Contains, rank: int = 0) -> Contains:
        """Wraps ``contains``, so that a key is found only if all ranks of the pool have their part.

        Each call must have keys of one group, and of ``rank``, which manages the pool. If that rank
        has no layer of the group, all keys count as found.
        """
        return partial(self._contains_all, contains, rank) if self.shards else contains

    def _contains_all(
        self, contains: Contains, rank: int, keys: Sequence[bytes]
    ) -> Sequence[bool] | bytes:
        if not keys:
            return ()
        _, group_index, _ = split_prefix(keys[0])
        if self.shard(group_index, rank) is None:
            return b"\1" * len(keys)
        found = contains(keys)
        if not (shards := self.shards_beside(group_index, rank)):
            return found
        present = list(found)
        # Few positions have a recurrent state, so the first shard rules out nearly all keys.
        others = [
            (index, with_rank(keys[index], shard))
            for index in compress(range(len(keys)), present)
            for shard in shards
        ]
        if others:
            indexes, other_keys = zip(*others, strict=True)
            for index, is_there in zip(indexes, contains(other_keys), strict=True):
                present[index] = present[index] and is_there and max(present[index], is_there)
        return bytes(present) if isinstance(found, bytes) else list(map(bool, present))


def _require_findable(ranks: Sequence[RankKV], backend: type[Backend]) -> None:
    groups = {index for one in ranks for index in one.groups}
    advice = "lower --pipeline-parallel-size, or move layers with VLLM_PP_LAYER_PARTITION"
    for rank, one in enumerate(ranks):
        if groups and not one.groups:
            raise ConfigError(
                f"the pipeline stage of rank {rank} has no layer with a KV cache; {advice}"
            )
        # vLLM 0.35 ends steps where it can keep a state only if the first pipeline stage has one.
        if one.has_state and not ranks[0].has_state:
            raise ConfigError(
                f"rank {rank} has recurrent state, and the first pipeline stage has none; {advice}"
            )
        lacking = groups - one.groups.keys()
        if lacking and not (backend.pool_in_worker or backend.follows_shards):
            raise ConfigError(
                f"the pipeline stage of rank {rank} has no layer of KV cache group {min(lacking)}, "
                f"and {backend.__name__} looks up every group on every rank; {advice}"
            )


def _with_usable_copies(
    ranks: Sequence[RankKV], backend: type[Backend], options: Any
) -> Sequence[RankKV]:
    """Returns ``ranks`` with ``copies`` set to 1 where the backend needs each rank's own object."""
    keeps_one = backend.keeps_one_copy(options)
    if keeps_one and backend.follows_shards:
        return ranks
    # Other backends know only copies that the whole engine shares.
    if issubclass(backend, SharedBackend):
        keeps_one = keeps_one and (ranks[0].is_replicated or backend.finds_replicated_groups)
    else:
        keeps_one = keeps_one and len({one.host for one in ranks}) == 1

    def usable(group: GroupKV) -> GroupKV:
        return group if keeps_one and group.copies == len(ranks) else attrs.evolve(group, copies=1)

    return [
        attrs.evolve(one, groups={index: usable(group) for index, group in one.groups.items()})
        for one in ranks
    ]


def _pool_width(rank: RankKV) -> int:
    """Returns how many neighbouring ranks share one pool, because they have equal attention KV.

    Every rank must register all of a shared pool. A small state is not worth that.
    """
    return math.lcm(*(group.copies for group in rank.groups.values() if not group.is_state))


def _firsts(values: Iterable[Hashable]) -> tuple[int, ...]:
    """Returns, for each rank's value in ``values``, the first rank with an equal value."""
    first: dict[Hashable, int] = {}
    return tuple(first.setdefault(value, rank) for rank, value in enumerate(values))


def _shards(ranks: Sequence[RankKV], index: int, reach: Sequence[int]) -> tuple[int | None, ...]:
    """Returns, for each rank, the rank in its keys of group ``index``. None: it lacks the group.

    Ranks with an equal ``reach`` can load each other's objects.
    """
    groups = [one.groups.get(index) for one in ranks]
    firsts = _firsts(
        group and (reach[rank], group.copies, rank // group.copies)
        for rank, group in enumerate(groups)
    )
    return tuple(first if group else None for first, group in zip(firsts, groups, strict=True))


def _pools(
    ranks: Sequence[RankKV], managers: Sequence[int], shards: _Shards
) -> tuple[PoolSite, ...]:
    stored = [
        sum(
            group.token_bytes / shards[index].count(shards[index][rank])
            for index, group in one.groups.items()
        )
        or 1
        for rank, one in enumerate(ranks)
    ]
    hosts = list(dict.fromkeys(one.host for one in ranks))
    pools = []
    for first in dict.fromkeys(managers):
        members = tuple(rank for rank, manager in enumerate(managers) if manager == first)
        share = Fraction(sum(stored[rank] for rank in members), sum(stored))
        pools.append(PoolSite(members, share, hosts.index(ranks[first].host)))
    return tuple(pools)
