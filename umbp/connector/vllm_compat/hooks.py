# SPDX-License-Identifier: Apache-2.0
"""The table of all that umbp changes or reaches in vLLM, beside the connector interface.

An engine checks this table at its start, ``make next`` checks it for a new release, and
``make docs`` writes contributing/patches.md from it. A test compares it with umbp's source.
"""

import enum
import importlib
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from umbp.connector.vllm_compat.release import INSTALL, NEWEST, OLDEST, contains_release
from umbp.errors import ConfigError


class Need(enum.Enum):
    """Who needs a hook. An engine does not start without its ``ENGINE`` and ``LORA`` hooks."""

    ENGINE = enum.auto()
    LORA = enum.auto()
    OPTIONAL = enum.auto()  # Some engines use it, and umbp checks no name in advance.
    TOOL = enum.auto()  # Only a command's own process, and never an engine that serves.


class Stake(enum.Enum):
    """The worst that can happen if a hook no longer works. The most dangerous comes first."""

    TOKENS = "A request can get wrong tokens."
    HANGS = "A request or the engine can hang, starve or fail."
    SECURITY = "Clients can do what vLLM alone would refuse."
    HITS = "Tokens stay right, but the engine finds less KV or is slower."
    COMFORT = "Only a name, a message, a metric or a tool suffers."


class Hook(NamedTuple):
    """What umbp does to one class or module, for one purpose. Spaces separate names.

    Attributes:
        owner: The class or module, below ``package``.
        purpose: Continues "umbp needs it to".
        test: A file in ``tests`` that uses the hook on the real class.
        stake: What is at stake without it, and without the hooks that it installs.
        replaces: Methods that ``patching.py`` wraps, on the class or on one object.
        writes: Whatever else umbp assigns, or changes in place.
        finds: The class or the method that umbp looks for on the call stack.
        calls: Other methods.
        fields: Fields that umbp only reads.
        where: The files below ``umbp`` that replace, write or find.
        ask: What vLLM would have to offer, to make that needless in an engine.
        since: The first release that has all names.
        until: The last one, if a supported release has dropped them.
    """

    owner: str
    purpose: str
    test: str
    stake: Stake
    replaces: str = ""
    writes: str = ""
    finds: str = ""
    calls: str = ""
    fields: str = ""
    where: str = ""
    ask: str = ""
    since: tuple[int, int] = OLDEST
    until: tuple[int, int] = NEWEST
    need: Need = Need.ENGINE
    package: str = "vllm"


_CORE: Final = "v1.engine.core.EngineCore"
_SCHEDULER: Final = "v1.core.sched.scheduler.Scheduler"
_MANAGER: Final = "v1.core.kv_cache_manager.KVCacheManager"
_COORDINATOR: Final = "v1.core.kv_cache_coordinator.KVCacheCoordinator"
_HYBRID: Final = "v1.core.kv_cache_coordinator.HybridKVCacheCoordinator"
_POOL: Final = "v1.core.block_pool.BlockPool"
_GROUP: Final = "v1.core.single_type_kv_cache_manager.SingleTypeKVCacheManager"
_MAMBA: Final = "v1.core.single_type_kv_cache_manager.MambaManager"
_REQUEST: Final = "v1.request.Request"
_WORKER: Final = "v1.worker.worker_base.WorkerBase"
_GPU_WORKER: Final = "v1.worker.gpu_worker.Worker"

_RESETS: Final = "cases/test_busy_resets.py"
_FAILURES: Final = "cases/test_failed_steps.py"
_FAILED: Final = "property/test_second_connector.py"
_BESIDE: Final = "cases/test_other_connectors.py"
_REUSE: Final = "cases/test_gpu_blocks.py"
_LAZY: Final = "cases/test_lazy_offload.py"
_SEARCH: Final = "unit/connector/test_groups.py"
_FILLS: Final = "unit/connector/test_load_fills.py"
_UNFILLED: Final = "cases/test_unfilled_blocks.py"
_STREAMING: Final = "cases/test_streaming_input.py"
_RETRIES: Final = "cases/test_retries.py"
_NAMES: Final = "cases/test_media_names.py"
_REUSABLE: Final = "cases/test_reusable_kv.py"
_IDENTITY: Final = "e2e/test_engine_identity.py"
_ADAPTERS: Final = "cases/test_adapter_changes.py"
_WRITERS: Final = "unit/connector/identity/test_weight_writers.py"
_PLANS: Final = "unit/doctor/test_model_sizes.py"

_HERE: Final = "connector/vllm_compat/"
_IN_SCHEDULER: Final = f"{_HERE}scheduler.py"
_IN_RUNNING: Final = f"{_HERE}running.py"
_IN_LORA: Final = f"{_HERE}lora.py"
_IN_GROUPS: Final = "connector/kv/groups.py"
_IN_MANAGER: Final = f"{_HERE}manager.py"
_IN_UNFILLED: Final = f"{_HERE}unfilled.py"
_IN_STREAMING: Final = f"{_HERE}streaming.py"
_IN_OTHERS: Final = f"{_HERE}other_connectors.py"
_IN_DRY_RUN: Final = f"{_HERE}dry_run.py"
_IN_PRETEND: Final = f"{_HERE}pretend_gpu.py"

