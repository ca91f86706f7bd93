# SPDX-License-Identifier: Apache-2.0
"""vLLM's connector interface, its requests and its configuration."""

import functools
import sys
from collections.abc import Callable
from typing import Any

from umbp.connector.vllm_compat.patching import calling_object, intercept_class
from umbp.connector.vllm_compat.release import installed_has, why_refused
from umbp.errors import ConfigError


def check_each_engine_config(
    check: Callable[[Any], None], check_arguments: Callable[[Any], None] = lambda _: None
) -> None:
    """Makes vLLM call ``check`` with each engine configuration as soon as it exists.

    Before that, ``check_arguments`` gets the ``EngineArgs``, which vLLM has not changed yet.

    vLLM has no hook for this before it loads the model, which may take minutes. So this function
    wraps ``EngineArgs.create_engine_config``. It does nothing in a process that has not imported
    ``EngineArgs``, because such a process creates no configuration.
    """
    engine_args: Any = getattr(sys.modules.get("vllm.engine.arg_utils"), "EngineArgs", None)
    if not hasattr(engine_args, "create_engine_config"):
        return

    def create_and_check(create: Any, self: Any, /, *args: Any, **kwargs: Any) -> Any:
        check_arguments(self)
        vllm_config = create(self, *args, **kwargs)
        check(vllm_config)
        return vllm_config

    intercept_class(engine_args, "create_engine_config", create_and_check)
    unwrap_config_errors()


@functools.cache
def unwrap_config_errors() -> None:
    """Makes ``VllmConfig`` raise umbp's ``ConfigError`` as it is.

    vLLM calls the connector while pydantic validates this class. pydantic wraps each ``ValueError``
    in its own error, whose last line is a link and not our message.
    """
    refuse_unknown_release()  # This is the first patch at the import of ``connector.py``.
    from pydantic import ValidationError
    from vllm.config import VllmConfig

    def initialize_and_unwrap(initialize: Any, /, *args: Any, **kwargs: Any) -> None:
        try:
            initialize(*args, **kwargs)
        except ValidationError as wrapped:
            for detail in wrapped.errors():
                if isinstance(error := detail.get("ctx", {}).get("error"), ConfigError):
                    raise error from None
            raise

    intercept_class(VllmConfig, "__init__", initialize_and_unwrap)


def refuse_unknown_release() -> None:
    """Raises a ``ConfigError`` on an unsupported vLLM, in one line and without any patch.

    vLLM asks for the connector's class while it validates ``VllmConfig``, before the model loads.
    """
    if why := why_refused():
        if calling_object("vllm.config", "VllmConfig") is None:
            raise ConfigError(why)
        raise _PastPydantic(why) from ConfigError(why)


class _PastPydantic(ValueError):
    """Carries a ``ConfigError`` through pydantic's validation without being wrapped.

    pydantic wraps the text of a ``ValueError``, but passes on what ``__str__`` raises.
    """

    def __str__(self) -> str:
        raise ConfigError(*self.args) from None


def hub_commit(model_config: Any) -> str:
    """Returns the commit of a model from Hugging Face, or an empty string for a local folder.

    Transformers keeps the commit in a private attribute, which vLLM's own connectors also read.
    """
    return getattr(model_config.hf_config, "_commit_hash", None) or ""


def hit_source(name: str) -> Any:
    """Returns vLLM's ``CacheHitSource`` with this name, or None if vLLM is older than 0.32."""
    try:
        from vllm.v1.metrics.cache_hit_source import CacheHitSource
    except ImportError:
        return None
    return CacheHitSource(name)


def kv_cache_access(name: str) -> Any:
    """Returns vLLM's ``KVCacheAccess`` with this name. Needs vLLM 0.34 or later."""
    from vllm.config.kv_transfer import KVCacheAccess

    return KVCacheAccess[name]


def announces_sleep() -> bool:
    """Returns whether vLLM tells connectors before it unmaps the GPU KV cache (since 0.33)."""
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

    return hasattr(KVConnectorBase_V1, "unregister_kv_caches")


def may_read_external_kv(request: Any) -> bool:
    """Returns whether vLLM may take KV from umbp for this request.

    It is also true after a failed load, because ``allow_load`` can lift vLLM's ban on loading.
    """
    return heeds_connectors(request) or has_failed_load(request)


def has_failed_load(request: Any) -> bool:
    return getattr(request, "has_failed_kv_load", False)  # Since 0.36.


