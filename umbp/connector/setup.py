# SPDX-License-Identifier: Apache-2.0
"""Opens the scheduler's and the worker's side of the connector, with all that they use."""

import hashlib
import json
import logging
import math
import os
import secrets
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import torch

import umbp
from umbp.backends.base import (
    EpochSource,
    LookupClient,
    SchedulerSite,
    SharedBackend,
    WorkerPool,
    WorkerSite,
)
from umbp.backends.cache.store.url import StoreUrl
from umbp.backends.history import HasHistory, History
from umbp.backends.lookup.client import SocketLookupClient
from umbp.backends.lookup.pins import PinClient, Pinner
from umbp.backends.servers import store_url
from umbp.connector.advice import Launch, log_advice
from umbp.connector.identity.adapters import AdapterHashes
from umbp.connector.identity.epoch_watch import open_epoch
from umbp.connector.overlap.engine import (
    allows_in_step,
    full_graph_tokens,
    may_delay_steps,
    wants_overlap,
)
from umbp.connector.reporting.info import EngineInfo
from umbp.connector.reporting.lookup_log import LookupLog
from umbp.connector.reporting.report_files import BoundedLines, ReportFiles, write_whole
from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.connector.scheduler.lazy import pin_budget
from umbp.connector.scheduler.overlap import OverlapPlanner
from umbp.connector.scheduler.rates import StepTimes
from umbp.connector.scheduler.reusable import ReusableKv
from umbp.connector.scheduler.side import SchedulerSide
from umbp.connector.start.config import ConnectorConfig
from umbp.connector.start.support import (
    frees_wait_for_steps,
    load_limits,
    why_load_async,
)
from umbp.connector.vllm_compat import is_cacheable, tokens_per_block
from umbp.connector.vllm_compat.engine import model_runner, runner_rewinds
from umbp.connector.vllm_compat.groups import planned_block_bytes
from umbp.connector.vllm_compat.pipeline import writes_states_late
from umbp.connector.vllm_compat.positions import Positions
from umbp.connector.vllm_compat.running import calling_executor
from umbp.connector.worker.parts import WorkerParts
from umbp.errors import ConfigError
from umbp.fsm import Core, CoreLimits
from umbp.keys import KeySpace
from umbp.machine.rocm import index_on_host
from umbp.retention.engine import PoolBlocks
from umbp.trace.recorder import ObservedCore, TraceFile
from umbp.trace.spans import SpanLog

logger = logging.getLogger(__name__)

MANIFEST_SUFFIX: Final = ".manifest.json"
LOOKUPS_SUFFIX: Final = ".lookups.jsonl"
TRACE_SUFFIX: Final = ".trace.jsonl"

_ALIGNMENT_SHARE: Final = 0.25
"""By what share a block's bytes may differ between scheduler and workers without a warning.

Only the scheduler counts the gaps between pages.
"""


