# SPDX-License-Identifier: Apache-2.0
"""Settings with which an engine starts, but which work against umbp.

The engine logs these warnings, and ``umbp doctor`` shows them. Both fill a ``Launch``, and apply
all ``RULES`` to it. This module imports nothing of vLLM, because the doctor also runs without it.
"""

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import attrs

logger = logging.getLogger(__name__)

HASH_SEED: Final = "PYTHONHASHSEED"
FROM_LMCACHE: Final = "see docs/migrate.md#from-lmcache"


class Advice(NamedTuple):
    """What is wrong, and what to change."""

    what: str
    fix: str

    def __str__(self) -> str:
        return f"{self.what}; {self.fix}"


class PrivatePools(NamedTuple):
    """The data-parallel engines of a host, and the options with which they would share a pool."""

    engine_count: int
    shared_options: Mapping[str, Any]
    removal_command: str = ""  # For the KV on their disk.
    is_capped: bool = False  # Whether AMD's driver refuses one pool of their total size.


@attrs.frozen(kw_only=True)
class Launch:
    """The settings of an engine that ``RULES`` check for warnings. No default causes a warning.

    Attributes:
        is_server: Whether ``vllm serve`` runs the engine, and its flags are known.
        has_disk: See ``writes_until_shutdown``.
        is_lasting: Whether other or later engines may find this engine's KV.
        lmcache_variables: The variables that configure LMCache, if the engine does not run it.
        stray_options: umbp's options beside the ``connectors`` of a ``MultiConnector``.
        has_foreign_scheduler: Whether ``--scheduler-cls`` is not derived from vLLM's class.
        has_other_connector: Whether a ``MultiConnector`` has another connector beside this one.
        why_load_async: Why the engine ignores that option ``load_async`` is false.
        load_limits: vLLM's flags that limit asynchronous loads, if ``load_async`` is false.
        drops_decode_kv: Whether the engine ignores that option ``save_decode_cache`` is true.
        private_pools: Set if several engines of this host could share a pool, and do not.
    """

    environment: Mapping[str, str] = attrs.field(factory=dict)
    is_server: bool = False
    is_rocm: bool = False
    has_disk: bool = False
    is_lasting: bool = False
    offloading_gib: float | None = None
    offloading_backend: str = "native"
    lmcache_variables: Sequence[str] = ()
    has_shutdown_timeout: bool = False
    logs_stats: bool = True
    has_rust_frontend: bool = False
    hash_algorithm: str = "sha256"
    role: str = "kv_both"
    stray_options: Sequence[str] = ()
    has_foreign_scheduler: bool = False
    has_fault_tolerance: bool = False
    has_other_connector: bool = False
    why_load_async: str | None = None
    load_limits: Sequence[str] = ()
    drops_decode_kv: bool = False
    private_pools: PrivatePools | None = None


def has_random_hashes(algorithm: str, environment: Mapping[str, str]) -> bool:
    """Returns whether each vLLM process hashes blocks with a random seed of its own.

    Source: ``resolve_none_hash_seed`` in vLLM's v1/core/kv_cache_utils.py.
    """
    return algorithm.startswith("xxhash") and HASH_SEED not in environment


def writes_until_shutdown(backend: Any, options: Any) -> bool:
    """Returns whether the backend has a disk or a store whose writes may end with the engine.

    They do not if a server that the engine does not start has that tier.
    """
    return bool(backend.has_disk(options) and getattr(options, "starts_server", True))


def _offloading(launch: Launch) -> Advice | None:
    if (size := launch.offloading_gib) is None:
        return None
    if launch.offloading_backend == "lmcache":  # Its server has the size, and not this flag.
        return Advice(
            f"--kv-offloading-size is {size:g} and --kv-offloading-backend is lmcache, so vLLM "
            "replaces umbp with LMCache",
            f"to use umbp, remove both flags; {FROM_LMCACHE}",
        )
    return Advice(
        f"--kv-offloading-size is {size:g}, so vLLM replaces umbp with another connector",
        f'to use umbp, remove the flag and set option total_capacity_bytes to "{size:g}GiB"',
    )


def _lmcache(launch: Launch) -> Advice | None:
    if not launch.lmcache_variables or launch.offloading_gib is not None:
        return None
    return Advice(
        f"umbp does not read LMCache's {' and '.join(launch.lmcache_variables)}",
        f"unset LMCache's variables, and give umbp its own options; {FROM_LMCACHE}",
    )


def _shutdown(launch: Launch) -> Advice | None:
    has_grace = launch.is_rocm or "VLLM_WORKER_SHUTDOWN_TIMEOUT_SECONDS" in launch.environment
    if not (launch.is_server and launch.has_disk) or launch.has_shutdown_timeout or has_grace:
        return None
    return Advice(
        "vLLM will kill this engine at shutdown, before umbp has written its last blocks to the "
        "disk or the store",
        "set --shutdown-timeout 10, or longer if requests must finish",
    )


