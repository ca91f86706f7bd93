# SPDX-License-Identifier: Apache-2.0
"""vLLM's connector interface, its requests and its configuration."""

import functools
import sys
from collections.abc import Callable
from typing import Any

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
    create = getattr(engine_args, "create_engine_config", None)
    if create is None:
        return

    @functools.wraps(create)
    def create_and_check(self: Any, *args: Any, **kwargs: Any) -> Any:
        from pydantic import ValidationError

        check_arguments(self)
        try:
            vllm_config = create(self, *args, **kwargs)
        except ValidationError as wrapped:
            # pydantic wraps each ValueError, and ends the log with a link instead of our message.
            for detail in wrapped.errors():
                if isinstance(error := detail.get("ctx", {}).get("error"), ConfigError):
                    raise error from None
            raise
        check(vllm_config)
        return vllm_config

    engine_args.create_engine_config = create_and_check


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
    """Returns whether vLLM tells connectors before it unmaps KV memory, as it does since 0.33."""
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1

    return hasattr(KVConnectorBase_V1, "unregister_kv_caches")


def may_read_external_kv(request: Any) -> bool:
    """Returns whether vLLM would take KV from a connector for this request."""
    if hasattr(request, "skip_reading_external_kv"):
        return not request.skip_reading_external_kv
    return not request.skip_reading_prefix_cache  # Before 0.34.


def model_runner(vllm_config: Any) -> int:
    """Returns the version of vLLM's model runner, 1 or 2. Since 0.34, only version 2 exists."""
    return 2 if getattr(vllm_config, "use_v2_model_runner", True) else 1


def may_change_weights(vllm_config: Any) -> bool:
    """Returns whether the engine is set up to take new weights while it runs."""
    return getattr(vllm_config, "weight_transfer_config", None) is not None
