# SPDX-License-Identifier: Apache-2.0
"""Every place where umbp replaces or reaches into vLLM, beside the connector interface.

An engine checks this table at its start, and ``make next`` checks it for a new release. The table
has what ``tools/vllm_needs.py`` cannot read from umbp's imports.
"""

import importlib
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from umbp.connector.vllm_compat.release import OLDEST, SUPPORTED, contains_release
from umbp.errors import ConfigError


class Hook(NamedTuple):
    """What umbp does to one class of vLLM, for one purpose.

    Attributes:
        owner: The class, with its module below ``vllm``.
        purpose: Continues "umbp needs it to".
        test: A file in ``tests`` that uses the hook on the real class.
        replaces: Names of methods, of the class or of one object.
        calls: Names of other methods.
        fields: Names of fields that umbp reads or writes.
        since: The first release that has them.
        is_for_lora: Whether only engines with LoRA need them.
    """

    owner: str
    purpose: str
    test: str
    replaces: str = ""
    calls: str = ""
    fields: str = ""
    since: tuple[int, int] = OLDEST
    is_for_lora: bool = False


_CORE: Final = "v1.engine.core.EngineCore"
_SCHEDULER: Final = "v1.core.sched.scheduler.Scheduler"
_MANAGER: Final = "v1.core.kv_cache_manager.KVCacheManager"
_POOL: Final = "v1.core.block_pool.BlockPool"
_GROUP: Final = "v1.core.single_type_kv_cache_manager.SingleTypeKVCacheManager"
_REQUEST: Final = "v1.request.Request"
_WORKER: Final = "v1.worker.worker_base.WorkerBase"
_RESETS: Final = "cases/test_busy_resets.py"
_FAILURES: Final = "cases/test_failed_steps.py"
_REUSE: Final = "cases/test_gpu_blocks.py"
_IDENTITY: Final = "e2e/test_engine_identity.py"

# fmt: off
HOOKS: Final = (
    Hook("engine.arg_utils.EngineArgs", "refuse a configuration before the model loads",
         "cases/test_engine_arguments.py", replaces="create_engine_config"),
    Hook("config.vllm.VllmConfig", "show its errors in one line",
         "cases/test_engine_arguments.py", replaces="__init__"),
    Hook("config.vllm.VllmConfig", "keep enable_mm_embeds as the user chose it",
         "cases/test_embeddings.py", replaces="_resolve_mm_embedding_inputs"),
    Hook("distributed.kv_transfer.kv_connector.factory.KVConnectorFactory", "register its name",
         "unit/connector/test_plugin.py", fields="_registry"),
    Hook(_CORE, "compare the options of all ranks",
         "e2e/test_served_nodes.py", replaces="_initialize_kv_caches"),
    Hook(_CORE, "ask the workers what their KV is called",
         "e2e/test_engine_processes.py", fields="model_executor"),
    Hook(_SCHEDULER, "reset the cache during transfers",
         _RESETS, replaces="reset_prefix_cache",
         fields="requests deferred_frees finished_recving_kv_req_ids failed_recving_kv_req_ids"),
    Hook(_SCHEDULER, "load again for a request that has lost its blocks",
         "cases/test_theme_03_load_failures.py", fields="kv_cache_manager _inflight_prefills"),
    Hook(_SCHEDULER, "load again for a request that has lost its blocks",
         "cases/test_theme_03_load_failures.py", calls="_unreserve_parked", since=(0, 35)),
    Hook(_SCHEDULER, "load only for requests that can soon run",
         "cases/test_places.py",
         fields="running num_waiting_for_streaming_input max_num_active_reqs "
                "max_num_scheduled_tokens policy lora_config"),
    Hook(_SCHEDULER, "leave alone the hashes that auxiliary outputs use",
         _RESETS, fields="aux_output_connector"),
    Hook(_SCHEDULER, "see which step's result has come",
         _FAILURES, calls="update_from_output"),
    Hook(_SCHEDULER, "free the blocks of a failed step",
         _FAILURES, calls="_drain_deferred_frees",
         fields="defer_block_free sched_step_seq processed_step_seq"),
    Hook("v1.fault_tolerance.engine_core_sentinel.EngineCoreSentinel", "hear of a failed step",
         _FAILURES, replaces="on_fault", fields="engine"),
    Hook(_MANAGER, "keep later requests behind one that waits",
         "cases/test_overload.py", replaces="allocate_slots"),
    Hook("v1.core.kv_cache_coordinator.KVCacheCoordinator", "search for hits by vLLM's rules",
         "unit/connector/test_groups.py",
         calls="find_longest_cache_hit", fields="block_pool single_type_managers"),
    Hook(_SCHEDULER, "leave the GPU's attention blocks out of a load",
         _REUSE, replaces="_get_local_prefix_cache_hit _preempt_request",
         fields="block_size connector"),
    Hook(_MANAGER, "leave the GPU's attention blocks out of a load",
         _REUSE, calls="create_kv_cache_blocks truncate_computed_blocks"),
    Hook("v1.core.kv_cache_coordinator.HybridKVCacheCoordinator", "find those attention blocks",
         _REUSE, calls="find_longest_cache_hit_per_group", fields="attention_groups"),
    Hook("distributed.kv_transfer.kv_connector.v1.multi_connector.MultiConnector",
         "see whether it comes first", _REUSE, fields="_connectors"),
    Hook(_GROUP, "keep the blocks of a load out of the cache",
         "cases/test_theme_03_load_failures.py",
         fields="block_pool req_to_blocks num_cached_block"),
    Hook(_POOL, "reset the cache during transfers",
         _RESETS, replaces="get_num_free_blocks", calls="evict_blocks"),
    Hook(_POOL, "hold blocks during transfers",
         "cases/test_lazy_offload.py", calls="touch free_blocks",
         fields="blocks free_block_queue cached_block_hashes_by_block"),
    Hook(_REQUEST, "restart or isolate a request after a reset",
         _RESETS, calls="update_block_hashes",
         fields="status num_computed_tokens cache_salt block_hashes"),
    Hook(_REQUEST, "name an adapter by its content",
         "unit/connector/identity/test_adapters.py", fields="_block_hasher", is_for_lora=True),
    Hook(_WORKER, "prepare a worker before it loads the model",
         _IDENTITY, replaces="__init__", calls="get_model", fields="vllm_config model_runner"),
    Hook(_WORKER, "notice new weights",
         _IDENTITY, replaces="load_model apply_model"),
    Hook("v1.worker.gpu_worker.Worker", "notice new weights",
         _IDENTITY, replaces="reload_weights update_weights finish_weight_update"),
    Hook("model_executor.model_loader.base_loader.BaseModelLoader", "fingerprint the weights",
         _IDENTITY, replaces="load_model load_weights"),
    Hook("lora.worker_manager.WorkerLoRAManager", "notice a changed adapter",
         _IDENTITY, replaces="_load_adapter", is_for_lora=True),
)
# fmt: on


