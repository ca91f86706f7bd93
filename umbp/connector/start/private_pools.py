# SPDX-License-Identifier: Apache-2.0
"""Finds data-parallel engines whose private pools could be one pool of backend ``shared``.

The engine and ``umbp doctor`` both ask this, and pass the result to ``umbp.connector.advice``.
"""

from collections.abc import Mapping
from typing import Any, Final

import attrs

from umbp.backends.base import Backend, HostSite
from umbp.backends.cache.disk.folder import usual_folder
from umbp.backends.registry import find_backend
from umbp.connector.advice import PrivatePools, has_random_hashes
from umbp.connector.start.config import ConnectorOptions, own_options, read_options
from umbp.connector.vllm_compat.engine import may_change_weights
from umbp.connector.vllm_compat.heads import planned_copies
from umbp.errors import UmbpError
from umbp.machine.amd_driver import AmdDriver
from umbp.machine.machine import Machine

_SHARED: Final = "shared"
_OF_EACH_ENGINE: Final = ("disk_capacity_bytes", "disk_write_bytes_per_s")


def private_pools(
    vllm_config: Any,
    raw: Mapping[str, Any],
    environment: Mapping[str, str],
    driver: AmdDriver | None = None,
    kv_copies: int | None = None,
) -> PrivatePools | None:
    """Returns the options with which a host's data-parallel engines could share one pool.

    Returns None if there is nothing to share, or if ``shared`` would refuse this engine. The doctor
    gives ``driver`` and ``kv_copies``, which an engine finds by itself.
    """
    parallel = vllm_config.parallel_config
    # Behind a balancer of the user's own, each engine has a command of its own, and counts 1.
    count, ranks = parallel.data_parallel_size_local, parallel.world_size
    if count <= 1:
        return None
    options, backend, own = read_options(raw, rank_count=ranks)
    is_private = _is_ours(backend) and not backend.pool_in_server
    if not (is_private and _may_share(vllm_config, options, environment) and (shared := _shared())):
        return None
    given = own_options(raw, rank_count=ranks).options
    kept = attrs.fields_dict(ConnectorOptions) | attrs.fields_dict(shared.options_type)
    sizes = {name: getattr(own, name) for name in _OF_EACH_ENGINE if given.get(name) is not None}
    copies = kv_copies or planned_copies(vllm_config)
    site = HostSite(rank_count=ranks, engine_count=count, kv_copies=copies)
    total = backend.footprint(own, site).size_bytes
    changed = {
        "backend": _SHARED,
        **({"capacity_bytes": _size(total)} if total else {}),
        **{name: _size(count * one) for name, one in sizes.items()},
    }
    driver = driver or Machine.here().driver
    counted = driver.of_shared_pool(site)
    if is_capped := not driver.allows(total, counted):
        changed["capacity_bytes"] = _size(driver.capped(total, counted) >> 20 << 20)
    others = {name: one for name, one in given.items() if name in kept and name not in changed}
    removal = ""
    if others.get("disk_path"):
        others["disk_path"] = own.disk_path  # The advice quotes it, so no shell expands a "~".
        removal = usual_folder(own.disk_path).removal_command
    return PrivatePools(count, changed | others, removal, is_capped)


def _is_ours(backend: type[Backend]) -> bool:
    return backend.__module__.startswith("umbp.")


def _shared() -> type[Backend] | None:
    """Returns the backend named ``shared`` if it is umbp's own.

    Another package may own the name, and a fault of that package must not stop this engine.
    """
    try:
        backend = find_backend(_SHARED)
    except UmbpError:
        return None
    return backend if _is_ours(backend) else None


def _may_share(vllm_config: Any, options: ConnectorOptions, environment: Mapping[str, str]) -> bool:
    parallel = vllm_config.parallel_config
    algorithm = str(vllm_config.cache_config.prefix_caching_hash_algo)
    return options.load_async and not (
        # Ray places engines and their ranks later, on any hosts.
        "ray" in (parallel.distributed_executor_backend, parallel.data_parallel_backend)
        or parallel.nnodes_within_dp > 1
        or vllm_config.model_config.enable_sleep_mode
        or may_change_weights(vllm_config)
        or has_random_hashes(algorithm, environment)
    )


def _size(count: int) -> str:
    """Writes 1600 GiB as "1600GiB", which ``format_size`` would round to 1.5 TiB."""
    for unit, shift in (("TiB", 40), ("GiB", 30), ("MiB", 20)):
        if count % (1 << shift) == 0 or count >> shift >= 1000:
            return f"{count >> shift}{unit}"
    return str(count)
