# SPDX-License-Identifier: Apache-2.0
"""Everything that umbp checks before an engine loads its model. ``umbp doctor`` runs it, too.

The doctor has no ``VllmConfig``. If a check reads another setting of vLLM, add this setting to
``umbp.doctor.engine``.
"""

from collections.abc import Callable
from typing import Any

from umbp.backends.base import Backend
from umbp.backends.registry import find_backend
from umbp.backends.servers import store_url
from umbp.connector.start.config import ConnectorConfig
from umbp.connector.start.support import (
    check_supported,
    refuse_random_hashes,
    refuse_sleep_mode,
    refuse_weight_updates,
    why_states_are_wrong,
)
from umbp.connector.vllm_compat.heads import planned_copies
from umbp.errors import ConfigError


def check_engine(
    vllm_config: Any,
    kv_cache_config: Any = None,
    find: Callable[[str], type[Backend]] = find_backend,
    kv_copies: int | None = None,
) -> ConnectorConfig:
    """Returns umbp's configuration. Raises an error if umbp cannot serve this engine.

    ``kv_cache_config`` is None before vLLM has loaded the model. ``kv_copies`` is that of
    ``HostSite``, if ``vllm_config`` cannot tell it.
    """
    check_supported(vllm_config, kv_cache_config)
    if kv_cache_config is not None and (why := why_states_are_wrong(vllm_config, kv_cache_config)):
        raise ConfigError(why)
    config = ConnectorConfig.from_vllm(vllm_config, find)
    config.check_host(
        vllm_config.parallel_config,
        has_started=kv_cache_config is not None,
        kv_copies=kv_copies or planned_copies(vllm_config),
    )
    name, is_lasting = config.options.backend, config.backend.is_lasting(config.backend_options)
    refuse_sleep_mode(vllm_config, name, config.backend, is_lasting=is_lasting)
    is_shared = config.backend.pool_in_server or bool(
        store_url(config.backend, config.backend_options)
    )
    refuse_random_hashes(vllm_config, is_shared=is_shared)
    refuse_weight_updates(vllm_config, name, is_shared=is_lasting)
    return config
