# SPDX-License-Identifier: Apache-2.0
"""Options that several backends have, such as the capacity of a pool in host memory."""

from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.job_runner import TRANSFER_THREADS_MAX
from umbp.backends.records import HostSite, PoolSite, WorkerSite
from umbp.errors import ConfigError
from umbp.machine import numa
from umbp.machine.checks import check_room
from umbp.machine.footprint import Footprint
from umbp.machine.limits import memory_limits
from umbp.machine.machine import Machine
from umbp.options import format_size, option

DEFAULT_TOTAL_CAPACITY_BYTES: Final = 4 << 30
"""The size of a pool that a program opens without a size. An engine chooses one."""
CHOSEN_SIZE: Final = (
    "Without a size, umbp takes twice the GPUs' KV cache, within their share of the host's memory."
)
_CAPACITY_BYTES_MIN: Final = 64 << 10
"""The smallest plausible pool of a rank. With every common model, one KV block takes more."""


def transfer_threads_option() -> Any:
    """Declares the option ``transfer_threads``."""
    return option(
        1,
        help="How many threads of each rank load KV. As many other threads store KV.",
        minimum=1,
        maximum=TRANSFER_THREADS_MAX,
    )


def queue_limit_option() -> Any:
    """Declares the option ``queue_limit``."""
    return option(
        4096,
        help="How many stores and loads may wait on each rank. umbp skips any further ones.",
        minimum=1,
    )


def dedup_option(further: str = "") -> Any:
    """Declares the option ``dedup_tp_replicated_kv``. ``further`` is appended to the help text."""
    return option(
        True,
        help="Keep one copy of each block for tensor-parallel ranks that hold the same KV, as "
        f"with MLA or more ranks than KV heads.{further}",
    )


@attrs.frozen(kw_only=True)
class PoolOptions:
    """Options of a pool in host memory."""

    total_capacity_bytes: int | None = option(
        None,
        help="The size of the pool in host memory, summed over all ranks and hosts of an engine. "
        f"{CHOSEN_SIZE}",
        unit="bytes",
        minimum=1,
    )
    capacity_bytes: int | None = option(
        None,
        help="The size of each rank's pool in host memory. Give either this or "
        "total_capacity_bytes.",
        unit="bytes",
        minimum=1,
    )
    transfer_threads: int = transfer_threads_option()
    queue_limit: int = queue_limit_option()
    numa_node: int | None = option(
        None,
        help="The preferred NUMA node for the pool's memory. With null, each page goes to the node "
        "of the CPU that first uses it.",
        minimum=0,
    )
    prefault: bool = option(
        False,
        help="Touch all pool memory at start, instead of when it is first used. On a GPU, "
        "backend `memory` always does this.",
    )

    def __attrs_post_init__(self) -> None:
        if self.capacity_bytes is not None and self.total_capacity_bytes is not None:
            raise ConfigError(
                f"option capacity_bytes is {format_size(self.capacity_bytes)} and option "
                f"total_capacity_bytes is {format_size(self.total_capacity_bytes)}; remove one of "
                "them"
            )

    def footprint(self, site: HostSite) -> Footprint:
        """Returns what the pools of a host's engines take. Subclasses add what is their own."""
        name, given, _ = self._share(1)
        is_sized = self.capacity_bytes is not None or self.total_capacity_bytes is not None
        engine_bytes = self.bytes_of(site.local_pools) * is_sized
        return Footprint(
            site,
            engine_bytes * site.engine_count,
            option=name,
            scale=Fraction(site.worker_count) if self.capacity_bytes else site.pool_share,
            option_bytes=given * is_sized,
            total=self._describe_host(engine_bytes, site) if is_sized else "",
            resize=lambda size: attrs.evolve(self, total_capacity_bytes=size, capacity_bytes=None),
            needs_size=not is_sized,
            numa_node=self.numa_node,
        )

    def require_numa_node(self) -> None:
        """Raises ``ConfigError`` if this machine lacks the NUMA node in option ``numa_node``."""
        if self.numa_node is None:
            return
        nodes = limits.nodes if (limits := memory_limits()) else numa.read_nodes(Path("/"))
        if self.numa_node not in nodes.ids:
            raise ConfigError(
                f"option numa_node is {self.numa_node}, but /{numa.FOLDER} has no such node; name "
                "one that it has"
            )

    def share_bytes(self, rank_count: int) -> int:
        """Returns the capacity of one rank. Does not check whether this machine has the memory.

        Raises ``ConfigError`` if the capacity is obviously a mistake, such as 32 bytes.
        """
        name, given, capacity = self._share(rank_count)
        if capacity < _CAPACITY_BYTES_MIN:
            raise ConfigError(
                f"option {name} is {format_size(given)}, which holds no KV; write a size such as "
                '"32GiB"'
            )
        return capacity

    def _share(self, rank_count: int) -> tuple[str, int, int]:
        """Returns (name of the option that sets the capacity, its value, one rank's capacity)."""
        if self.capacity_bytes is not None:
            return "capacity_bytes", self.capacity_bytes, self.capacity_bytes
        name = "total_capacity_bytes"
        given = self.total_capacity_bytes or DEFAULT_TOTAL_CAPACITY_BYTES
        return name, given, given // rank_count

    def capacity_at(self, site: WorkerSite) -> int:
        """Returns the capacity of a worker's pool, or raises ``ConfigError`` if memory is short.

        All pools of the worker's host together must not be larger than its memory. This pool must
        also fit into the memory that is available now.
        """

        def footprint(*pools: PoolSite) -> Footprint:
            copies = len(site.pool.ranks)
            return self.footprint(
                HostSite(rank_count=site.rank_count, pools=pools, kv_copies=copies)
            )

        own, machine = footprint(site.pool), attrs.evolve(Machine.here(), memory=memory_limits())
        # Other ranks may have taken their memory or their huge pages already.
        on_host = attrs.evolve(footprint(*site.pools_on_host), huge_page_count=own.huge_page_count)
        for problem in check_room(on_host, machine, own.size_bytes):
            raise ConfigError(str(problem))
        return self.bytes_of([site.pool])

    def bytes_of(self, pools: Sequence[PoolSite]) -> int:
        """Returns the capacity of some pools together."""
        if self.capacity_bytes is not None:
            return sum(self.capacity_bytes * len(one.ranks) for one in pools)
        total = self.total_capacity_bytes or DEFAULT_TOTAL_CAPACITY_BYTES
        return sum(int(total * one.share) for one in pools)

    def _describe_host(self, engine_bytes: int, site: HostSite) -> str:
        """Says what all pools of a host take, or returns "" if the option's value says it.

        ``engine_bytes`` is what this host has of each engine.
        """
        rank_count, engine_count = site.local_ranks, site.engine_count
        _, given, _ = self._share(1)
        counts = [f"{engine_count} engines"] * (engine_count > 1)
        each = engine_bytes
        if self.capacity_bytes is not None and rank_count > 1:
            counts, each = [*counts, f"{rank_count} ranks"], given
        total = format_size(engine_bytes * engine_count)
        if not (counts and engine_count):
            # The ranks' shares are rounded down.
            is_given = 0 <= given - engine_bytes * engine_count < rank_count
            return "" if is_given else f"{total} on this host"
        return f"{total} on this host ({' of '.join(counts)} with {format_size(each)} each)"