def heeds_connectors(request: Any) -> bool:
    """Returns whether vLLM would now take a connector's matched tokens for this request."""
    if hasattr(request, "skip_reading_external_kv"):
        return not request.skip_reading_external_kv
    return not request.skip_reading_prefix_cache  # Before 0.34.


def model_runner(vllm_config: Any) -> int:
    """Returns the version of vLLM's model runner, 1 or 2. Since 0.34, only version 2 exists."""
    return 2 if getattr(vllm_config, "use_v2_model_runner", True) else 1


def may_change_weights(vllm_config: Any) -> bool:
    """Returns whether the engine is set up to take new weights while it runs."""
    return getattr(vllm_config, "weight_transfer_config", None) is not None


def is_server(engine_args: Any) -> bool:
    """Returns whether these are the arguments of a server, and not those of ``LLM``."""
    from vllm.engine.arg_utils import AsyncEngineArgs

    return isinstance(engine_args, AsyncEngineArgs)


def has_rust_frontend() -> bool:
    """Returns whether ``vllm serve`` starts its Rust frontend in place of the Python one."""
    from vllm import envs

    return bool(getattr(envs, "VLLM_USE_RUST_FRONTEND", False))


def spans_nodes(vllm_config: Any) -> bool:
    """Returns whether other nodes, each with a command of its own, may run this engine's ranks."""
    return getattr(getattr(vllm_config, "parallel_config", None), "nnodes", 1) > 1


def is_one_of_several_servers(parallel: Any) -> bool:
    """Returns whether this process is one of the API servers of ``--api-server-count``."""
    return getattr(parallel, "_api_process_count", 1) > 1 and parallel._api_process_rank >= 0


def has_several_schedulers(parallel: Any) -> bool:
    """Returns whether each of several ranks has a scheduler of its own, as under torchrun."""
    executor = getattr(parallel, "distributed_executor_backend", None)
    return bool(executor == "external_launcher" and parallel.world_size > 1)


def hears_only_last_pp_rank(parallel: Any) -> bool:
    """Returns whether earlier pipeline stages cannot report to the scheduler. Only before 0.35."""
    if getattr(parallel, "distributed_executor_backend", None) != "ray":
        return False
    envs = sys.modules.get("vllm.envs")  # The doctor also runs without vLLM.
    is_old = not getattr(envs, "VLLM_USE_RAY_V2_EXECUTOR_BACKEND", True)
    return is_old and parallel.pipeline_parallel_size > 1


def spoils_states_inside_blocks(vllm_config: Any) -> bool:
    """Returns whether vLLM would cache a wrong recurrent state if a prompt ends inside a block.

    With asynchronous scheduling, vLLM 0.31 caches that state again after one more token.
    """
    return not installed_has(0, 32) and bool(vllm_config.scheduler_config.async_scheduling)


def has_auxiliary_outputs(vllm_config: Any) -> bool:
    """Returns whether vLLM caches more outputs beside KV, and shortens hits that lack them."""
    auxiliary = getattr(vllm_config, "aux_output_config", None)
    return auxiliary is not None and bool(auxiliary.enabled)


def lists_auxiliary_objects(vllm_config: Any) -> bool:
    """Returns whether vLLM delivers these outputs as names of objects, and not inline."""
    auxiliary = vllm_config.aux_output_config if has_auxiliary_outputs(vllm_config) else None
    return bool(getattr(auxiliary, "object_key_prefix", None))


def announces_end_of_forward(vllm_config: Any) -> bool:
    """Returns whether the model runner calls ``finish_forward`` before a drafter starts."""
    return bool(getattr(vllm_config, "use_v2_model_runner", True))


def preempts_failed_loads() -> bool:
    """Returns whether vLLM preempts a request whose load has failed inside a step."""
    return installed_has(0, 36)


def runner_rewinds(vllm_config: Any) -> bool:
    """Returns whether the model runner computes the blocks of a load that failed inside a step.

    Before 0.36, vLLM's scheduler moves the request back to these blocks. But the second model
    runner counts positions on the device, and goes on where it was. Only its variant without Triton
    moves back.
    """
    from vllm.platforms import current_platform

    if preempts_failed_loads():
        return False
    if not getattr(vllm_config, "use_v2_model_runner", True):
        return True
    device = getattr(vllm_config, "device_config", None)
    if device is not None and device.device_type != "cpu":
        return False
    if not current_platform.is_cpu():
        return True  # A simulation has no runner.
    # A platform of vLLM may return None for an attribute that it lacks, so ask its class.
    is_standalone = getattr(type(current_platform), "uses_standalone_cpu_model_runner", None)
    return is_standalone is not None and bool(is_standalone())
