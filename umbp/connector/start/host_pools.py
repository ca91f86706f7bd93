# SPDX-License-Identifier: Apache-2.0
"""Warns an engine of what its pools cost the GPUs, and of a pool that will restore little."""

import logging
from typing import Any

from umbp.backends.base import HostSite
from umbp.backends.servers import store_url
from umbp.connector.advice import Advice
from umbp.connector.start.config import ConnectorConfig, planned_pools
from umbp.connector.vllm_compat import gpu_memory, group_kind
from umbp.connector.vllm_compat.heads import planned_copies
from umbp.connector.vllm_compat.host_engines import host_engines
from umbp.machine import gpu_checks, rocm
from umbp.machine.machine import Machine
from umbp.options import format_size

logger = logging.getLogger(__name__)


def warn_of_gpu_tables(config: ConnectorConfig, vllm_config: Any) -> None:
    """Warns if the pool's page tables exceed the GPU memory that vLLM leaves free.

    Call it before the model loads. Later, a GPU may have run out of memory.
    """
    if not (rocm.is_rocm() or gpu_memory.is_cuda()):
        return
    parallel = vllm_config.parallel_config
    site = HostSite(
        rank_count=parallel.world_size,
        engine_count=max(parallel.data_parallel_size_local, 1),
        pools=planned_pools(parallel, parallel.world_size),
        kv_copies=planned_copies(vllm_config),
    )
    pools = config.backend.footprint(config.backend_options, site)
    if rocm.is_rocm():
        findings = gpu_checks.check_amd_tables(pools, Machine.here())
    else:
        utilization = gpu_memory.utilization(vllm_config)
        findings = gpu_checks.check_nvidia_tables(pools, utilization, gpu_memory.total_bytes)
    for one in findings:
        logger.warning("%s", one)


def small_lasting_pool(
    config: ConnectorConfig, vllm_config: Any, kv_cache_config: Any, gpu_bytes: int
) -> Advice | None:
    """Returns advice if a shared pool, a disk or a store is no larger than its engines' KV caches.

    ``gpu_bytes`` is what one engine's KV cache would take in a pool. There is no advice if the GPU
    also keeps states or windows, because a pool gets only some of them.
    """
    backend, options = config.backend, config.backend_options
    is_restoring = config.options.enable_lookup and vllm_config.kv_transfer_config.is_kv_producer
    if not is_restoring or not all(
        group_kind(group).keeps_all_blocks for group in kv_cache_config.kv_cache_groups
    ):
        return None
    size_bytes = backend.restorable_bytes(options, config.rank_count)
    engines = host_engines(vllm_config) if backend.pool_in_server else 1
    if not 0 < size_bytes <= engines * gpu_bytes or gpu_memory.is_integrated(vllm_config):
        return None
    what, name = "the pool holds", "capacity_bytes"
    if store_url(backend, options):
        what, name = "the pool and its store hold", "store_capacity_bytes"
    elif backend.has_disk(options):
        what, name = "the pool and its disk hold", "disk_capacity_bytes"
    caches = f"the KV caches of {engines} engines" if engines > 1 else "this engine's KV cache"
    return Advice(
        f"{what} {format_size(size_bytes)}, which is no more than {caches}, "
        f"{format_size(engines * gpu_bytes)}, so umbp will restore little, except after a restart"
        + " or what another engine has just stored"
        * backend.pool_in_server,
        f"raise {name} to several times the KV caches of all engines that use it, or see umbp size",
    )


def start_line_advice(config: ConnectorConfig, vllm_config: Any) -> str:
    """Returns a warning for the start line if AMD's driver may pause GPUs for the pool, or ""."""
    if not rocm.is_rocm():
        return ""
    site = config.site_of(0, host_engines(vllm_config))
    pools = config.backend.footprint(config.backend_options, site)
    return "".join(f"; {one}" for one in gpu_checks.check_pauses(pools, Machine.here()))
