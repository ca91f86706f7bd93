# SPDX-License-Identifier: Apache-2.0
"""Refuses to start an engine whose configuration cannot work, and says what to change."""

import logging
import math
import os
from typing import Any

from umbp.backends.base import Backend
from umbp.backends.mori.machines import if_mori_runs
from umbp.connector.advice import Launch, has_random_hashes, log_advice
from umbp.connector.kv.kinds import NO_PREFIX_CACHING, has_state
from umbp.connector.vllm_compat import (
    announces_sleep,
    block_tokens,
    group_kind,
    is_cacheable,
    may_change_weights,
    state_modes,
    tokens_per_block,
    whole_groups,
    why_not_storable,
)
from umbp.connector.vllm_compat.engine import (
    has_several_schedulers,
    hears_only_last_pp_rank,
    preempts_failed_loads,
    runner_rewinds,
    spoils_states_inside_blocks,
)
from umbp.connector.vllm_compat.listed import engine_config, has_other_connector
from umbp.errors import ConfigError

logger = logging.getLogger(__name__)


def check_supported(vllm_config: Any, kv_cache_config: Any = None) -> None:
    """Raises a ``ConfigError`` if umbp does not support this engine. The error lists all reasons.

    ``kv_cache_config`` is None before vLLM has loaded the model.
    """
    problems = []
    if hears_only_last_pp_rank(vllm_config.parallel_config):
        problems.append(
            "VLLM_USE_RAY_V2_EXECUTOR_BACKEND is 0, and that executor loses what earlier pipeline "
            "stages report; set it to 1"
        )
    # They would have to decide alike, but umbp decides by the clock. The handshake refuses other
    # such executors, but only after the model is loaded.
    if has_several_schedulers(vllm_config.parallel_config):
        problems.append(
            "distributed_executor_backend is external_launcher, which gives each of "
            f"{vllm_config.parallel_config.world_size} ranks a scheduler of its own; start without "
            "torchrun, and set --distributed-executor-backend mp"
        )
    if not vllm_config.cache_config.enable_prefix_caching:
        problems.append(NO_PREFIX_CACHING)
    if kv_cache_config is not None:
        problems += _group_problems(vllm_config, whole_groups(kv_cache_config))
    if problems:
        raise ConfigError("umbp cannot serve this engine: " + "; ".join(problems))


def why_states_are_wrong(vllm_config: Any, kv_cache_config: Any) -> str | None:
    """Returns why umbp refuses an engine in which vLLM caches wrong recurrent state, or None."""
    if not (has_state(kv_cache_config) and spoils_states_inside_blocks(vllm_config)):
        return None
    groups = list(filter(is_cacheable, kv_cache_config.kv_cache_groups))
    sizes = [tokens_per_block(group, vllm_config.parallel_config) for group in groups]
    unit = vllm_config.cache_config.prefix_match_unit or math.gcd(*sizes)
    state_tokens = max(block_tokens(group) for group in groups if group_kind(group).is_state)
    # No hit ends inside a block if that would also be inside the block of a window.
    if unit >= state_tokens or any(
        size > unit and not (kind.is_state or kind.keeps_all_blocks)
        for kind, size in zip(map(group_kind, groups), sizes, strict=True)
    ):
        return None
    return (
        "umbp cannot serve this engine: with asynchronous scheduling, vLLM 0.31 caches wrong "
        f"recurrent state if the unit of hits ({unit} tokens, see --prefix-match-unit) is shorter "
        f"than a block ({state_tokens}); set --no-async-scheduling, or use vLLM 0.32 or later"
    )


def fails_requests(vllm_config: Any, *, keeps_policy: bool) -> bool:
    """Returns whether vLLM ends a request with an error if its KV fails to load.

    Unless ``keeps_policy``, umbp switches to "recompute".
    """
    return keeps_policy and _failure_policy(vllm_config) != "recompute"


def recomputes_failed_loads(vllm_config: Any, *, keeps_policy: bool = False) -> bool:
    """Returns the opposite of ``fails_requests``. Logs a line if umbp will change the policy."""
    if not keeps_policy and _failure_policy(vllm_config) != "recompute":
        # vLLM does not record whether the user wrote "fail".
        logger.info(
            'umbp changes kv_load_failure_policy from "fail", vLLM\'s default, to "recompute"; to '
            'keep "fail", set option keep_load_failure_policy'
        )
    return not fails_requests(vllm_config, keeps_policy=keeps_policy)


def _failure_policy(vllm_config: Any) -> str:
    return str(engine_config(vllm_config).kv_transfer_config.kv_load_failure_policy)


def refuse_random_hashes(vllm_config: Any, *, is_shared: bool) -> None:
    """Refuses a shared pool or a store if each vLLM process hashes blocks with its own seed."""
    algorithm = str(vllm_config.cache_config.prefix_caching_hash_algo)
    if is_shared and has_random_hashes(algorithm, os.environ):
        raise ConfigError(
            f"prefix_caching_hash_algo is {algorithm} and PYTHONHASHSEED is not set, so engines "
            "hash equal blocks differently and share nothing; set PYTHONHASHSEED to one value in "
            "all engines, or --prefix-caching-hash-algo sha256"
        )


def warn_of_random_hashes(vllm_config: Any) -> None:
    """Warns if a restarted engine would hash blocks differently and find no stored KV."""
    algorithm = str(vllm_config.cache_config.prefix_caching_hash_algo)
    log_advice(Launch(hash_algorithm=algorithm, environment=os.environ, is_lasting=True))


