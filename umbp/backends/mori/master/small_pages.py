# SPDX-License-Identifier: Apache-2.0
"""Warns a worker whose pool gets normal pages, since MORI may then abort it on AMD's RDMA cards."""

import logging

from umbp.backends.mori.master.options import DistributedOptions
from umbp.backends.records import HostSite, WorkerSite
from umbp.machine.checks import danger_of_small_pages
from umbp.machine.huge_pages import all_huge_pages, free_huge_pages, huge_pages_of
from umbp.machine.machine import Machine

logger = logging.getLogger(__name__)


def warn_of_small_pages(options: DistributedOptions, site: WorkerSite) -> None:
    """Warns if a host's pools need or ask for huge pages, and will not get them.

    Those of other ranks may have taken their pages already.
    """
    pools = options.footprint(HostSite(rank_count=site.rank_count, pools=site.pools_on_host))
    root, node = Machine.here().root, options.numa_node
    danger = danger_of_small_pages(pools, root)
    needed, free = pools.huge_page_count, free_huge_pages(node, root)
    needed_now = huge_pages_of([options.bytes_of([site.pool])])
    advice = f"reserve huge pages until {needed} pages are free; `umbp doctor` shows the command"
    if options.use_hugepages and (free < needed_now or all_huge_pages(node, root) < needed):
        logger.warning(
            "option use_hugepages is set, but %d huge pages are free, so MORI falls back to normal "
            "pages; %s",
            free,
            f"{danger}; {advice}" if danger else advice,
        )
    elif danger and not options.use_hugepages:
        logger.warning("%s; set option use_hugepages, and %s", danger, advice)