def open_scheduler_side(  # noqa: PLR0913 - keyword-only
    config: ConnectorConfig,
    keyspace: KeySpace,
    vllm_config: Any,
    kv_cache_config: Any,
    *,
    strict: bool,
    reports: ReportFiles | None = None,
    spans: SpanLog | None = None,
    open_lookup: Callable[[ConnectorConfig, KeySpace], LookupClient] | None = None,
    clock: Callable[[], float] = time.monotonic,
    make_core: Callable[[CoreLimits, int], Core] | None = None,
    pinner: Pinner | None = None,
    prefaults: bool = True,
) -> SchedulerSide:
    """Opens the scheduler's side, with a client for lookups if this engine loads KV.

    ``strict``, ``open_lookup``, ``clock``, ``make_core``, ``pinner`` and ``prefaults`` are for
    tests. With ``strict``, umbp raises errors that it would otherwise log and count.
    """
    from vllm.v1.core.kv_cache_utils import resolve_kv_cache_block_sizes

    options = config.options
    transfer = vllm_config.kv_transfer_config
    _, hash_tokens = resolve_kv_cache_block_sizes(kv_cache_config, vllm_config)
    budget = pin_budget(vllm_config, kv_cache_config) if options.lazy_offload else 0
    if options.lazy_offload and not budget:
        logger.warning(
            "option lazy_offload is true and is ignored: the longest request needs all %d KV "
            "blocks; blocks are stored when they are computed",
            kv_cache_config.num_blocks,
        )
    pool = _pool_blocks(config, kv_cache_config)
    limits = config.core_limits(
        hash_tokens=hash_tokens,
        blocks_per_unit=blocks_per_unit(vllm_config, kv_cache_config, hash_tokens),
        block_count=kv_cache_config.num_blocks,
        # A pool that can be exclusive is in the worker, where a store that hangs stops the engine.
        least_store_blocks=least_store_blocks(vllm_config, kv_cache_config),
        pin_budget=budget or (kv_cache_config.num_blocks if pool.exclusive else 0),
    )
    lookups = None
    if options.enable_lookup:
        lookups = (open_lookup or _open_lookup)(config, keyspace)
    shared_epoch = open_epoch(config, keyspace.namespace)
    epoch = _first_epoch(config, shared_epoch)
    if pinner is None and (paths := config.addresses_of(keyspace).pins):
        pinner = PinClient(paths, keyspace.namespace, options.lookup_timeout_ms)
    is_watched = calling_executor() is not None
    has_disk = config.backend.has_disk(config.backend_options)
    history = _open_history(config, keyspace, is_lazy=bool(budget)) or History()
    if prefaults:
        history.prefault()
    return SchedulerSide(
        make_core(limits, epoch)
        if make_core
        else _make_core(limits, epoch, config, reports, spans),
        lookups,
        options=AdmissionOptions(
            load_async=load_async(options.load_async, vllm_config, kv_cache_config),
            lookup_async=options.lookup_async,
            lost_prefix_wait_percent=options.lost_prefix_wait_percent,
            store=transfer.is_kv_producer,
            save_decode_cache=options.save_decode_cache
            and _may_store_decode_kv(vllm_config, kv_cache_config),
            reusable=ReusableKv(Positions.of(vllm_config)),
        ),
        lazy_step_tokens=(
            vllm_config.scheduler_config.max_num_batched_tokens
            if budget or pool.exclusive
            else None
        ),
        lazy_offload=bool(budget),
        exclusive_blocks=pool.exclusive,
        capacity_blocks=pool.capacity,
        shared_epoch=shared_epoch,
        lookup_log=_lookup_log(config, reports),
        strict=strict,
        adapters=_open_adapters(config, vllm_config, is_watched=is_watched),
        is_watched=is_watched,
        disk_restore=options.disk_restore if has_disk else None,
        runner_rewinds=runner_rewinds(vllm_config),
        frees_wait=frees_wait_for_steps(vllm_config, kv_cache_config),
        steps_under_way=vllm_config.max_concurrent_batches,
        overlap=_open_overlap(config, vllm_config, kv_cache_config, pinner, clock),
        clock=clock,
        history=history,
    )


def _open_history(config: ConnectorConfig, keyspace: KeySpace, *, is_lazy: bool) -> History | None:
    """Opens the backend's history of earlier prompts. Returns None if this engine cannot use one.

    An engine with ``lazy_offload`` (``is_lazy``) does not join a server's history: other engines
    miss what it keeps on its GPU, however large their pool is.
    """
    backend = config.backend
    if not issubclass(backend, HasHistory) or (is_lazy and backend.pool_in_server):
        return None
    return backend.open_history(config.backend_options, keyspace.namespace)


def _open_adapters(
    config: ConnectorConfig, vllm_config: Any, *, is_watched: bool
) -> AdapterHashes | None:
    if vllm_config.lora_config is None:
        return None
    return AdapterHashes(
        is_lasting=config.backend.is_lasting(config.backend_options),
        is_watched=is_watched,
        names_images=vllm_config.lora_config.enable_tower_connector_lora,
        resends_images=model_runner(vllm_config) > 1,
    )


def _may_store_decode_kv(vllm_config: Any, kv_cache_config: Any) -> bool:
    if not writes_states_late(vllm_config, kv_cache_config):
        return True
    log_advice(Launch(drops_decode_kv=True))
    return False