_ASK_OFFLOAD: Final = "a way for a connector to say that it only offloads"
_ASK_RESET: Final = "a reset that asks the connector first, and ignores the blocks that it pins"
_ASK_AGAIN: Final = "a method that returns a request with a failed load to the queue"
_ASK_FAULT: Final = "a call of the connector after a failed step, and a recovery that frees all"
_ASK_SEARCH: Final = "a search for hits that takes a pool and groups, and counts a window's margin"
_ASK_WEIGHTS: Final = "a call of the connector before any weight changes"
_ASK_RESTART: Final = "a way for a connector to reject a request's step, before its token counts"
_ASK_FILLED: Final = "a cache that takes a block only after something has filled it"
_ASK_RETRY: Final = "a queue for a request whose id an ended request still has"
_ASK_CONTENT: Final = "a setting that hashes media by their content, whatever their names"
_ASK_ORIGIN: Final = "a field that says whether the front end has hashed an item's content"
_ASK_POSITIONS: Final = "the same positions after a hit as without one"
_ASK_STATE: Final = "a streaming prompt that goes on from the state of its kept tokens"
_ASK_QUEUE: Final = "a way to free blocks at their former place in the queue"

_DROP_STATE: Final = "preempt a streaming prompt whose recurrent state is wrong"
_HOLD_RETRY: Final = "hold a retry until the load of the aborted request with its id has ended"
_BY_CONTENT: Final = "hash an image or a video by its content, and not by a client's name"
_VOUCH: Final = "tell the engine which hashes of media are digests of their content"
_LIMIT_HITS: Final = "end vLLM's own hit before a pruned video, with a copy of the request"
_DROP_LATE: Final = "drop the hash of a state that earlier pipeline stages may not write"