def refuse_sleep_mode(
    vllm_config: Any, backend_name: str, backend: type[Backend], *, is_lasting: bool = False
) -> None:
    """Refuses sleep mode if vLLM could unmap the GPU KV cache while the backend still uses it.

    Always refuses it if ``is_lasting``: then other engines may load this engine's KV later.
    """
    if not vllm_config.model_config.enable_sleep_mode:
        return
    if not announces_sleep():
        raise ConfigError(
            "enable_sleep_mode is set, and vLLM before 0.33 does not tell its connector when it "
            "sleeps; start without --enable-sleep-mode, or use vLLM 0.33 or later"
        )
    if is_lasting or not backend.follows_sleep_mode:
        raise ConfigError(
            f"enable_sleep_mode is set, and backend {backend_name!r} does not support it; start "
            'without --enable-sleep-mode, or set option backend to "memory" (without disk_path '
            "or store_url)" + if_mori_runs(' or "embedded"')
        )


def refuse_weight_updates(vllm_config: Any, backend_name: str, *, is_shared: bool) -> None:
    """Refuses a shared pool for an engine whose weights may change while it runs.

    After an update, engines with old and new weights would use the same keys, and load each other's
    KV. Resetting the cache does not prevent this.
    """
    if is_shared and may_change_weights(vllm_config):
        raise ConfigError(
            "weight_transfer_config is set, so this engine's weights may change, but engines with "
            f"other weights may use the pool of backend {backend_name!r}, now or later; remove "
            'weight_transfer_config, or set option backend to "memory" (without disk_path '
            "or store_url)" + if_mori_runs(' or "embedded"')
        )


def load_limits(vllm_config: Any) -> list[str]:
    """Returns the flags that this engine sets to limit asynchronous loads (since vLLM 0.34)."""
    config = vllm_config.scheduler_config
    limits = {
        "--max-num-inflight-kv-loads": getattr(config, "max_num_inflight_kv_loads", None),
        "--max-async-kv-loads-per-step": getattr(config, "max_async_kv_loads_per_step", None),
    }
    return [flag for flag, limit in limits.items() if limit]


def why_load_async(vllm_config: Any, kv_cache_config: Any) -> str | None:
    """Returns why this engine must load KV between steps. None: it may also load within a step."""
    if has_other_connector(vllm_config):
        return "another connector could send or store the KV of a step that has read a failed load"
    return why_steps_are_final(vllm_config, kv_cache_config)


def why_steps_are_final(vllm_config: Any, kv_cache_config: Any) -> str | None:
    """Returns why vLLM cannot repeat a step of this engine in which a load has failed, or None.

    A step copies recurrent state before it loads KV, so it would copy the state too early.
    If a load within a step fails, vLLM can recover only if the model has one KV cache group.

    Before 0.36, vLLM moves the request back instead of preempting it. With asynchronous scheduling,
    it has already planned the next step by then. That step computes a wrong token, which stays.
    """
    groups = kv_cache_config.kv_cache_groups
    if len(groups) > 1 or has_state(kv_cache_config):
        return "a model with recurrent state or several KV cache groups loads between steps"
    if preempts_failed_loads():
        return None
    if any(group_kind(group).drops_blocks for group in groups):
        return "with a sliding window, vLLM would recompute a failed load without the KV before it"
    if vllm_config.parallel_config.pipeline_parallel_size > 1:
        return "with pipeline stages, vLLM cannot undo a step that has read a failed load"
    if not runner_rewinds(vllm_config):
        return "vLLM's model runner for this device cannot undo a step that has read a failed load"
    if vllm_config.scheduler_config.async_scheduling:
        return (
            "with asynchronous scheduling, vLLM cannot undo a step that has read a failed load; "
            "set --no-async-scheduling for load mode sync"
        )
    return None


def loads_may_arrive(vllm_config: Any, kv_cache_config: Any) -> bool:
    """Returns whether vLLM may submit a step while the KV for the step is still being copied.

    When such a step begins, the connector makes the GPU wait for the KV. Returns False if this
    wait would come too late (recurrent state), have no effect (microbatches) or delay all ranks
    (data or pipeline parallelism).
    """
    parallel = vllm_config.parallel_config
    return not (
        has_state(kv_cache_config)
        or parallel.use_ubatching
        or parallel.data_parallel_size > 1
        or parallel.pipeline_parallel_size > 1
    )


def frees_wait_for_steps(vllm_config: Any, kv_cache_config: Any) -> bool:
    """Returns whether vLLM postpones freeing a block until the last step that uses it has run.

    vLLM does so only with asynchronous scheduling, and may not if ``kv_role`` is "kv_producer".
    With a draft model or a sliding window, vLLM may free blocks earlier. With a pipeline, it
    hears only that the last pipeline stage has run.
    """
    return (
        vllm_config.max_concurrent_batches > 1
        and vllm_config.parallel_config.pipeline_parallel_size == 1
        and engine_config(vllm_config).kv_transfer_config.is_kv_consumer
        and vllm_config.speculative_config is None
        and all(group_kind(group).keeps_all_blocks for group in kv_cache_config.kv_cache_groups)
    )


def _group_problems(vllm_config: Any, groups: Any) -> list[str]:
    if not groups:
        return ["the model has no KV cache; remove --kv-transfer-config for this model"]
    shared = [group for group in groups if is_cacheable(group)]
    reasons = dict.fromkeys(why_not_storable(group) for group in shared)
    problems = [
        f"the model has a KV cache that umbp cannot store: {reason}; remove --kv-transfer-config "
        "for this model"
        for reason in reasons
        if reason is not None
    ]
    states = (group for group in shared if group_kind(group).is_state)
    modes = {mode for group in states for mode in state_modes(group)} - {"align"}
    if modes:
        problems.append(
            f"mamba_cache_mode is {', '.join(sorted(modes))}, with which vLLM offers no recurrent "
            "state to connectors; set --enable-prefix-caching and, before vLLM 0.35, "
            "--mamba-cache-mode align"
        )
    return problems
