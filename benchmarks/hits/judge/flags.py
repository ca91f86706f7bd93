# SPDX-License-Identifier: Apache-2.0
"""Draws the fields of vLLM's ``SchedulerConfig`` and ``CacheConfig``, or says why it does not."""

import random
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypeAlias

Value: TypeAlias = bool | int | float | str | None
Flags: TypeAlias = Mapping[str, Value]

FAMILIES: Final = ("llama", "gemma3", "qwen3.5", "kimi-linear")
_ATTENTION, _STATES = FAMILIES[:2], FAMILIES[2:]


class Flag(NamedTuple):
    """With this ``chance``, an engine of these families has one of the values.

    It needs the flag ``beside``, and conflicts with the flag ``without``.
    """

    chance: float
    values: Sequence[Value]
    families: Sequence[str] = FAMILIES
    beside: str = ""
    without: str = ""


DRAWN: Final = {
    "policy": Flag(0.4, ("priority",)),
    "cache_aware_admission_window": Flag(0.6, (16, 256, 256), without="policy"),
    "cache_aware_admission_threshold": Flag(
        0.7, (0.0, 0.0, 0.9), beside="cache_aware_admission_window"
    ),
    "max_num_inflight_kv_loads": Flag(0.3, (1, 2, 8, 32)),
    "max_async_kv_loads_per_step": Flag(0.2, (1, 4)),
    "max_num_seqs": Flag(0.4, (2, 4, 8, 16, 64)),
    "max_num_active_seqs": Flag(0.15, (2, 4, 16), without="max_num_seqs"),
    "max_num_batched_tokens": Flag(0.4, (2048, 4096, 16384)),
    "max_num_scheduled_tokens": Flag(0.1, (2048, 4096), without="max_num_batched_tokens"),
    "enable_chunked_prefill": Flag(0.1, (False,), ("llama",), without="max_num_scheduled_tokens"),
    "long_prefill_token_threshold": Flag(0.2, (2048, 4096)),
    "long_prefill_token_threshold_adaptive": Flag(
        0.5, (True,), beside="long_prefill_token_threshold"
    ),
    "scheduler_reserve_full_isl": Flag(0.1, (False,)),
    "watermark": Flag(0.15, (0.02, 0.1, 0.25)),
    "prefill_schedule_interval": Flag(0.1, (2, 3)),
    "disable_hybrid_kv_cache_manager": Flag(0.1, (True,), ("gemma3",)),
    # To save CPU time, no block is small. vLLM makes a hybrid's blocks as large as its states.
    "block_size": Flag(1, (256, 512), _ATTENTION),
    "prefix_match_unit": Flag(0.5, (32, 64), _STATES),
    "prefix_cache_retention_interval": Flag(0.2, (None,), FAMILIES[1:]),
    "enable_mamba_shared_prefix_checkpoint": Flag(0.3, (True,), _STATES),
}
"""A flag that another one names comes before it."""

SIZED: Final = ("num_gpu_blocks_override",)
"""``setups.py`` draws these in proportion to the traffic."""

_EXCUSES: Final = {
    "The clock tells the scheduler of an answer only at the ends of blocks, which needs the "
    "synchronous one. The table of families and the soak run the asynchronous one.": (
        "async_scheduling",
        "async_scheduling_depth",
    ),
    "It needs several ranks, and the clock's engines have one.": (
        "pp_microbatch_min_tokens",
        "enable_prefill_hold",
        "prefill_hold_ttft_weight",
        "prefill_hold_max_wait",
    ),
    "Only the API server reads it, and the scheduler never sees a request that it refuses.": (
        "max_num_queued_reqs",
        "max_num_queued_tokens",
        "stream_interval",
    ),
    "It concerns other input or output than text, which the random traffic lacks.": (
        "runner_type",
        "is_multimodal_model",
        "max_num_encoder_input_tokens",
        "encoder_cache_size",
        "disable_chunked_mm_input",
    ),
    "It names the user's own code.": ("scheduler_cls",),
    "umbp refuses to start without it.": ("enable_prefix_caching",),
    "It chooses a connector, as the contenders do.": (
        "kv_offloading_size",
        "kv_offloading_backend",
    ),
    "It changes only the values of hashes, and the clock makes those up.": (
        "prefix_caching_hash_algo",
    ),
    "It changes only the number of blocks, which is drawn.": (
        "gpu_memory_utilization",
        "kv_cache_memory_bytes",
        "enable_extensible_kv_cache",
    ),
    "It changes the bytes of pages, and with them the sizes of blocks, in which families differ.": (
        "cache_dtype",
        "kv_cache_dtype_skip_layers",
        "mamba_block_size",
        "mamba_cache_dtype",
        "mamba_ssm_cache_dtype",
    ),
    "It chooses kernels or layers of models for which the clock has no times.": (
        "replayssm_buffer_len",
        "use_replayssm",
        "kv_sharing_fast_prefill",
        "swa_bounded_replay",
    ),
    "vLLM derives it from the model or from other fields.": (
        "user_specified_block_size",
        "kv_cache_layout",
        "is_attention_free",
        "sliding_window",
        "sliding_window_cache_dtype",
        "mamba_page_size_padded",
        "skip_page_size_padded",
        "use_kda_recoverssm",
        "num_gpu_blocks",
        "num_cpu_blocks",
        "effective_attention_block_size",
        "kv_cache_size_tokens",
        "kv_cache_max_concurrency",
        "hash_block_size",
        "cache_hit_alignment_tokens",
    ),
}
EXCUSED: Final = {name: reason for reason, names in _EXCUSES.items() for name in names}
"""Why no draw sets a field."""


def draw_flags(family: str, number: int) -> dict[str, Value]:
    """Returns the fields that differ from vLLM's defaults. A new flag changes no other."""
    flags: dict[str, Value] = {}
    for name, flag in DRAWN.items():
        dice = random.Random(f"{number} {name}")
        fits = family in flag.families and flag.without not in flags
        if fits and (not flag.beside or flag.beside in flags) and dice.random() < flag.chance:
            flags[name] = dice.choice(flag.values)
    return flags


def as_arguments(flags: Flags) -> dict[str, Value]:
    """Returns the flags under the names that vLLM's ``EngineArgs`` has for them."""
    return {"scheduling_policy" if name == "policy" else name: one for name, one in flags.items()}