# fmt: off
HOOKS: Final = (
    # ---------------------------------------------------------------- the start
    Hook("distributed.kv_transfer.kv_connector.factory.KVConnectorFactory", "register its name",
         "unit/connector/test_plugin.py", Stake.COMFORT, writes="_registry",
         calls="register_connector", where="connector/plugin.py",
         ask="an entry point for connectors"),
    Hook("engine.arg_utils.EngineArgs",
         "check a configuration, and patch workers, engine and renderer before they start",
         "cases/test_engine_arguments.py", Stake.TOKENS, replaces="create_engine_config",
         where=f"{_HERE}engine.py", ask="a call of the connector's class with each configuration"),
    Hook("config.vllm.VllmConfig", "show its errors in one line",
         "cases/test_engine_arguments.py", Stake.COMFORT, replaces="__init__", finds="VllmConfig",
         where=f"{_HERE}engine.py", ask="calls of the connector outside pydantic's validation"),
    Hook("config.vllm.VllmConfig", "keep enable_mm_embeds as the user chose it",
         "cases/test_embeddings.py", Stake.SECURITY, replaces="_resolve_mm_embedding_inputs",
         where=f"{_HERE}embeddings.py", ask=_ASK_OFFLOAD),
    Hook("Logger", "silence vLLM while it computes the settings that manifests record",
         "cases/test_embeddings.py", Stake.COMFORT, writes="disabled", package="logging",
         need=Need.OPTIONAL, where=f"{_HERE}embeddings.py", ask=_ASK_OFFLOAD),
    Hook("renderers.online_renderer", "keep clients from skipping the chat template",
         "cases/test_chat_template.py", Stake.SECURITY,
         replaces="_has_prompt_token_id_reuse_connector",
         fields="_OFFLOAD_ONLY_CONNECTORS", since=(0, 36),
         where=f"{_HERE}prompt_ids.py", ask=_ASK_OFFLOAD),
    Hook("config.kv_transfer.KVTransferConfig", "recompute a failed load, and not fail its request",
         "cases/test_theme_03_load_failures.py", Stake.HANGS, writes="kv_load_failure_policy",
         where="connector/connector.py", ask="a default of this policy for each connector"),
    Hook(_SCHEDULER, "read and set the configuration around a MultiConnector",
         _BESIDE, Stake.HANGS, finds="update_from_output", fields="vllm_config",
         where=f"{_HERE}listed.py", ask="the engine's own configuration for each connector"),
    Hook("config.cache.CacheConfig",
         "refuse an engine whose cache is off or keeps wrong states, and advise a finer unit",
         _UNFILLED, Stake.TOKENS, fields="prefix_match_unit enable_prefix_caching"),
    Hook(_CORE, "compare the options of all ranks",
         "e2e/test_served_nodes.py", Stake.HANGS, replaces="_initialize_kv_caches",
         where=f"{_HERE}nodes.py", ask="a comparison of --kv-transfer-config between nodes"),
    Hook(_CORE, "ask the workers what their KV is called",
         "e2e/test_engine_processes.py", Stake.HITS, finds="EngineCore", fields="model_executor",
         where=_IN_RUNNING, ask="a handshake for each connector in a MultiConnector"),
    Hook("knobs.runtime", "compile its kernel without an exception from vLLM's monitor",
         "unit/backends/copying/test_triton_rows.py", Stake.HANGS, writes="jit_post_compile_hook",
         package="triton", need=Need.OPTIONAL, where="backends/copying/triton_rows.py",
         ask="a call of the connector with the KV caches during warm-up"),
    # ---------------------------------------------------------------- the scheduler
    Hook(_SCHEDULER, "reach the scheduler that binds the connector",
         "cases/test_overload.py", Stake.TOKENS, finds="Scheduler",
         where=_IN_SCHEDULER, ask="a view of the scheduler in bind_kv_cache_manager"),
    Hook(_SCHEDULER, "load only for requests that can soon run",
         "cases/test_batch_slots.py", Stake.HITS,
         fields="running num_waiting_for_streaming_input max_num_active_reqs "
                "max_num_scheduled_tokens policy lora_config"),
    Hook(_SCHEDULER, "keep the admission window working under a limit on loads",
         "cases/test_queue_order.py", Stake.HITS,
         replaces="_reorder_waiting_by_cached_prefix _next_waiting_queue", writes="waiting",
         fields="async_kv_waiting scheduler_config", since=(0, 34), where=f"{_HERE}window.py",
         ask="a window that also sorts the requests that may load"),
    Hook(_SCHEDULER, "leave sequence and LoRA slots to those whom the window prefers",
         "cases/test_queue_order.py", Stake.HITS, fields="cache_aware_window cache_aware_threshold",
         since=(0, 34)),
    Hook(_CORE, "store the last blocks before a shutdown",
         "e2e/test_last_stores.py", Stake.HITS, replaces="shutdown", finds="EngineCore",
         calls="is_sleeping", fields="scheduler step_fn batch_queue", where=f"{_HERE}last_steps.py",
         ask="steps until has_pending_push_work is false, before any engine shuts down"),
    Hook(_CORE, "store deferred blocks before a sleep, and end a pause beside a stalled transfer",
         "e2e/test_trainers.py", Stake.HANGS, replaces="pause_scheduler", finds="EngineCore",
         calls="is_scheduler_paused", where=f"{_HERE}pauses.py",
         ask="a call of the connector when a pause begins, with its arguments"),
    Hook(f"{_CORE}Proc", "end a shutdown beside a stalled transfer",
         "cases/test_pauses.py", Stake.HANGS, calls="is_running"),
    Hook(f"{_CORE}Proc", "report metrics while it is idle",
         "e2e/test_served_idle.py", Stake.COMFORT, finds="EngineCoreProc", calls="is_sleeping",
         fields="input_queue", where=f"{_HERE}idle_steps.py",
         ask="a call of get_kv_connector_stats at the start, and at intervals while idle"),
    Hook("v1.engine.EngineCoreRequestType", "report metrics while it is idle",
         "e2e/test_served_idle.py", Stake.COMFORT, fields="WAKEUP"),
    Hook(_MANAGER, "keep later requests behind one that waits",
         "cases/test_overload.py", Stake.HANGS, replaces="allocate_slots",
         where=_IN_SCHEDULER, ask="a result of the connector that ends admission for this step"),
    Hook(_SCHEDULER, "count requests that it has passed over as waiting for capacity",
         "cases/test_lost_prefix.py", Stake.COMFORT, where=_IN_SCHEDULER,
         writes="deferred_waiting prefill_capacity_bound",
         ask="a reason with the result None, or a request that is deferred only for that step"),
    Hook(_REQUEST, "let a request whose load has failed wait, or load from umbp",
         _FAILED, Stake.HANGS, writes="has_failed_kv_load", since=(0, 36), where=_IN_SCHEDULER,
         ask="a bar only on the connector whose load has failed"),
    Hook(_SCHEDULER, "load again for a request that has lost its blocks",
         _FAILED, Stake.HANGS, writes="_inflight_prefills", fields="kv_cache_manager",
         where=_IN_SCHEDULER, ask=_ASK_AGAIN),
    Hook(_SCHEDULER, "load again for a request that has lost its blocks",
         _FAILED, Stake.HANGS, calls="_unreserve_parked", since=(0, 34)),
    Hook(_GROUP, "keep blocks that nothing fills out of the cache",
         _FILLS, Stake.TOKENS, writes="num_cached_block", fields="block_pool req_to_blocks",
         where=_IN_MANAGER, ask=_ASK_FILLED),
    Hook(_GROUP, "cache the blocks of a failed load when vLLM has computed them",
         "cases/test_recomputed_blocks.py", Stake.HITS, writes="num_cached_block", until=(0, 35),
         where=_IN_SCHEDULER, ask="nothing: vLLM 0.36 preempts the request of a failed load"),
    Hook(_MANAGER, "drop the hashes of blocks whose request is preempted before it fills them",
         _UNFILLED, Stake.TOKENS, replaces="free", where=_IN_UNFILLED, ask=_ASK_FILLED),
    Hook(_MANAGER, "make a hit wait that would read a block of the same step too early",
         _UNFILLED, Stake.TOKENS, replaces="allocate_slots new_step_starts", until=(0, 35),
         where=_IN_UNFILLED, ask="nothing: vLLM 0.36 makes such hits wait"),
    Hook(_MAMBA, _DROP_LATE, _UNFILLED, Stake.TOKENS, replaces="cache_blocks",
         need=Need.OPTIONAL, where=_IN_UNFILLED, ask=_ASK_FILLED),
    Hook(_MAMBA, _DROP_LATE, _UNFILLED, Stake.TOKENS, replaces="cache_blocks_on_free",
         since=(0, 35), need=Need.OPTIONAL, where=_IN_UNFILLED, ask=_ASK_FILLED),
    Hook("v1.core.kv_cache_utils.KVCacheBlock", "see how many tokens a block's hash covers",
         _UNFILLED, Stake.TOKENS, fields="block_hash_num_tokens"),
    Hook(_SCHEDULER, "see each piece of a streaming prompt",
         _STREAMING, Stake.TOKENS, replaces="_update_request_as_session",
         finds="_update_request_as_session", where=_IN_STREAMING,
         ask="a call of the connector with each piece"),
    Hook(_REQUEST, "append the next piece of a streaming prompt where its output ends",
         _STREAMING, Stake.TOKENS, until=(0, 32), writes="block_hashes num_computed_tokens",
         where=_IN_STREAMING, ask="nothing: vLLM 0.33 takes back all that follows the kept tokens"),
    Hook(_SCHEDULER, _DROP_STATE, _STREAMING, Stake.TOKENS, replaces="_handle_stopped_request",
         calls="_preempt_request", fields="waiting", where=_IN_STREAMING, ask=_ASK_STATE),
    Hook(_REQUEST, _DROP_STATE, _STREAMING, Stake.TOKENS, writes="status",
         fields="resumable num_in_flight_tokens streaming_queue", where=_IN_STREAMING,
         ask=_ASK_STATE),
    Hook(_SCHEDULER, _DROP_STATE, _STREAMING, Stake.TOKENS, replaces="schedule", until=(0, 33),
         where=_IN_STREAMING, ask="nothing: vLLM 0.34 has only the second model runner"),
    Hook("v1.core.sched.output.SchedulerOutput", _DROP_STATE, _STREAMING, Stake.TOKENS,
         writes="preempted_req_ids", until=(0, 33), where=_IN_STREAMING,
         ask="nothing: vLLM 0.34 has only the second model runner"),
    Hook(_SCHEDULER, _HOLD_RETRY, _RETRIES, Stake.HANGS,
         replaces="add_request finish_requests _update_from_kv_xfer_finished",
         finds="_update_from_kv_xfer_finished", where=f"{_HERE}retries.py", ask=_ASK_RETRY),
    Hook(_REQUEST, _HOLD_RETRY, _RETRIES, Stake.HANGS, writes="status",
         where=f"{_HERE}retries.py", ask=_ASK_RETRY),
    # ---------------------------------------------------------------- images and videos
    Hook("renderers.base.BaseRenderer", _BY_CONTENT, _NAMES, Stake.TOKENS,
         replaces="_process_mm_uuids _process_multimodal", where=f"{_HERE}media_names.py",
         ask=_ASK_CONTENT),
    Hook("renderers.hf.HfRenderer", _VOUCH, _NAMES, Stake.HITS,
         replaces="_apply_prompt_embeds_to_engine_input", where=f"{_HERE}media_names.py",
         ask=_ASK_ORIGIN),
    Hook("v1.engine.input_processor.InputProcessor", _VOUCH, _NAMES, Stake.HITS,
         replaces="_get_mm_identifier", where=f"{_HERE}media_names.py", ask=_ASK_ORIGIN),
    Hook("multimodal.hasher", _BY_CONTENT, _NAMES, Stake.TOKENS, replaces="_get_image_id_bytes",
         where=f"{_HERE}media_names.py", ask=_ASK_CONTENT),
    Hook(_REQUEST, "hash named and overlapping items, and a lone pruned image, apart",
         _REUSABLE, Stake.TOKENS, fields="resumable",
         writes="_block_hasher block_hashes mm_features", calls="update_block_hashes",
         where=f"{_HERE}media_hashes.py", ask="block hashes that name all that the KV depends on"),
    Hook(_MANAGER, _LIMIT_HITS, _REUSABLE, Stake.TOKENS,
         replaces="get_computed_blocks get_computed_blocks_for_connector", where=_IN_SCHEDULER,
         ask=_ASK_POSITIONS),
    Hook(_REQUEST, _LIMIT_HITS, _REUSABLE, Stake.TOKENS,
         writes="_all_token_ids", where=_IN_SCHEDULER, ask=_ASK_POSITIONS),
    Hook(_REQUEST, _LIMIT_HITS, _REUSABLE, Stake.TOKENS, writes="prefix_cache_hit_limit",
         calls="get_max_cache_hit_length", since=(0, 34), where=_IN_SCHEDULER, ask=_ASK_POSITIONS),
    # ---------------------------------------------------------------- tenants
    Hook(_REQUEST, "hash requests with different tags of LMCache apart",
         "cases/test_tenant_tags.py", Stake.SECURITY, calls="update_block_hashes",
         writes="_block_hasher block_hashes cache_salt", where=f"{_HERE}tags.py",
         ask="a way for a connector to add to a request's block hashes"),
    # ---------------------------------------------------------------- beside another connector
    Hook("distributed.kv_transfer.kv_connector.v1.multi_connector.MultiConnector",
         "hash a request before other connectors see it, and notice their loads",
         "cases/test_doubtful_kv.py", Stake.TOKENS,
         replaces="on_new_request update_state_after_alloc", where=_IN_OTHERS,
         ask="a mark on the blocks that build on a connector's load"),
    Hook(_SCHEDULER, "survive the abort of a loading request that another connector keeps, too",
         _BESIDE, Stake.HANGS, replaces="_free_request _connector_finished _free_blocks",
         finds="Scheduler", where=_IN_OTHERS,
         ask="a request that is freed only after its load and its send have both ended"),
    Hook(_SCHEDULER, "keep a hybrid's attention blocks when another connector pulls its prompt",
         "e2e/test_hybrid_decode.py", Stake.HITS, replaces="_get_local_prefix_cache_hit",
         where=_IN_OTHERS, ask="divergent local hits for the connector that loads"),
    Hook(_MANAGER, "keep a hybrid's attention blocks when another connector pulls its prompt",
         "e2e/test_hybrid_decode.py", Stake.HITS, calls="get_computed_blocks_for_connector"),
    Hook(_SCHEDULER, "end a request that has read another connector's failed load",
         _BESIDE, Stake.TOKENS, replaces="update_from_output", writes="recompute_kv_load_failures",
         until=(0, 35), where=_IN_OTHERS, ask="nothing: vLLM 0.36 preempts such a request"),
    Hook("distributed.kv_transfer.kv_connector.v1.base.KVConnectorBase_V1",
         "keep MoRIIOConnector from taking a restore for the first chunk of a prefill",
         "e2e/test_moriio.py", Stake.HANGS,
         replaces="update_state_after_alloc build_connector_meta", where=_IN_OTHERS,
         ask="a MoRIIOConnector that ignores the allocation for another connector's load"),
    # ---------------------------------------------------------------- resets and failed steps
    Hook(_SCHEDULER, "reset the cache during transfers",
         _RESETS, Stake.TOKENS, replaces="reset_prefix_cache", fields="requests deferred_frees",
         where=_IN_SCHEDULER, ask=_ASK_RESET),
    Hook(_POOL, "reset the cache during transfers",
         _RESETS, Stake.TOKENS, replaces="get_num_free_blocks", calls="evict_blocks",
         where=_IN_SCHEDULER, ask=_ASK_RESET),
    Hook(_SCHEDULER, "restart a request whose load a reset has outdated",
         _RESETS, Stake.TOKENS, writes="finished_recving_kv_req_ids failed_recving_kv_req_ids",
         where=_IN_SCHEDULER, ask=_ASK_AGAIN),
    Hook(_REQUEST, "restart a request whose load a reset has outdated",
         _RESETS, Stake.TOKENS, writes="status num_computed_tokens", where=_IN_SCHEDULER,
         ask=_ASK_AGAIN),
    Hook(_REQUEST, "keep KV from before a reset, or with shifted positions, from other requests",
         _RESETS, Stake.TOKENS, writes="cache_salt block_hashes", calls="update_block_hashes",
         where=_IN_SCHEDULER, ask="a flag that keeps a request's further blocks out of the cache"),
    Hook(_POOL, "keep routers from forgetting the pool when vLLM resets its own cache",
         "cases/test_routers.py", Stake.HITS, writes="kv_event_queue", where=f"{_HERE}events.py",
         ask="a medium in the event AllBlocksCleared"),
    Hook(_SCHEDULER, "leave alone the hashes that auxiliary outputs use",
         _RESETS, Stake.HANGS, fields="aux_output_connector"),
    Hook(_SCHEDULER, "see which steps begin, and which results come",
         "cases/test_interrupts.py", Stake.TOKENS, replaces="schedule update_from_output",
         finds="update_from_output", where=f"{_HERE}step_watch.py {_IN_SCHEDULER}",
         ask="calls of the connector before it plans a step, and after it has taken its result"),
    Hook("v1.fault_tolerance.engine_core_sentinel.EngineCoreSentinel", "hear of a failed step",
         _FAILURES, Stake.TOKENS, replaces="on_fault", fields="engine", where=_IN_SCHEDULER,
         ask=_ASK_FAULT),
    Hook(_SCHEDULER, "free the blocks of a failed step",
         _FAILURES, Stake.HANGS, writes="processed_step_seq defer_block_free",
         calls="_drain_deferred_frees", fields="sched_step_seq vllm_config",
         where=_IN_SCHEDULER, ask=_ASK_FAULT),
    Hook(_SCHEDULER, "free the blocks of a step that only copies",
         "cases/test_model_families.py", Stake.HANGS, writes="sched_step_seq processed_step_seq",
         calls="_drain_deferred_frees", where=_IN_SCHEDULER,
         ask="counting a step with copies as one that writes KV"),
    # ---------------------------------------------------------------- hits
    Hook(_COORDINATOR, "search its pool by vLLM's rules, with a copy of this object",
         _SEARCH, Stake.TOKENS, writes="block_pool single_type_managers",
         calls="find_longest_cache_hit", where=_IN_GROUPS, ask=_ASK_SEARCH),
    Hook(_GROUP, "search its pool by vLLM's rules, with a copy of this object",
         _SEARCH, Stake.TOKENS, writes="block_pool", where=_IN_GROUPS, ask=_ASK_SEARCH),
    Hook(_GROUP, "count a window's margin in that search, with a copy of this object",
         _FILLS, Stake.HITS, writes="kv_cache_spec", until=(0, 34), need=Need.OPTIONAL,
         where=_IN_MANAGER, ask=_ASK_SEARCH),
    Hook(_GROUP, "count a window's margin in that search, with a copy of this object",
         _FILLS, Stake.HITS, writes="manager_config", since=(0, 35), need=Need.OPTIONAL,
         where=_IN_MANAGER, ask=_ASK_SEARCH),
    Hook(_HYBRID, "count a window's margin in that search, with a copy of this object",
         _FILLS, Stake.HITS, writes="attention_groups", where=_IN_MANAGER, ask=_ASK_SEARCH),
    Hook(_HYBRID, "find the GPU's attention blocks quickly, with a copy of this object",
         _REUSE, Stake.HITS, writes="attention_groups", calls="find_longest_cache_hit_per_group",
         where=f"{_HERE}local_hits.py", ask=_ASK_SEARCH),
    Hook(_SCHEDULER, "leave the GPU's attention blocks out of a load",
         _REUSE, Stake.HITS, replaces="_get_local_prefix_cache_hit",
         fields="block_size connector", where=f"{_HERE}local_hits.py",
         ask="divergent local hits also beside windows, and for a load of only a state"),
    Hook(_MANAGER, "leave the GPU's attention blocks out of a load",
         _REUSE, Stake.HITS, calls="create_kv_cache_blocks truncate_computed_blocks"),
    Hook(_MANAGER, "leave the GPU's attention blocks out of a load",
         _REUSE, Stake.TOKENS, replaces="get_zeroing_block_ids_in_range", until=(0, 31),
         need=Need.OPTIONAL,
         where=f"{_HERE}local_hits.py", ask="nothing: vLLM 0.32 exempts only the blocks of a load"),
    Hook("distributed.kv_transfer.kv_connector.v1.multi_connector.MultiConnector",
         "see whether its hits come first", _REUSE, Stake.TOKENS,
         fields="_connectors _kv_transfer_config"),
    Hook(_SCHEDULER, "store a request's last window before its preemption",
         "cases/test_window_checkpoints.py", Stake.HITS, calls="_request_blocks_can_be_freed"),
    Hook(_REQUEST, "keep a state or a window where prefixes diverge",
         "cases/test_window_checkpoints.py", Stake.HITS, writes="shared_prefix_boundary",
         where=_IN_MANAGER, ask="this position in the result of a connector"),
    # ---------------------------------------------------------------- stores
    Hook(_POOL, "pin blocks during transfers",
         _LAZY, Stake.TOKENS, calls="touch free_blocks",
         fields="blocks cached_block_hashes_by_block"),
    Hook(_POOL, "keep its pins from counting as reuse in --kv-cache-metrics",
         "cases/test_cache_metrics.py", Stake.COMFORT, writes="metrics_collector",
         where=f"{_HERE}free_queue.py", ask="a way to pin a block that is no access"),
    Hook(_REQUEST, "keep only a copy without images and embeddings after a request's end",
         "cases/test_ended_requests.py", Stake.HANGS,
         writes="mm_features lora_request prompt_embeds _prompt_embeds_per_block_hashes",
         fields="_all_token_ids _block_hasher", where=f"{_HERE}ended.py",
         ask="a small record of a request from which a connector can make KV events"),
    Hook(_POOL, "evict stored blocks first",
         _LAZY, Stake.HITS, writes="free_block_queue",
         where="connector/scheduler/lazy.py", ask=_ASK_QUEUE),
    Hook(_POOL, "evict the end of a prompt first, also if a store has pinned it",
         "cases/test_eviction_order.py", Stake.HITS, writes="free_block_queue",
         where="connector/scheduler/block_pool.py", ask=_ASK_QUEUE),
    Hook("v1.core.kv_cache_utils.FreeKVCacheBlockQueue", "put pinned blocks back in their place",
         _LAZY, Stake.HITS, writes="num_free_blocks", need=Need.OPTIONAL,
         where=f"{_HERE}free_queue.py", ask=_ASK_QUEUE),
    Hook("v1.core.kv_cache_utils.KVCacheBlock", "put pinned blocks back in their place",
         _LAZY, Stake.HITS, writes="prev_free_block next_free_block", need=Need.OPTIONAL,
         where=f"{_HERE}free_queue.py", ask=_ASK_QUEUE),
    Hook(_MAMBA, "store the state at the end of decode, with a copy of this object",
         "cases/test_next_turn.py", Stake.HITS, writes="block_pool enable_caching",
         calls="cache_blocks_on_free", since=(0, 35), need=Need.OPTIONAL,
         where=_IN_MANAGER, ask="an offer of that state to connectors"),
    # ---------------------------------------------------------------- weights and adapters
    Hook(_WORKER, "reach the model and the other ranks",
         _IDENTITY, Stake.TOKENS, finds="WorkerBase", calls="get_model",
         fields="vllm_config model_runner",
         where=_IN_RUNNING, ask="the worker as an argument of the connector"),
    Hook(_WORKER, "prepare a worker before it loads the model",
         _IDENTITY, Stake.TOKENS, replaces="__init__",
         where=_IN_RUNNING, ask="a call of the connector's class before the model loads"),
    Hook("model_executor.model_loader.base_loader.BaseModelLoader", "fingerprint the weights",
         _IDENTITY, Stake.TOKENS, replaces="load_model load_weights",
         where=_IN_RUNNING, ask="a call with the filled model, before kernels repack its weights"),
    Hook(_WORKER, "notice new weights",
         _WRITERS, Stake.TOKENS, replaces="load_model apply_model", where=_IN_RUNNING,
         ask=_ASK_WEIGHTS),
    Hook(_GPU_WORKER, "notice new weights",
         _WRITERS, Stake.TOKENS, replaces="reload_weights update_weights finish_weight_update",
         where=_IN_RUNNING, ask=_ASK_WEIGHTS),
    Hook(_GPU_WORKER, "notice new weights",
         _WRITERS, Stake.TOKENS, replaces="reset_weights", since=(0, 32), need=Need.OPTIONAL,
         where=_IN_RUNNING, ask=_ASK_WEIGHTS),
    Hook("v1.worker.gpu.model_runner.GPUModelRunner", "notice new weights, in any model runner",
         _WRITERS, Stake.TOKENS, replaces="load_model reload_weights", need=Need.OPTIONAL,
         where=_IN_RUNNING, ask=_ASK_WEIGHTS),
    Hook("model_executor.models.llama.LlamaForCausalLM", "notice new weights, in any model",
         _WRITERS, Stake.TOKENS, replaces="load_weights", need=Need.OPTIONAL,
         where=_IN_RUNNING, ask=_ASK_WEIGHTS),
    Hook("v1.executor.abstract.Executor", "notice a program's call",
         "e2e/test_changed_models.py", Stake.TOKENS, replaces="collective_rpc",
         where=f"{_HERE}calls.py", ask="calls of the connector around a program's call"),
    Hook(_SCHEDULER, "notice what a program changes in an engine in its own process",
         "e2e/test_changed_models.py", Stake.TOKENS, calls="has_unfinished_requests",
         replaces="add_request schedule update_from_output", finds="update_from_output",
         where=f"{_HERE}calls.py", ask=_ASK_WEIGHTS),
    Hook("v1.engine.core", "know whether an engine is in a program's own process",
         "e2e/test_changed_models.py", Stake.TOKENS, finds="EngineCore EngineCoreProc",
         where=f"{_HERE}calls.py", ask="a field of the configuration that says so"),
    Hook("entrypoints.llm", "know that no code of a program runs between two steps",
         "e2e/test_changed_models.py", Stake.HITS, finds="LLM", need=Need.OPTIONAL,
         where=f"{_HERE}calls.py", ask=_ASK_WEIGHTS),
    Hook("v1.serial_utils", "notice a program's call",
         "e2e/test_changed_models.py", Stake.HANGS, calls="run_method"),
    Hook("v1.worker.gpu_model_runner.GPUModelRunner",
         "keep the seed and the prompt logprobs of a request that starts again",
         "e2e/test_first_tokens.py", Stake.TOKENS, replaces="_update_states",
         writes="num_prompt_logprobs", fields="requests input_batch", until=(0, 33),
         need=Need.OPTIONAL,
         where=f"{_HERE}first_token.py", ask="nothing: vLLM 0.34 has only the second model runner"),
    Hook(_MANAGER, "notice new weights after a reset that leaves the connector out",
         "e2e/test_trainers.py", Stake.TOKENS, replaces="reset_prefix_cache",
         where=f"{_HERE}step_watch.py", ask="a call of the connector after every reset"),
    Hook("lora.worker_manager.WorkerLoRAManager", "notice a changed adapter",
         _IDENTITY, Stake.TOKENS, replaces="_load_adapter", fields="_adapter_manager",
         need=Need.LORA,
         where=_IN_RUNNING, ask="a call of the connector when a worker loads an adapter"),
    Hook("lora.model_manager.LoRAModelManager", "notice a changed adapter",
         "e2e/test_trainers.py", Stake.TOKENS, replaces="activate_adapter", calls="list_adapters",
         fields="lora_index_to_id modules", need=Need.LORA,
         where=_IN_LORA, ask="a call of the connector when a worker loads an adapter"),
    Hook(_SCHEDULER, "restart a request whose adapter has changed",
         _ADAPTERS, Stake.TOKENS, writes="running", calls="_preempt_request get_kv_connector",
         need=Need.LORA, where=_IN_SCHEDULER, ask=_ASK_RESTART),
    Hook(_SCHEDULER, "restart a request whose adapter has changed",
         _ADAPTERS, Stake.TOKENS, writes="prev_step_scheduled_req_ids", until=(0, 33),
         need=Need.LORA, where=_IN_SCHEDULER, ask=_ASK_RESTART),
    Hook(_REQUEST, "restart a request whose adapter has changed",
         _ADAPTERS, Stake.TOKENS, writes="drop_stale_output num_preemptions",
         fields="prefill_stats", need=Need.LORA, where=_IN_SCHEDULER, ask=_ASK_RESTART),
    Hook(_REQUEST, "name an adapter by its content",
         "unit/connector/identity/test_adapters.py", Stake.TOKENS, need=Need.LORA,
         writes="_block_hasher block_hashes lora_request mm_features",
         where=_IN_LORA, ask="block hashes that cover an adapter's content, and not its path"),
    Hook("v1.worker.gpu.model_runner.GPUModelRunner", "leave an integrated GPU its cache",
         "unit/connector/test_integrated_gpu.py", Stake.COMFORT, fields="extensible_kv_cache",
         since=(0, 34), need=Need.OPTIONAL),
    Hook("v1.worker.extensible_kv_cache.ExtensibleKVCache", "leave an integrated GPU its cache",
         "unit/connector/test_integrated_gpu.py", Stake.COMFORT, fields="physical_bytes",
         since=(0, 34), need=Need.OPTIONAL),
    Hook("", "tell workers how many engines their host has",
         "cases/test_start_line.py", Stake.COMFORT, writes="environ", package="os",
         need=Need.OPTIONAL, where=f"{_HERE}host_engines.py",
         ask="a data_parallel_size_local that independent engines keep"),
    # ---------------------------------------------------------------- tools
    Hook("platforms", "pretend a GPU for umbp doctor",
         _PLANS, Stake.COMFORT, writes="_current_platform vllm_version_matches_substr",
         need=Need.TOOL, where=_IN_PRETEND),
    Hook("model_executor.models.registry", "inspect a model in the process that pretends",
         _PLANS, Stake.COMFORT, writes="_run_in_subprocess", need=Need.TOOL, where=_IN_PRETEND),
    Hook("", "import vLLM without its compiled modules",
         _PLANS, Stake.COMFORT, writes="meta_path", package="sys", need=Need.TOOL,
         where=_IN_PRETEND),
    Hook("", "build a model without a driver or compiled operators",
         _PLANS, Stake.COMFORT,
         writes="__getattr__ register_fake current_device_index Stream Event",
         package="torch", need=Need.TOOL, where=_IN_PRETEND),
    Hook("distributed", "form groups of ranks that never communicate",
         _PLANS, Stake.COMFORT, writes="new_group", package="torch", need=Need.TOOL,
         where=_IN_DRY_RUN),
    Hook("distributed.parallel_state", "form groups of ranks that never communicate",
         _PLANS, Stake.COMFORT, writes="GroupCoordinator _node_count", need=Need.TOOL,
         where=_IN_DRY_RUN),
    Hook("distributed.parallel_state.GroupCoordinator", "act as each pipeline stage in turn",
         _PLANS, Stake.COMFORT, writes="rank rank_in_group", need=Need.TOOL, where=_IN_DRY_RUN),
    Hook("config.parallel.ParallelConfig", "act as each pipeline stage in turn",
         _PLANS, Stake.COMFORT, writes="rank", need=Need.TOOL, where=_IN_DRY_RUN),
    Hook(_CORE, "plan the KV caches without workers",
         _PLANS, Stake.COMFORT, calls="_initialize_kv_caches", need=Need.TOOL),
    Hook("config.cache.CacheConfig", "plan without measuring a GPU's free memory",
         _PLANS, Stake.COMFORT, writes="enable_extensible_kv_cache", since=(0, 34), need=Need.TOOL,
         where=_IN_DRY_RUN),
    Hook("model_executor.layers.attention_layer_base.AttentionLayerBase", "mark a drafter's layers",
         "cases/test_model_families.py", Stake.COMFORT, writes="is_draft_layer", need=Need.TOOL,
         where=_IN_DRY_RUN),
    Hook("", "set vLLM's variables for umbp demo and umbp doctor",
         "e2e/test_demo.py", Stake.COMFORT, writes="environ", package="os", need=Need.TOOL,
         where=f"demo/engine.py doctor/model_probe.py {_IN_PRETEND}"),
)
# fmt: on


