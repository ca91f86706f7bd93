# SPDX-License-Identifier: Apache-2.0
"""The families of models in the table, whose KV caches vLLM's own code plans as for an H100.

Each has one period of its model's layers. Hits depend only on the proportions of layers and pages,
so the sizes that leave no trace in the KV cache are small.
"""

import copy
import functools
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias
from unittest import mock

import attrs

Config: TypeAlias = Mapping[str, Any]

MODEL_TOKENS: Final = 12_288
TYPICAL_TOKENS: Final = 5_120
GPU_CONTEXTS: Final = 5
"""The GPU holds this many typical contexts at rest, or else one request of the greatest length."""

_COMMON: Final = {
    "hidden_size": 2048,
    "intermediate_size": 512,
    "vocab_size": 512,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
    "max_position_embeddings": 32768,
    "dtype": "bfloat16",
}


def _model(architecture: str, model_type: str, layers: int, **fields: Any) -> Config:
    named = {"architectures": [architecture], "model_type": model_type}
    return _COMMON | named | {"num_hidden_layers": layers} | fields


def _heads(query: int, key: int, size: int) -> Config:
    return {"num_attention_heads": query, "num_key_value_heads": key, "head_dim": size}


def _windows(count: int, tokens: int) -> Config:
    kinds = ["sliding_attention"] * count + ["full_attention"]
    return {"sliding_window": tokens, "layer_types": kinds}


