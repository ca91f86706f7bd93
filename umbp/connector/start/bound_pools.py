# SPDX-License-Identifier: Apache-2.0
"""Finds pools that do not fit on the NUMA nodes to which vLLM's ``--numa-bind`` confines workers.

The process that checks a configuration is not bound itself, so its own limits do not show that.
"""

import logging
from collections import Counter
from collections.abc import Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any

from umbp.backends.base import HostSite
from umbp.backends.host import limits, numa_policy
from umbp.backends.host.options import PoolOptions
from umbp.backends.sharing.options import SharedOptions
from umbp.connector.advice import Advice
from umbp.connector.start.host_pools import new_pool_bytes
from umbp.connector.vllm_compat.numa_bind import worker_nodes
from umbp.options import format_size

logger = logging.getLogger(__name__)


def warn_of_bound_workers(options: Any, site: HostSite, parallel: Any) -> None:
    """Call it before the workers start. Where NUMA policies are refused, vLLM does not bind."""
    if (
        (nodes := worker_nodes(parallel))
        and (memory := limits.memory_limits())
        and (danger := danger_of_bound_workers(options, site, nodes, memory))
        and not numa_policy.refusal()
    ):
        logger.warning("%s", danger)


def danger_of_bound_workers(
    options: Any, site: HostSite, nodes: Sequence[int], memory: limits.MemoryLimits
) -> Advice | None:
    """Takes the options of any backend, and the node of each worker of this host, in order."""
    size_bytes = new_pool_bytes(options, site, memory.root or Path("/"))
    places = [
        (int(room / share), node, share, room)
        for node, share in _shares(options, site, nodes).items()
        if (room := memory.available_on(node)) is not None and size_bytes * share > room
    ]
    if not places:
        return None
    most, node, share, room = min(places)
    return Advice(
        f"--numa-bind puts up to {format_size(int(size_bytes * share))} of the pools on NUMA node "
        f"{node}, where {format_size(room)} are available, so Linux may kill a worker",
        f"remove that flag, or give the pools at most {format_size(limits.advised(most))} in all",
    )


def _shares(options: Any, site: HostSite, nodes: Sequence[int]) -> dict[int, Fraction]:
    """Returns the largest part of this host's pools that each node may get."""
    ranks = sum(len(one.ranks) for one in site.pools) or site.rank_count
    nodes = nodes[: ranks * site.engine_count]
    if isinstance(options, PoolOptions):
        # A pool's own preference replaces the binding, and then only the preferred node fills up.
        if options.numa_node is not None:
            return {node: Fraction(1) for node in nodes if node == options.numa_node}
        takers = ranks * site.engine_count
    elif isinstance(options, SharedOptions):
        takers = ranks  # The first engine's workers take all pages.
    else:
        takers = 1  # The server inherits the binding of the worker that starts it.
    counts: Counter[int] = Counter()
    for begin in range(0, len(nodes), takers):
        counts |= Counter(nodes[begin : begin + takers])
    return {node: Fraction(count, takers) for node, count in counts.items()}