def check_hooks(vllm_config: Any) -> None:
    """Refuses a vLLM that lacks something in ``HOOKS``."""
    import vllm

    for name, hook in missing_hooks():
        if not hook.is_for_lora or vllm_config.lora_config is not None:
            raise ConfigError(
                f"vLLM {vllm.__version__} lacks {name}, which umbp needs to {hook.purpose}; "
                f"install a release of vLLM from {SUPPORTED}, or a newer umbp"
            )


def missing_hooks(*, imports: bool = False) -> Iterator[tuple[str, Hook]]:
    """Yields each name that this vLLM lacks, with its row.

    Without ``imports``, a module that this process does not use must only exist. To import it could
    take seconds, or memory on a GPU.
    """
    import vllm

    for hook in HOOKS:
        if not contains_release(vllm.__version__, hook.since):
            continue
        path, _, class_name = hook.owner.rpartition(".")
        module = sys.modules.get(f"vllm.{path}")
        if module is None and _exists(Path(vllm.__file__).parent.joinpath(*path.split("."))):
            if not imports:
                continue
            module = importlib.import_module(f"vllm.{path}")
        owner = getattr(module, class_name, None)
        if not isinstance(owner, type):
            yield f"vllm.{hook.owner}", hook
            continue
        fields = hook.fields.split()
        for name in (*hook.replaces.split(), *hook.calls.split(), *fields):
            if not (hasattr(owner, name) or (name in fields and _is_field(owner, name))):
                yield f"{class_name}.{name}", hook


def _exists(module: Path) -> bool:
    return any(module.with_suffix(suffix).exists() for suffix in (".py", ".pyc", ""))


def _is_field(owner: type, name: str) -> bool:
    """Reads a class's code, because vLLM sets some fields only after it has made the connector."""
    methods = (one for kind in owner.__mro__ for one in vars(kind).values())
    codes = (getattr(inspect.unwrap(one), "__code__", None) for one in methods if callable(one))
    return any(code is not None and name in code.co_names for code in codes)