def _delta_net(key_heads: int, value_heads: int) -> Config:
    rope = {"rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25}
    return {
        "full_attention_interval": 4,
        "linear_num_key_heads": key_heads,
        "linear_num_value_heads": value_heads,
        "mamba_ssm_dtype": "float32",
        "rope_parameters": rope | {"mrope_section": [11, 11, 10], "mrope_interleaved": True},
    }


_LLAMA: Final = _model("LlamaForCausalLM", "llama", 2, **_heads(32, 8, 128))
_GPT_OSS: Final = _model(
    "GptOssForCausalLM",
    "gpt_oss",
    2,
    **_heads(64, 8, 64),
    **_windows(1, 128),
    num_local_experts=4,
    num_experts_per_tok=2,
)
_GEMMA_3: Final = _model(
    "Gemma3ForCausalLM", "gemma3_text", 6, **_heads(32, 16, 128), **_windows(5, 1024)
)
_GEMMA_4: Final = _model(
    "Gemma4ForCausalLM",
    "gemma4_text",
    6,
    **_heads(32, 16, 256),
    **_windows(5, 1024),
    num_global_key_value_heads=4,
    global_head_dim=512,
    attention_k_eq_v=True,
    vocab_size_per_layer_input=512,
    hidden_size_per_layer_input=0,
)
_PHI_3: Final = _model("Phi3ForCausalLM", "phi3", 2, **_heads(32, 32, 96), sliding_window=2047)
_DEEPSEEK: Final = _model(
    "DeepseekV4ForCausalLM",
    "deepseek_v4",
    8,
    hidden_size=4096,
    n_routed_experts=8,
    topk_method="noaux_tc",
    compress_ratios=[0, 0, 4, 128, 4, 128, 4, 128],
)
_QWEN_3_5: Final = _model(
    "Qwen3_5ForCausalLM", "qwen3_5_text", 4, **_heads(16, 4, 256), **_delta_net(16, 32)
)
_KIMI: Final = _model(
    "KimiLinearForCausalLM",
    "kimi_linear",
    4,
    hidden_size=2304,
    num_attention_heads=32,
    head_dim=72,
    kv_lora_rank=512,
    qk_nope_head_dim=128,
    qk_rope_head_dim=64,
    v_head_dim=128,
    mla_use_nope=True,
    linear_attn_config={
        "kda_layers": [1, 2, 3],
        "full_attn_layers": [4],
        "head_dim": 128,
        "num_heads": 32,
        "short_conv_kernel_size": 4,
    },
)
_EAGLE: Final = _model("LlamaForCausalLM", "llama", 1, draft_vocab_size=512)


@attrs.frozen(eq=False)
class Family:
    """A model, and vLLM's arguments for it.

    Attributes:
        narrow: Makes all pages smaller by one factor, for a backend that needs real bytes.
        drafter: The method of speculative decoding, if the table runs one with this family.
        drawn_tokens: The tokens for which a block of random traffic stands. A typical request
            must fill several of the family's largest blocks, and costs time for each small one.
    """

    config: Config
    arguments: Config = attrs.field(factory=dict)
    narrow: Config | None = None
    drafter: str = ""
    drawn_tokens: int = 64


FAMILIES: Final = {
    "llama": Family(_LLAMA, narrow=_heads(32, 1, 64), drafter="eagle3"),
    "gpt-oss": Family(_GPT_OSS, drafter="eagle3"),
    # With vLLM's default, the windows of one step of these four would fill the small GPU.
    "gemma3": Family(_GEMMA_3, {"max_num_batched_tokens": 4096}, narrow=_heads(32, 1, 64)),
    "gemma4": Family(_GEMMA_4, {"max_num_batched_tokens": 2048}),
    "phi3": Family(_PHI_3, {"max_num_batched_tokens": 2048}),
    "deepseek-v4": Family(_DEEPSEEK, {"max_num_batched_tokens": 256}, drawn_tokens=32),
    "qwen3.5": Family(_QWEN_3_5, narrow={**_heads(16, 1, 256), **_delta_net(4, 8)}, drafter="mtp"),
    "kimi-linear": Family(_KIMI, drawn_tokens=128),
}


@attrs.frozen
class Scale:
    """Tokens of the longest request and of a typical one, and the typical ones in the GPU."""

    model_tokens: int
    typical_tokens: int
    gpu_contexts: int


@attrs.frozen(eq=False)
class Plan:
    """vLLM's configurations of an engine.

    Attributes:
        contexts: How many typical ones its GPU holds.
        least_blocks: The smallest KV cache that holds the longest request.
        replan: Lets vLLM plan the KV caches again, for the scheduler and for the workers.
    """

    vllm_config: Any
    scheduler_cache: Any
    worker_cache: Any
    block_bytes: int
    contexts: float
    scale: Scale
    least_blocks: int
    replan: Callable[[], Any]

    def with_gpu(self, blocks: int) -> "Plan":
        """Returns the plan for another size of the KV cache. This one must not be used after it."""
        from vllm.v1.engine import core

        cache_config = self.vllm_config.cache_config
        cache_config.num_gpu_blocks = cache_config.num_gpu_blocks_override = blocks
        scheduler, (worker,) = self.replan()
        caches = {}
        for name, sized in (("scheduler_cache", scheduler), ("worker_cache", worker)):
            cache = caches[name] = copy.copy(getattr(self, name))
            cache.num_blocks, cache.kv_cache_tensors = sized.num_blocks, sized.kv_cache_tensors
        core.update_kv_cache_capacity(self.vllm_config, caches["scheduler_cache"])
        contexts = self.contexts * blocks / self.scheduler_cache.num_blocks
        return attrs.evolve(self, **caches, contexts=contexts)

    def room(self, tokens: int) -> float:
        """Returns the blocks that a request adds to a pool, if it has this many new tokens."""
        from umbp.connector import vllm_compat

        room = 0.0
        for group in filter(vllm_compat.is_cacheable, self.scheduler_cache.kv_cache_groups):
            kind = vllm_compat.group_kind(group)
            blocks = min(tokens, kind.window_tokens or tokens) / group.block_size
            room += min(1, blocks) if kind.is_state else blocks
        return room


def plan(
    family: Family, folder: Path, *, is_narrow: bool, drafts: bool, scale: Scale | None = None
) -> Plan:
    """Plans an engine with the defaults of ``vllm serve``. A process can do that only once."""
    from vllm.config import DeviceConfig
    from vllm.engine.arg_utils import EngineArgs
    from vllm.usage.usage_lib import UsageContext
    from vllm.v1.engine import core

    from umbp.connector.vllm_compat.dry_run import plan_pp_ranks
    from umbp.connector.vllm_compat.groups import blocks_of_longest_request, planned_block_bytes

    scale = scale or Scale(MODEL_TOKENS, TYPICAL_TOKENS, GPU_CONTEXTS)
    model = {**family.config, **((is_narrow and family.narrow) or {})}
    model["max_position_embeddings"] = max(model["max_position_embeddings"], scale.model_tokens)
    arguments = dict(family.arguments)
    if drafts:
        drafter = arguments["speculative_config"] = {"method": family.drafter}
        drafter["num_speculative_tokens"] = 2
        if family.drafter == "mtp":
            model["mtp_num_hidden_layers"] = 1
        else:
            heads = {name: model[name] for name in _heads(0, 0, 0)}
            drafter["model"] = _write(folder / "eagle3", {**_EAGLE, **heads})
    config = EngineArgs(
        model=_write(folder / "model", model),
        skip_tokenizer_init=True,
        max_model_len=scale.model_tokens,
        enforce_eager=True,
        **arguments,
    ).create_engine_config(UsageContext.OPENAI_API_SERVER)
    planner, planned = core.plan_kv_cache, []

    def sized(vllm_config: Any, layers: Any, memory: Any, groups: Any) -> Any:
        longest = sum(blocks_of_longest_request(one, vllm_config) for one in groups)
        resting = sum(_resting_blocks(one, scale.typical_tokens) for one in groups)
        blocks = max(scale.gpu_contexts * resting, longest) + 1
        vllm_config.cache_config.num_gpu_blocks_override = blocks
        replan = functools.partial(planner, vllm_config, layers, memory, groups)
        cache, workers = replan()
        planned.append((cache, blocks / resting, longest + 1, replan))
        return cache, workers

    with mock.patch.object(core, "plan_kv_cache", sized):
        worker_cache = plan_pp_ranks(config)[0].kv_cache_config
    config.device_config = DeviceConfig("cpu")
    ((cache, contexts, least, replan),) = planned
    block_bytes = planned_block_bytes(cache)
    return Plan(config, cache, worker_cache, block_bytes, contexts, scale, least, replan)


def _write(folder: Path, config: Config) -> str:
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config), encoding="utf-8")
    return str(folder)


def _resting_blocks(group: Any, typical_tokens: int) -> int:
    """Returns the blocks of a group with which a typical context can go on."""
    from umbp.connector import vllm_compat

    if not vllm_compat.is_cacheable(group):
        return 0
    kind = vllm_compat.group_kind(group)
    return (
        1 if kind.is_state else int(-(-(kind.window_tokens or typical_tokens) // group.block_size))
    )