def _metrics(launch: Launch) -> Advice | None:
    if not launch.is_server or launch.logs_stats:
        return None
    return Advice(
        "--disable-log-stats turns off the metrics of vLLM and umbp, so none of umbp's alerts can "
        "fire, and its dashboard stays empty",
        "remove the flag",
    )


def _frontend(launch: Launch) -> Advice | None:
    if not launch.has_rust_frontend:
        return None
    return Advice(
        "VLLM_USE_RUST_FRONTEND is set, and that frontend drops all vllm:umbp_* metrics, which "
        "umbp's alerts and dashboard need",
        "vllm:external_prefix_cache_queries_total and vllm:external_prefix_cache_hits_total "
        "remain, and count umbp's tokens; for umbp's own metrics, unset the variable",
    )


def _hashes(launch: Launch) -> Advice | None:
    if not (launch.is_lasting and has_random_hashes(launch.hash_algorithm, launch.environment)):
        return None
    return Advice(
        f"prefix_caching_hash_algo is {launch.hash_algorithm} and {HASH_SEED} is not set: after a "
        "restart, the engine will find nothing that it stores now",
        f"set {HASH_SEED} to a fixed value, or --prefix-caching-hash-algo sha256",
    )


def _role(launch: Launch) -> Advice | None:
    if launch.role != "kv_consumer" or launch.is_lasting:
        return None
    return Advice(
        f"kv_role is {launch.role!r}, so umbp restores nothing", 'set "kv_role": "kv_both"'
    )


def _stray_options(launch: Launch) -> Advice | None:
    if not launch.stray_options:
        return None
    return Advice(
        f'option {" and ".join(launch.stray_options)} is beside "connectors", where it has no '
        "effect",
        "move it into the kv_connector_extra_config of UMBPConnector",
    )


def _scheduler(launch: Launch) -> Advice | None:
    if not launch.has_foreign_scheduler:
        return None
    if launch.has_fault_tolerance:
        effect = "with --enable-fault-tolerance, umbp then stores and loads nothing"
    elif launch.has_other_connector:
        effect = "beside another connector, umbp then stores and loads nothing"
    else:
        effect = (
            "requests may pass one that waits for room, a reset of the cache fails during "
            "transfers, and umbp restores no KV of LoRA adapters"
        )
    return Advice(
        f"the class of --scheduler-cls is not derived from vLLM's Scheduler: {effect}",
        "derive it from vllm.v1.core.sched.scheduler.Scheduler",
    )


def _load_mode(launch: Launch) -> Advice | None:
    if launch.why_load_async is not None:
        why, _, fix = launch.why_load_async.partition("; ")
        what = f"option load_async is false and is ignored: {why}"
        return Advice(what, fix or "remove the option")
    if not launch.load_limits:
        return None
    return Advice(
        f"option load_async is false, so {' and '.join(launch.load_limits)} cannot limit umbp's "
        "loads",
        "remove the option",
    )


def _decode_kv(launch: Launch) -> Advice | None:
    if not launch.drops_decode_kv:
        return None
    return Advice(
        "option save_decode_cache is true and is ignored: with a drafter and more than two "
        "pipeline stages, vLLM may not write the last recurrent state of a request's output",
        "to store decode KV, use two pipeline stages at most, or no drafter",
    )


def _data_parallelism(launch: Launch) -> Advice | None:
    if launch.private_pools is None:
        return None
    count, options, removal, is_capped = launch.private_pools
    goal = "to share one pool of the same total size"
    if is_capped:
        goal = (
            "AMD's driver allows one pool of the same total size only if you boot the host with "
            "amdgpu.no_system_mem_limit=1; without that, to share a smaller pool"
        )
    fix = f"{goal}, set kv_connector_extra_config to {json.dumps(options, default=str)}"
    if removal:
        fix += f", and delete the engines' old KV with {removal}"
    loss = "recompute that KV"
    if options.get("store_url"):
        loss = "read that KV from the store, or recompute it"
    return Advice(
        f"each of the {count} data-parallel engines on this host has a pool of its own, and vLLM's "
        f"balancer ignores KV: only about 1 turn in {count} reaches the engine that has the turn "
        f"before it, and the others {loss}",
        fix,
    )


RULES: Final[Mapping[str, Callable[[Launch], Advice | None]]] = {
    "offloading flag": _offloading,
    "LMCache": _lmcache,
    "shutdown": _shutdown,
    "metrics": _metrics,
    "frontend": _frontend,
    "block hashes": _hashes,
    "kv_role": _role,
    "MultiConnector": _stray_options,
    "scheduler": _scheduler,
    "load mode": _load_mode,
    "answers": _decode_kv,
    "data parallelism": _data_parallelism,
}
"""Each rule, by its subject in the doctor's report."""


def advice_for(launch: Launch) -> dict[str, Advice]:
    """Returns the warnings about an engine, by their subjects."""
    return {subject: advice for subject, rule in RULES.items() if (advice := rule(launch))}


def log_advice(launch: Launch) -> None:
    """Logs a line for each warning about an engine."""
    for advice in advice_for(launch).values():
        logger.warning("%s", advice)
