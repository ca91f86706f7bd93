# SPDX-License-Identifier: Apache-2.0
"""Which engines, ranks and pools a host has. Backends import these from ``umbp.backends.base``."""

from fractions import Fraction

import attrs


@attrs.frozen
class PoolSite:
    """Describes one of an engine's pools: the ranks that use it, its size and its host.

    Attributes:
        ranks: The ranks that use the pool. The first rank manages it.
        share: The pool's part of the engine's capacity. With these shares, all pools have room for
            equally many tokens, although pipeline stages may have different numbers of layers.
        host: The index of the pool's host among the engine's hosts. Rank 0 is on host 0.
    """

    ranks: tuple[int, ...]
    share: Fraction
    host: int = 0

    @classmethod
    def equal(cls, rank_count: int, *, has_one_pool: bool = False) -> tuple["PoolSite", ...]:
        """Returns equal pools for the ranks of one host, or one for all if it ``has_one_pool``."""
        if has_one_pool:
            return (cls(tuple(range(rank_count)), Fraction(1)),)
        return tuple(cls((rank,), Fraction(1, rank_count)) for rank in range(rank_count))


@attrs.frozen(kw_only=True)
class HostSite:
    """Describes an engine that is about to start, for ``Backend.check_host`` and ``footprint``.

    Attributes:
        has_workers: Whether the engine's workers will run on this host, and have opened no pool
            yet. If False, the state of this host says nothing about what the workers will find, so
            check only the values of options.
        load_async: The connector's option. If False, a forward pass waits for each load.
        engine_count: How many data-parallel engines start together on this host.
        pools: This host's pools, if the engine spans several hosts. Empty: this host has all ranks.
        kv_copies: How many ranks of an engine have the same KV, as with MLA. None if unknown.
    """

    rank_count: int
    engine_count: int = 1
    has_workers: bool = True
    load_async: bool = True
    pools: tuple[PoolSite, ...] = ()
    kv_copies: int | None = None

    @property
    def local_pools(self) -> tuple[PoolSite, ...]:
        """One engine's pools on this host."""
        return self.pools or PoolSite.equal(self.rank_count)

    @property
    def local_ranks(self) -> int:
        """How many ranks one engine has on this host."""
        return sum(len(one.ranks) for one in self.local_pools)

    @property
    def worker_count(self) -> int:
        """How many ranks all engines have on this host."""
        return self.local_ranks * self.engine_count

    @property
    def pool_share(self) -> Fraction:
        """What private pools take on this host, in times the capacity of one engine."""
        return sum((one.share for one in self.local_pools), Fraction()) * self.engine_count
