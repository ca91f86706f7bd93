# SPDX-License-Identifier: Apache-2.0
"""``UMBPConnector`` passes vLLM's connector calls to ``SchedulerSide`` or ``WorkerSide``.

vLLM creates one connector in the scheduler and one in every worker. Each connector has only the
side for its process, and vLLM calls only the methods of that side.
"""

import contextlib
import logging
import os
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any

import attrs
from vllm import envs
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)

from umbp.backends.registry import find_backend
from umbp.connector import vllm_compat
from umbp.connector.identity import handshake
from umbp.connector.identity.engine import Identity, identify_configuration, identify_worker
from umbp.connector.identity.namespace import manifest
from umbp.connector.kv.groups import GroupRules
from umbp.connector.kv.kinds import sparse_groups
from umbp.connector.kv.topology import RankKV, Topology
from umbp.connector.metadata import DiskSpeed, StepMetadata, WorkerMetadata
from umbp.connector.plugin import guard_embeddings, register_class, warn_without_plugin
from umbp.connector.reporting.disk_tokens import DiskTokens
from umbp.connector.reporting.kv_events import KVEvents, event_groups
from umbp.connector.reporting.prom import UMBPPromMetrics
from umbp.connector.reporting.stats import UMBPStats
from umbp.connector.reports import SchedulerReports, WorkerReports
from umbp.connector.scheduler.side import SchedulerSide
from umbp.connector.setup import (
    describe_engine,
    open_reports,
    open_scheduler_side,
    open_worker_parts,
)
from umbp.connector.start.config import (
    ConnectorConfig,
    kv_cache_access,
    read_options,
    wants_kv_events,
)
from umbp.connector.start.hosts import host_of_worker
from umbp.connector.start.integrated_gpu import check_integrated_gpu
from umbp.connector.start.pool_size import with_chosen_size
from umbp.connector.start.preflight import check_engine
from umbp.connector.start.support import warn_of_random_hashes, why_steps_are_final
from umbp.connector.vllm_compat.calls import wrap_calls
from umbp.connector.vllm_compat.engine import unwrap_config_errors
from umbp.connector.vllm_compat.heads import head_copies
from umbp.connector.vllm_compat.hooks import check_hooks
from umbp.connector.vllm_compat.idle_steps import IdleSteps
from umbp.connector.vllm_compat.last_steps import store_before_shutdown
from umbp.connector.vllm_compat.listed import engine_config
from umbp.connector.vllm_compat.lora import check_adapter_hashes
from umbp.connector.vllm_compat.media_names import name_media_by_content
from umbp.connector.vllm_compat.nodes import promise_fingerprints
from umbp.connector.vllm_compat.other_connectors import (
    beside_other_connectors,
    watch_other_connectors,
)
from umbp.connector.vllm_compat.pauses import VllmPause
from umbp.connector.vllm_compat.pipeline import is_before_last_pp_rank, late_state_tokens
from umbp.connector.vllm_compat.prompt_ids import guard_chat_template
from umbp.connector.vllm_compat.retries import hold_retries
from umbp.connector.vllm_compat.running import (
    calling_executor,
    calling_worker,
    failing_together,
    gather,
    loaded_models,
)
from umbp.connector.vllm_compat.scheduler import VllmScheduler
from umbp.connector.vllm_compat.step_watch import watch_steps
from umbp.connector.vllm_compat.streaming import guard_streaming_prompts
from umbp.connector.vllm_compat.unfilled import UnfilledBlocks
from umbp.connector.worker.changes import ModelWatch
from umbp.connector.worker.disk_speed import DiskSpeedWatch
from umbp.connector.worker.parts import WorkerParts
from umbp.connector.worker.side import WorkerSide
from umbp.errors import ConfigError
from umbp.keys import KeySpace
from umbp.trace.otel import open_spans

if TYPE_CHECKING:
    import torch

logger = logging.getLogger(__name__)

_CLOSE_TIMEOUT_S = 5.0
"""How long the shutdown of a worker may wait for running transfers."""

_SPANS_TIMEOUT_S = 2.0
"""How long the shutdown may take to send the last spans to OpenTelemetry."""


