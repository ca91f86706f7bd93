# SPDX-License-Identifier: Apache-2.0
"""Options that several backends have, such as the capacity of a pool in host memory."""

from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.host.limits import MemoryLimits, memory_limits
from umbp.backends.records import HostSite
from umbp.errors import ConfigError
from umbp.options import format_size, option

DEFAULT_TOTAL_CAPACITY_BYTES: Final = 4 << 30
_CAPACITY_BYTES_MIN: Final = 64 << 10
"""With every common model, a KV block takes more than this on each rank."""

_NODES: Final = Path("/sys/devices/system/node")


def transfer_threads_option() -> Any:
    """Declares the option ``transfer_threads``."""
    return option(
        1,
        help="Threads per rank that load objects, and as many that store them.",
        minimum=1,
        maximum=16,
    )


def queue_limit_option() -> Any:
    """Declares the option ``queue_limit``."""
    return option(
        4096,
        help="How many transfers may wait on each rank. umbp skips transfers beyond that.",
        minimum=1,
    )


def dedup_option(further: str = "") -> Any:
    """Declares the option ``dedup_tp_replicated_kv``. ``further`` is appended to the help text."""
    return option(
        True,
        help="Keep one copy of each block for all tensor-parallel ranks if they hold the same KV, "
        f"as with MLA models.{further}",
    )


@attrs.frozen(kw_only=True)
class PoolOptions:
    """Options of a pool in host memory."""

    total_capacity_bytes: int | None = option(
        None,
        help="Host memory for objects, summed over all ranks of an engine. 4 GiB if no capacity is "
        "given.",
        unit="bytes",
        minimum=1,
    )
    capacity_bytes: int | None = option(
        None,
        help="Host memory for objects on each rank, instead of total_capacity_bytes.",
        unit="bytes",
        minimum=1,
    )
    transfer_threads: int = transfer_threads_option()
    queue_limit: int = queue_limit_option()
    numa_node: int | None = option(
        None,
        help="Preferred NUMA node for the pool's memory. null: the node of the CPU that first uses "
        "each page.",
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

    def check_host(self, site: HostSite) -> None:
        """Raises ``ConfigError`` if this host cannot give the engine its pools."""
        self.share_bytes(site.rank_count)
        if site.has_workers:
            self.require_numa_node()
            # Only now can the sum be checked: later, some ranks have taken their share already.
            pool_count = site.rank_count * site.engine_count
            self._require_memory(site.rank_count, site.engine_count, pool_count, memory_limits())

    def require_numa_node(self) -> None:
        """Raises ``ConfigError`` if this machine lacks the NUMA node in option ``numa_node``."""
        if self.numa_node is not None and not (_NODES / f"node{self.numa_node}").is_dir():
            raise ConfigError(
                f"option numa_node is {self.numa_node}, but {_NODES} has no such node; name one "
                "that it has"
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

    def resolve_capacity_bytes(
        self, rank_count: int, limits: MemoryLimits | None = None, *, is_plan: bool = False
    ) -> int:
        """Returns one rank's capacity, or raises ``ConfigError`` if there is too little memory.

        The pools of all ranks together must not be larger than the machine's memory. This rank's
        pool must also fit into the memory that is available now, unless ``is_plan`` is set.
        """
        self._require_memory(rank_count, 1, 0 if is_plan else 1, limits or memory_limits())
        return self._share(rank_count)[2]

    def _require_memory(
        self, rank_count: int, engine_count: int, new_count: int, limits: MemoryLimits | None
    ) -> None:
        """Checks all pools against the whole memory, and ``new_count`` against what is free."""
        if limits is None:
            return
        name, given, capacity = self._share(rank_count)
        if capacity * rank_count * engine_count > limits.total_bytes:
            there = f"this machine has {format_size(limits.total_bytes)} in all"
        elif capacity * new_count > limits.available_bytes:
            there = f"{format_size(limits.available_bytes)} are available"
        else:
            return
        count, noun = engine_count, "data-parallel engines"
        if name == "capacity_bytes":
            count, noun = engine_count * rank_count, "ranks"
        each = f" on each of {count} {noun}" if count > 1 else ""
        most = min(limits.available_bytes, limits.total_bytes) // count
        raise ConfigError(
            f"option {name} is {format_size(given)}{each}, but {there}; set it to at most "
            f"{format_size(most)}"
        )