def check_hooks(vllm_config: Any) -> None:
    """Refuses a vLLM that lacks something in ``HOOKS`` that this engine needs."""
    import vllm

    for name, hook in missing_hooks():
        has_lora = hook.need is Need.LORA and vllm_config.lora_config is not None
        if hook.need is Need.ENGINE or has_lora:
            raise ConfigError(
                f"vLLM {vllm.__version__} lacks {name}, which umbp needs to {hook.purpose}; "
                f"install a newer umbp, or a supported release with `{INSTALL}`"
            )


def missing_hooks(*, imports: bool = False) -> Iterator[tuple[str, Hook]]:
    """Yields each name in ``HOOKS`` that this vLLM lacks, with its ``Hook``.

    Without ``imports``, a module that this process does not use must only exist. To import it could
    take seconds, or memory on a GPU.
    """
    import vllm

    for hook in HOOKS:
        if hook.package != "vllm" or not _applies(hook, vllm.__version__):
            continue
        path, _, last = hook.owner.rpartition(".")
        path, class_name = (path, last) if last[0].isupper() else (hook.owner, "")
        module = sys.modules.get(f"vllm.{path}")
        if module is None and _exists(Path(vllm.__file__).parent.joinpath(*path.split("."))):
            if not imports:
                continue
            module = importlib.import_module(f"vllm.{path}")
        owner = getattr(module, class_name, None) if class_name else module
        if owner is None:
            yield f"vllm.{hook.owner}", hook
            continue
        fields = f"{hook.writes} {hook.fields}".split()
        for name in (*f"{hook.replaces} {hook.finds} {hook.calls}".split(), *fields):
            is_there = name == class_name or hasattr(owner, name)
            if not (is_there or (name in fields and _is_field(owner, name))):
                yield f"{last}.{name}", hook


def _applies(hook: Hook, version: str) -> bool:
    major, minor = hook.until
    is_dropped = hook.until < NEWEST and contains_release(version, (major, minor + 1))
    return contains_release(version, hook.since) and not is_dropped


def _exists(module: Path) -> bool:
    return any(module.with_suffix(suffix).exists() for suffix in (".py", ".pyc", ""))


def _is_field(owner: Any, name: str) -> bool:
    """Returns whether any method of a class uses this name.

    It reads the code, because vLLM sets some fields only after it has made the connector.
    """
    methods = (one for kind in getattr(owner, "__mro__", ()) for one in vars(kind).values())
    codes = (getattr(inspect.unwrap(one), "__code__", None) for one in methods if callable(one))
    return any(code is not None and name in code.co_names for code in codes)