class UMBPConnector(KVConnectorBase_V1, SupportsHMA):
    """Offloads KV blocks to host memory and restores them."""

    scheduler_side: SchedulerSide
    # These exist after ``register_kv_caches``.
    worker_side: WorkerSide
    greeting: handshake.Greeting

    @failing_together()
    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        is_scheduler = role is KVConnectorRole.SCHEDULER
        self._first_disks: tuple[DiskSpeed, ...] = ()
        config, self._identity = self._hear_workers() if is_scheduler else self._name_engine()
        self._config, keyspace = config, self._identity.keyspace
        self._is_lasting = config.backend.is_lasting(config.backend_options)
        self._model_watch: ModelWatch | None = None
        self._empties_disk = False
        self._backend_name = config.options.backend
        self._is_early_pp_rank = is_before_last_pp_rank(vllm_config.parallel_config)
        self._hit_source = config.backend.hit_source
        self._cache_hit_source = vllm_compat.hit_source(self._hit_source)
        self._reports: SchedulerReports | WorkerReports | None = None
        self._kv_events: KVEvents | None = None
        self._disk_tokens: DiskTokens | None = None
        self._disk_speed: DiskSpeedWatch | None = None
        self._worker_parts: WorkerParts | None = None
        self._unfilled: UnfilledBlocks | None = None
        self._idle_steps: IdleSteps | None = None
        self._patches = contextlib.ExitStack()
        self._process_id = os.getpid()
        self._spans = None
        if is_scheduler:
            if endpoint := vllm_config.observability_config.otlp_traces_endpoint:
                from vllm.tracing.otel import get_span_exporter  # It imports gRPC.

                self._spans = open_spans(endpoint, get_span_exporter)
            # By default, vLLM fails a request whose load fails. vLLM's scheduler reads this policy
            # later.
            if not config.options.keep_load_failure_policy:
                engine_config(vllm_config).kv_transfer_config.kv_load_failure_policy = "recompute"
            if self._is_lasting:
                warn_of_random_hashes(vllm_config)
            self._report_files = open_reports(config, keyspace, self.manifest)
            self.scheduler_side = self._open_scheduler_side(config, keyspace)
            logger.debug(
                "umbp offloads to %r, namespace %s",
                config.options.backend,
                keyspace.namespace.hex(),
            )
        else:
            self._worker_parts = self._open_worker_parts(config, keyspace)

    _find_backend = staticmethod(find_backend)
    _has_weights = True  # False in the simulator.

    @property
    def manifest(self) -> dict[str, Any]:
        """What must be equal for engines to share KV."""
        return self._identity.manifest

    def _name_engine(self) -> tuple[ConnectorConfig, Identity]:
        """Returns a worker's configuration, and the identity that needs no weights."""
        config, configured = self._configure(self._vllm_config, self._kv_cache_config)
        if calling_worker() is not None:
            # The ranks know each other on a disk by this id. vLLM does not send it to all of them.
            config = attrs.evolve(config, engine_id=gather(config.engine_id)[0])
            # No rank opens its pool before all have passed the next exchange.
            config.check_host_of_worker(self._vllm_config.parallel_config)
            if config.backend.is_lasting(config.backend_options):
                promise_fingerprints(self._vllm_config)  # Again, because umbp misses some loaders.
        config = self._size_pool(config)
        if self.role is KVConnectorRole.WORKER:
            check_integrated_gpu(config, self._vllm_config, self._kv_cache_config)
        identity = identify_configuration(configured)
        return attrs.evolve(config, named_after=identity.keyspace), identity

    def _size_pool(self, config: ConnectorConfig) -> ConnectorConfig:
        return with_chosen_size(config, self._vllm_config, self._kv_cache_config)

    def _hear_workers(self) -> tuple[ConnectorConfig, Identity]:
        """Returns the scheduler's configuration, and the identity that the workers have found."""
        config = self.check_engine(self._vllm_config, self._kv_cache_config)
        if self._vllm_config.lora_config is not None:
            check_adapter_hashes()
        if (answers := self._ask_workers(config)) is not None:
            self._first_disks = sum((one.disks for one in answers if one), ())
            return handshake.accept(config, answers)
        # A program drives vLLM's scheduler without an engine, so no model edits the configuration.
        config, identity = self._name_engine()
        if config.backend.is_lasting(config.backend_options) and self._has_weights:
            identity = identify_worker(config, identity.manifest, self._vllm_config, None)
        return config, identity

    def _ask_workers(self, config: ConnectorConfig) -> Sequence[handshake.Greeting | None] | None:
        if (answers := handshake.ask_workers(config)) is not None:
            warn_without_plugin()
        return answers

    def _configure(
        self, vllm_config: Any, kv_cache_config: Any
    ) -> tuple[ConnectorConfig, dict[str, Any]]:
        """Returns umbp's configuration, and the part of the manifest that needs no weights."""
        config = self.check_engine(vllm_config, kv_cache_config)
        topology = Topology.of_ranks(self._ranks(config), config.backend, config.backend_options)
        return attrs.evolve(config, topology=topology), manifest(
            vllm_config,
            kv_cache_config,
            key_namespace=config.options.key_namespace,
            reads_weights=False,
            one_copy=topology.is_replicated,
        )

    def _ranks(self, config: ConnectorConfig) -> Sequence[RankKV]:
        """Returns a description of each rank's KV cache and host. Every rank must call this."""
        configs = self._vllm_config, self._kv_cache_config
        if (worker := calling_worker()) is None:
            return [RankKV.of(*configs)] * config.rank_count
        copies = head_copies(loaded_models(worker).values())
        return gather(RankKV.of(*configs, host_of_worker(config), copies))

    @classmethod
    def check_engine(cls, vllm_config: Any, kv_cache_config: Any = None) -> ConnectorConfig:
        """Returns umbp's configuration. Raises an error if umbp cannot serve this engine."""
        check_hooks(vllm_config)
        return check_engine(vllm_config, kv_cache_config, cls._find_backend)

    def _open_scheduler_side(self, config: ConnectorConfig, keyspace: KeySpace) -> SchedulerSide:
        strict = os.environ.get("UMBP_STRICT", "") == "1"
        return open_scheduler_side(
            config,
            keyspace,
            self._vllm_config,
            self._kv_cache_config,
            strict=strict,
            reports=self._report_files,
            spans=self._spans,
        )

    def _open_worker_parts(self, config: ConnectorConfig, keyspace: KeySpace) -> WorkerParts:
        return open_worker_parts(config, keyspace, self._vllm_config)

    @classmethod
    def requires_piecewise_for_cudagraph(cls, extra_config: dict[str, Any]) -> bool:
        """Returns False, because a full graph waits for its loads before it starts.

        Also checks umbp's options, so that a wrong option stops vLLM before it loads the model.
        """
        read_options(extra_config, cls._find_backend)
        return False

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: Any) -> Any:
        """Returns how the backend reaches the GPU KV cache. Only vLLM 0.34 and later call this."""
        raw = kv_transfer_config.kv_connector_extra_config or {}
        return vllm_compat.kv_cache_access(kv_cache_access(raw, cls._find_backend))

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: Any) -> bool:
        """Returns whether loads write only KV that vLLM has computed, and never any other bytes."""
        raw = kv_transfer_config.kv_connector_extra_config or {}
        _, backend, _ = read_options(raw, cls._find_backend)
        return backend.restores_canonical_kv

    @classmethod
    def supports_sleep_mode(cls, kv_transfer_config: Any) -> bool:
        """Returns True, because umbp itself checks whether the backend supports sleep mode."""
        return True

    @property
    def requires_kv_delivery(self) -> bool:
        """Returns False, because vLLM can compute missing KV again."""
        return False

    @property
    def has_unordered_loads(self) -> bool:
        """Returns whether loads may write blocks out of order with the GPU's other work.

        It is True if the engine loads KV and has no drafter. With one, vLLM 0.36 would delay each
        result until that has run, so loads wait for the GPU instead. See ``frees_wait_for_steps``.
        """
        has_drafter = self._vllm_config.speculative_config is not None
        return self._config.options.enable_lookup and not has_drafter

    @property
    def supports_transfer_polling(self) -> bool:
        """Returns True, because vLLM may call ``get_transfer_results`` between steps."""
        return True

    # ------------------------------------------------------------ scheduler's side

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        """Binds the scheduler's side to vLLM's ``KVCacheManager``, and patches vLLM's scheduler.

        It also sets up the metrics and the KV events.
        """
        super().bind_kv_cache_manager(kv_cache_manager)
        unit_tokens = kv_cache_manager.block_pool.hash_block_size
        rules = GroupRules(kv_cache_manager, sparse_groups(self._kv_cache_config, unit_tokens))
        # Only now, because ``rules`` has copies of the objects that this patches.
        late_tokens = late_state_tokens(self._vllm_config, self._kv_cache_config)
        self._unfilled = UnfilledBlocks(kv_cache_manager, late_tokens)
        self._patches.callback(self._unfilled.close)
        self._patches.enter_context(guard_streaming_prompts(kv_cache_manager, self._vllm_config))
        self._patches.enter_context(hold_retries())
        scheduler = VllmScheduler.calling(kv_cache_manager, self._vllm_config)
        self._patches.enter_context(scheduler.extend_window())
        full_groups = {one.index for one in rules.groups if one.needs_all_blocks}
        local_hits = scheduler.local_hits(self, full_groups)
        pause = self._patches.enter_context(contextlib.closing(VllmPause()))
        self.scheduler_side.bind(rules, kv_cache_manager.block_pool, scheduler, local_hits, pause)
        if self._first_disks:
            self.scheduler_side.take_worker_metadata(WorkerMetadata([], disks=self._first_disks))
        self._patches.enter_context(watch_steps(self.scheduler_side, self, kv_cache_manager))
        can_undo = why_steps_are_final(self._vllm_config, self._kv_cache_config) is None
        self._patches.enter_context(beside_other_connectors(self._loads, can_undo_steps=can_undo))
        self._patches.enter_context(watch_other_connectors(self, self.scheduler_side))
        self._patches.enter_context(wrap_calls(calling_executor()))
        if self._is_lasting:
            self._patches.enter_context(store_before_shutdown(self.scheduler_side))
        if wants_kv_events(self._vllm_config):
            self._kv_events = KVEvents(
                self.scheduler_side.core,
                event_groups(kv_cache_manager),
                pool=kv_cache_manager.block_pool,
            )
        if self._config.backend.has_disk(self._config.backend_options):
            self._disk_tokens = DiskTokens(self.scheduler_side.core)
        backend = self._config.backend
        reports_server = backend.pool_in_server and backend.pool_in_worker
        self._idle_steps = IdleSteps(repeats=self._disk_tokens is not None or reports_server)
        self._patches.callback(self._idle_steps.close)
        self._reports = SchedulerReports(
            self.scheduler_side,
            self._backend_name,
            self._hit_source,
            self._kv_events,
            disk_tokens=self._disk_tokens,
            identity=self._identity,
        )
        engine = self._config, self._identity.keyspace, self._kv_cache_config
        described = describe_engine(*engine, self.scheduler_side.core.limits)
        self._reports.describe(kv_cache_manager, *described)
        self._patches.callback(self._reports.log.close)
        if self._idle_steps.is_due:  # This is a server, and its statistics are on.
            self._reports.log.start(envs.VLLM_LOG_STATS_INTERVAL)

    def _loads(self, request_id: str) -> bool:
        loads = self.scheduler_side.core.parked_loads.values()
        return any(one.request_id == request_id for one in loads)

    def on_new_request(self, request: Any) -> None:
        """Registers a new request with umbp's core, which tracks it until it ends."""
        self.scheduler_side.queued(request)

    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        """Returns how many tokens umbp can load after vLLM's own hit. None: vLLM must ask again.

        The second value says whether the load is asynchronous.
        """
        return self.scheduler_side.matched_tokens(request, num_computed_tokens)

    def may_load_async(self, request: Any) -> bool:
        """Returns whether umbp might load KV asynchronously for this request."""
        return self.scheduler_side.may_load(request)

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        # Only a load needs the ids of the blocks, and vLLM creates new lists for each call.
        block_ids = blocks.get_block_ids() if num_external_tokens else ()
        disk = self._disk_tokens if num_external_tokens else None
        from_disk = disk.found_for(request.request_id) if disk else None
        self.scheduler_side.admitted(request, block_ids, num_external_tokens)
        if disk and from_disk:
            disk.note_load(request.request_id, from_disk)

    def get_external_cache_hit_sources(
        self, request: Any, num_external_tokens: int
    ) -> dict[Any, int]:
        """Returns how many tokens of a request's load come from each source, such as the disk.

        vLLM 0.32 and later ask after an admission.
        """
        on_disk = self._disk_tokens.of_load(request.request_id) if self._disk_tokens else 0
        counts = {self._cache_hit_source: num_external_tokens}
        if on_disk and (disk := vllm_compat.hit_source("disk")) not in counts:
            counts[disk] = min(on_disk, num_external_tokens)
            counts[self._cache_hit_source] -= counts[disk]
        return {source: count for source, count in counts.items() if count}

    def build_connector_meta(self, scheduler_output: Any) -> StepMetadata:
        """Plans the step's stores. Returns all new transfers, which vLLM sends to the workers."""
        metadata = self.scheduler_side.step_metadata(scheduler_output)
        metadata.is_idle = not scheduler_output.total_num_scheduled_tokens
        metadata.model_version = self.scheduler_side.model_version
        metadata.empties_disk |= self._empties_disk
        self._empties_disk = False
        if self._idle_steps is not None and self._idle_steps.note_step() and metadata.is_idle:
            work = (metadata.loads, metadata.stores, metadata.dropped)
            has_requests = bool(self.scheduler_side.core.requests)
            metadata.only_reports = not (metadata.empties_disk or has_requests or any(work))
        return metadata

    def update_connector_output(self, connector_output: Any) -> None:
        if connector_output.invalid_block_ids:
            self.scheduler_side.reject_blocks(connector_output.invalid_block_ids)
        if connector_output.kv_connector_stats and isinstance(self._reports, SchedulerReports):
            self._reports.note_workers(connector_output.kv_connector_stats)
        metadata = connector_output.kv_connector_worker_meta
        if not isinstance(metadata, WorkerMetadata):
            return
        if self._spans is not None:
            self._spans.note_results(metadata.results)
        leases = self._kv_events.leases_of(metadata) if self._kv_events is not None else ()
        self.scheduler_side.take_worker_metadata(metadata)
        if self._kv_events is not None:
            self._kv_events.follow(metadata, leases)

    def request_finished(
        self, request: Any, block_ids: list[int]
    ) -> tuple[bool, dict[str, Any] | None]:
        """Calls ``request_finished_all_groups`` for a model with one KV cache group."""
        return self.request_finished_all_groups(request, (block_ids,))

    def request_finished_all_groups(
        self, request: Any, block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        """Ends a request, and lets vLLM free the request's blocks."""
        self.scheduler_side.finished(request, block_ids)
        return False, None

    def register_finished_partial_tail(
        self,
        request: Any,
        block_ids: tuple[list[int], ...],
        partial_tail_offloads: list[tuple[int, int, int]],
    ) -> bool:
        """Stores the last recurrent state of a request, and lets vLLM free the request's blocks."""
        self.scheduler_side.finished_boundaries(request, block_ids, partial_tail_offloads)
        return False

    def has_pending_push_work(self) -> bool:
        """Returns whether vLLM must step: for a transfer, for metrics, or after a reset."""
        is_due = self._idle_steps is not None and self._idle_steps.is_due
        return is_due or self._empties_disk or self.scheduler_side.needs_steps()

    def has_pending_block_frees(self) -> bool:
        """Returns whether a transfer will soon free blocks. If so, vLLM preempts no request."""
        return self.scheduler_side.waits_for_blocks()

    def take_events(self) -> Iterable[Any]:
        """Returns KV events about stored and evicted blocks, if vLLM publishes events."""
        return self._kv_events.take() if self._kv_events is not None else ()

    def reset_cache(self) -> bool:
        """Hides all KV stored so far from future lookups. Returns False if this failed.

        If the pool has a disk, vLLM then runs a step, so that the workers drop its old KV.
        """
        self._empties_disk = self._disk_tokens is not None
        return self.scheduler_side.reset()

    # ------------------------------------------------------------ worker's side

    @failing_together()
    def register_kv_caches(self, kv_caches: "dict[str, torch.Tensor]") -> None:
        """Registers the GPU KV cache with the backend, and starts to answer lookups.

        If other engines may find the KV, it first fingerprints the weights, for the keys. It also
        begins to watch the model for changes.
        """
        assert self._worker_parts is not None
        if hasattr(self, "worker_side"):
            raise ConfigError(
                "this process has an engine with umbp already, and vLLM keeps one connector for "
                "each process; shut that engine down first, or give each engine a process of its "
                "own, as VLLM_ENABLE_V1_MULTIPROCESSING=1 does"
            )
        worker = calling_worker()
        if self._is_lasting and self._has_weights:
            identity = identify_worker(self._config, self.manifest, self._vllm_config, worker)
            self._identity = self._worker_parts.identify_as(identity)
        self.worker_side = self._worker_parts.register(kv_caches, self._kv_cache_config)
        self.greeting = self._worker_parts.greeting(self._identity, self._kv_cache_config)
        if worker is not None:
            timeout_s = self._config.options.timeout_ms / 1000
            self._model_watch = ModelWatch(
                worker, self.worker_side, timeout_s, is_shared=self._is_lasting
            )
        handshake.offer(
            self._config,
            attrs.evolve(self.greeting, has_worker=worker is not None),
            self._model_watch.end_start if self._model_watch is not None else None,
        )
        self._disk_speed = self._worker_parts.disk_speed
        self._reports = WorkerReports(self.worker_side, self._backend_name, self._hit_source)

    def unregister_kv_caches(self) -> None:
        """Releases the GPU KV cache before vLLM puts the engine to sleep."""
        if self._worker_parts is not None:
            self._worker_parts.unregister()

    def restore_kv_caches(self) -> None:
        """Registers the GPU KV cache again after vLLM has woken the engine."""
        if self._worker_parts is not None:
            self._worker_parts.restore()

    def bind_connector_metadata(self, connector_metadata: Any) -> None:
        super().bind_connector_metadata(connector_metadata)
        if self._model_watch is not None and not connector_metadata.only_reports:
            self._model_watch.begin_step(connector_metadata)
        self.worker_side.take_metadata(connector_metadata)

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        """Starts this step's loads, and waits only for the synchronous loads."""
        self.worker_side.start_loads()

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Makes the GPU wait for this layer's part of the loads that overlap with the step."""
        self.worker_side.wait_for_layer(layer_name)

    def finish_forward(self) -> None:
        """Ends the forward pass, before a drafter runs."""
        self.worker_side.end_pass()

    def save_kv_layer(
        self, layer_name: str, kv_layer: Any, attn_metadata: Any, **kwargs: Any
    ) -> None:
        """Does nothing, because ``wait_for_save`` starts the stores for all layers together."""

    def wait_for_save(self) -> None:
        """Starts this step's stores. Does not wait, because their blocks are pinned."""
        self.worker_side.start_stores()

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:
        """Returns the asynchronous loads that have ended since the last call."""
        # vLLM binds a step's metadata before the step and clears it after.
        between_steps = not self.has_connector_metadata()
        if self._is_early_pp_rank and not between_steps:
            # With a drafter, vLLM's first model runner calls ``wait_for_save`` only after it.
            self.worker_side.start_stores()
        received, failed = self.worker_side.poll(between_steps=between_steps)
        return KVConnectorTransferResults(finished_recving=received, failed_recving=failed)

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Reports the blocks of synchronous loads that failed in this step."""
        return self.worker_side.take_error_blocks()

    def build_connector_worker_meta(self) -> WorkerMetadata | None:
        reply = self.worker_side.take_reply()
        if self._disk_speed is not None:
            reply = self._disk_speed.completed(reply)
        return reply if self._model_watch is None else self._model_watch.completed(reply)

    # ------------------------------------------------------------ both

    def get_kv_connector_stats(self) -> UMBPStats | None:
        return self._reports.take() if self._reports is not None else None

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> UMBPStats:
        """Makes a metrics report from a dictionary. vLLM calls this in its frontend."""
        return UMBPStats(data if data is not None else {})

    @classmethod
    def build_prom_metrics(
        cls,
        vllm_config: Any,
        metric_types: dict[type[Any], type[Any]],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> UMBPPromMetrics:
        # ``MultiConnector`` looks this name up when metrics arrive. Without it, the frontend stops.
        register_class(cls.__name__, cls.__module__)
        return UMBPPromMetrics(vllm_config, metric_types, labelnames, per_engine_labelvalues)

    def shutdown(self) -> None:
        """Ends transfers and lookups, and frees memory, within a time limit.

        vLLM's finalizers also call this method in forked child processes. It does nothing there:
        the parent owns all resources, and locks that the parent held stay locked in the child.
        """
        if os.getpid() != self._process_id:
            return
        if self._model_watch is not None:
            self._model_watch.close()
        if self._worker_parts is None:
            self.scheduler_side.close()
            if self._report_files is not None:
                self._report_files.write.close()
        self._patches.close()
        if self._spans is not None:
            self._spans.close(_SPANS_TIMEOUT_S)
        if self._worker_parts is not None:
            self._worker_parts.close(_CLOSE_TIMEOUT_S)


# A program may create a ``VllmConfig`` before vLLM has loaded its plugins.
unwrap_config_errors()
guard_embeddings()
guard_chat_template()
name_media_by_content()
