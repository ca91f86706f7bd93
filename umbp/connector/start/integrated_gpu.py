# SPDX-License-Identifier: Apache-2.0
"""Keeps a pool out of the memory that vLLM has planned for its cache, as on DGX Spark.

Such a host has one memory for the GPU and the CPU, and may freeze when that runs out.
"""

import logging
from typing import Any, Final

from umbp.connector.start.config import ConnectorConfig
from umbp.connector.vllm_compat import gpu_memory
from umbp.errors import ConfigError
from umbp.machine import limits
from umbp.machine.machine import Machine
from umbp.options import format_size

logger = logging.getLogger(__name__)

USE_DISK: Final = 'take a small pool of backend "memory" or "shared", and set option disk_path'


def check_integrated_gpu(config: ConnectorConfig, vllm_config: Any, kv_cache_config: Any) -> None:
    """Raises ``ConfigError`` if pools and KV caches do not fit into an integrated GPU's memory.

    It warns if they barely fit, or if there is no disk. Other GPUs are not checked. Call it in each
    worker, before any of them opens its pool.
    """
    if not gpu_memory.is_integrated(vllm_config):
        return
    topology, rank = config.topology, vllm_config.parallel_config.rank % config.rank_count
    if not topology.is_first_on_host(rank):
        return
    options, site, machine = config.backend_options, config.site_of(rank), Machine.here()
    pool_bytes = config.backend.footprint(options, site).new_bytes(machine.root)
    if pool_bytes and machine.memory:
        cache_bytes = gpu_memory.untaken_cache_bytes(kv_cache_config) * site.local_ranks
        _require_room(machine.memory, pool_bytes, cache_bytes)
    if rank == 0 and not config.backend.has_disk(options):
        logger.warning("%s; %s", limits.NO_ROOM, USE_DISK)


def _require_room(memory: limits.MemoryLimits, pool_bytes: int, cache_bytes: int) -> None:
    left = memory.after_gpu_takes(cache_bytes)
    if not left.is_tight_after(pool_bytes):
        return
    what = (
        f"the pool takes {format_size(pool_bytes)} on this host, and vLLM is about to take "
        f"{format_size(cache_bytes)} for its KV cache, of the "
        f"{format_size(memory.host_available_bytes)} that are available"
    )
    fix = "lower --gpu-memory-utilization"
    if left.advised_bytes:
        fix += f", or give the pool at most {format_size(left.advised_bytes)} on this host"
    if pool_bytes > left.available_bytes:
        raise ConfigError(f"{what}; {fix}; {limits.NO_ROOM}")
    logger.warning("%s, which leaves little for its steps; %s", what, fix)
