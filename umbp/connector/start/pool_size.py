# SPDX-License-Identifier: Apache-2.0
"""Gives a pool without a size the one that all ranks of its engine agree on."""

from typing import Any

import attrs

from umbp.connector.start.config import ConnectorConfig
from umbp.connector.vllm_compat import gpu_memory
from umbp.connector.vllm_compat.groups import largest_block_bytes
from umbp.connector.vllm_compat.host_engines import host_engines
from umbp.connector.vllm_compat.running import calling_worker, gather
from umbp.machine.machine import Machine
from umbp.machine.pool_size import DeviceUse, Size, choose_size, most_size


def with_chosen_size(
    config: ConnectorConfig, vllm_config: Any, kv_cache_config: Any
) -> ConnectorConfig:
    """Returns ``config`` with a size for the pool. Every rank must call this, before any opens it.

    Only now is the size of the KV cache known, and the weights have taken their memory.
    """
    rank, engines = vllm_config.parallel_config.rank % config.rank_count, host_engines(vllm_config)
    site = config.site_of(rank, engines)
    pools = config.backend.footprint(config.backend_options, site)
    block_bytes, most = largest_block_bytes(kv_cache_config), None
    if pools.needs_size:
        most = most_size(pools, Machine.here(), _device_use(vllm_config, kv_cache_config))
    own = (
        most,
        kv_cache_config.num_blocks * block_bytes // config.topology.copies(rank),
        block_bytes,
    )
    # Another node's command may have named a size, and its ranks take part all the same.
    ranks = gather(own) if calling_worker() is not None else [own] * config.rank_count
    if most is None:
        return config
    mosts, caches, blocks = zip(*ranks, strict=True)
    cache_bytes = sum(caches) * (engines if pools.in_server else 1)
    size = choose_size(min(filter(None, mosts)), cache_bytes, max(blocks), config.rank_count)
    return with_size(config, size)


def with_size(config: ConnectorConfig, size: Size | None) -> ConnectorConfig:
    """Returns ``config`` with this size, unless its options have one."""
    if size is None:
        return config
    pools = config.backend.footprint(config.backend_options, config.site_of(0))
    if not (pools.needs_size and pools.resize):
        return config
    return attrs.evolve(config, backend_options=pools.resize(size.size_bytes), chosen_size=size)


def _device_use(vllm_config: Any, kv_cache_config: Any) -> DeviceUse:
    untaken_bytes = gpu_memory.untaken_cache_bytes(kv_cache_config)
    if vllm_config.device_config.device_type == "cpu":
        return DeviceUse(is_gpu=False, untaken_bytes=untaken_bytes)
    is_integrated = gpu_memory.is_integrated(vllm_config)
    return DeviceUse(
        share=gpu_memory.share_of_gpu(vllm_config, kv_cache_config),
        gpu_bytes=gpu_memory.total_bytes() or 0,
        is_integrated=is_integrated,
        untaken_bytes=untaken_bytes * is_integrated,
        may_sleep=vllm_config.model_config.enable_sleep_mode,
    )