def _pool_blocks(config: ConnectorConfig, kv_cache_config: Any) -> PoolBlocks:
    """Returns the pool's capacity in blocks, and how many blocks it has as an exclusive pool.

    An exclusive pool first evicts its copies of blocks that the GPU still has. The second number is
    0 if the backend cannot do that, or without ``load_async``, which stores of free blocks need.
    """
    backend, given = config.backend, (config.backend_options, config.rank_count)
    exclusive = backend.exclusive_bytes(*given) if config.options.load_async else 0
    share, block_bytes = config.topology.pools[0].share, _block_bytes(config, kv_cache_config)
    sizes = backend.restorable_bytes(*given), exclusive
    return PoolBlocks(*(int(one * share // block_bytes) for one in sizes))


def describe_engine(
    config: ConnectorConfig, keyspace: KeySpace, kv_cache_config: Any, limits: CoreLimits
) -> tuple[EngineInfo, int]:
    """Returns the labels of the engine's metrics, and about how many tokens it can restore."""
    tier = "disk" if config.backend.has_disk(config.backend_options) else "none"
    if url := store_url(config.backend, config.backend_options):
        tier = f"store {hashlib.sha256(os.fsencode(str(StoreUrl.parse(url)))).hexdigest()[:8]}"
    info = EngineInfo(umbp.__version__, keyspace.namespace.hex()[:12], str(config.rank_count), tier)
    size_bytes = config.backend.restorable_bytes(config.backend_options, config.rank_count)
    blocks = size_bytes * config.topology.pools[0].share // planned_block_bytes(kv_cache_config)
    return info, int(blocks / limits.blocks_per_unit) * limits.hash_tokens


def _block_bytes(config: ConnectorConfig, kv_cache_config: Any) -> int:
    """Returns the bytes of a block on rank 0, as the scheduler has planned them.

    If the workers report a very different size, it warns and returns theirs.
    """
    planned, found = planned_block_bytes(kv_cache_config), config.block_bytes
    if found is None or math.isclose(planned, found, rel_tol=_ALIGNMENT_SHARE):
        return planned
    logger.warning(
        "a block has %d bytes in the workers, but %d in the scheduler; umbp trusts the workers, "
        "but may misread this vLLM elsewhere; report this with vLLM's version",
        found,
        planned,
    )
    return found


def _open_overlap(
    config: ConnectorConfig,
    vllm_config: Any,
    kv_cache_config: Any,
    pinner: Pinner | None,
    clock: Callable[[], float],
) -> OverlapPlanner | None:
    options, steps = config.options, vllm_config.scheduler_config
    if not wants_overlap(options, vllm_config, kv_cache_config, config.topology.host_count):
        return None
    return OverlapPlanner(
        pinner,
        StepTimes(vllm_config.max_concurrent_batches),
        allows_in_step=allows_in_step(vllm_config, kv_cache_config),
        step_tokens_max=steps.long_prefill_token_threshold or steps.max_num_batched_tokens,
        pin_wait_s=0.0 if options.lookup_async else options.lookup_timeout_ms / 1000,
        clock=clock,
        may_delay=may_delay_steps(vllm_config),
        full_graph_tokens=full_graph_tokens(vllm_config),
    )


def _make_core(
    limits: CoreLimits,
    epoch: int,
    config: ConnectorConfig,
    reports: ReportFiles | None,
    spans: SpanLog | None,
) -> Core:
    bytes_max = config.options.trace_bytes
    file = None
    if reports and bytes_max:
        file = TraceFile(reports.path(TRACE_SUFFIX), bytes_max, reports.write)
    if file is None and spans is None:
        return Core(limits, epoch)
    observer = spans.moved if spans is not None else None
    return ObservedCore(limits, epoch, observer=observer, file=file)


def _lookup_log(config: ConnectorConfig, reports: ReportFiles | None) -> LookupLog | None:
    kept = config.options.explain_lookups
    if not (reports and kept):
        return None
    return LookupLog(BoundedLines(reports.path(LOOKUPS_SUFFIX), kept, reports.write))


def open_reports(
    config: ConnectorConfig, keyspace: KeySpace, manifest: Mapping[str, Any]
) -> ReportFiles | None:
    """Writes the manifest. Returns where to write other reports, or None without ``report_dir``."""
    if not config.options.report_dir:
        return None
    reports = ReportFiles(Path(config.options.report_dir), config.report_name(keyspace))
    path = reports.path(MANIFEST_SUFFIX)
    report = {
        "umbp": umbp.__version__,
        "instance": config.addresses_of(keyspace).instance,
        "backend": config.options.backend,
        "namespace": keyspace.namespace.hex(),
        "manifest": manifest,
    }
    write_whole(path, json.dumps(report, indent=2) + "\n")
    logger.info("wrote the manifest to %s", path)
    return reports


def load_async(wanted: bool, vllm_config: Any, kv_cache_config: Any) -> bool:
    """Returns ``wanted``, or True with a warning if this engine requires asynchronous loads."""
    if wanted:
        return True
    reason = why_load_async(vllm_config, kv_cache_config)
    log_advice(Launch(why_load_async=reason, load_limits=load_limits(vllm_config)))
    return reason is not None


def blocks_per_unit(vllm_config: Any, kv_cache_config: Any, hash_tokens: int) -> float:
    """Returns how many blocks ``hash_tokens`` tokens take on average, in all groups together."""
    if len(kv_cache_config.kv_cache_groups) == 1:
        return 1.0
    return sum(
        hash_tokens / tokens_per_block(group, vllm_config.parallel_config)
        for group in kv_cache_config.kv_cache_groups
        if is_cacheable(group)
    )


def least_store_blocks(vllm_config: Any, kv_cache_config: Any) -> int:
    """Returns how many blocks, in all groups together, cover the tokens of the longest block.

    A shorter store may fill no block of some group.
    """
    groups = filter(is_cacheable, kv_cache_config.kv_cache_groups)
    lengths = [tokens_per_block(group, vllm_config.parallel_config) for group in groups]
    return math.ceil(sum(max(lengths) / length for length in lengths))


def _open_lookup(config: ConnectorConfig, keyspace: KeySpace) -> LookupClient:
    timeout_ms, addresses = config.options.lookup_timeout_ms, config.addresses_of(keyspace)
    if not issubclass(config.backend, SharedBackend):
        return SocketLookupClient(
            addresses.lookups,
            ranks=addresses.lookup_ranks,
            namespace=keyspace.namespace,
            lookup_timeout_ms=timeout_ms,
        )
    site = SchedulerSite(
        namespace=keyspace.namespace,
        rank_count=1 if config.topology.is_replicated else config.rank_count,
        replicated_groups=config.topology.replicated_groups,
        shards=config.topology.shards_by_group(),
        instance=addresses.instance,
        lookup_timeout_ms=timeout_ms,
    )
    return config.backend.open_lookup(config.backend_options, site)


def _first_epoch(config: ConnectorConfig, shared_epoch: EpochSource | None) -> int:
    """Returns the epoch in which this engine starts.

    A disk may have objects from before a cache reset, and umbp must not load them. If a pool in the
    worker does not save its epoch, the engine starts in a random epoch, which no old object has.
    A random epoch has 52 bits, so that a metric can show it exactly.
    """
    if shared_epoch is not None:
        return shared_epoch.current()
    return secrets.randbits(52) if config.backend.pool_in_worker else 0


def open_worker_parts(config: ConnectorConfig, keyspace: KeySpace, vllm_config: Any) -> WorkerParts:
    device = vllm_config.device_config.device
    # torchrun numbers the ranks of all its engines together.
    rank = vllm_config.parallel_config.rank % config.rank_count
    on_cpu = device is None or device.type == "cpu"
    device_index = None if on_cpu else torch.accelerator.current_device_index()
    manager, *others = config.topology.pool_of(rank).ranks
    site = WorkerSite(
        rank=rank,
        rank_count=config.rank_count,
        device_type=device.type if device is not None else "cpu",
        device_index=device_index,
        instance=config.instance(keyspace),
        transfer_timeout_ms=config.options.timeout_ms,
        physical_device_index=None if device_index is None else _physical_index(device_index),
        dp_index=config.dp_index,
        pool_socket=config.socket_of(keyspace, manager).with_suffix(".pool") if others else None,
        pools=config.topology.pools,
        shards=config.topology.shards_by_group(),
        stall_limit_ms=config.stall_limit_ms,
        has_chosen_size=config.chosen_size is not None,
    )
    pool: object = config.backend.open_worker(config.backend_options, site)
    if not isinstance(pool, WorkerPool):
        raise ConfigError(
            f"backend {config.options.backend!r} opened a {type(pool).__name__}, which is not "
            "derived from umbp.backends.base.WorkerPool; install another version of the backend"
        )
    return WorkerParts(config, keyspace, rank, pool, vllm_config)


def _physical_index(device_index: int) -> int:
    """Converts a device's index in this process to its index on the host."""
    from vllm.platforms import current_platform

    try:
        return index_on_host(
            int(current_platform.visible_device_id_to_physical_device_id(device_index))
        )
    except ValueError:
        # vLLM cannot read how the environment names devices, such as by UUID.
        return device_index
