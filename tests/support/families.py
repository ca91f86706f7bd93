# SPDX-License-Identifier: Apache-2.0
"""Gets the KV cache groups of model families from vLLM's own model code, without a GPU.

    python tests/support/families.py FOLDER [FAMILY ...]

This pickles the ``KVCacheConfig`` of each family into a folder, and for each of ``ENGINES`` the
arguments of ``family_model``. Each needs its own process.

The models are tiny, and the sizes of their heads lead to short KV blocks. The cache managers, and
the way in which layers form groups, are those of the real models.
"""

import argparse
import json
import multiprocessing
import os
import pickle
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from umbp.connector.vllm_compat.dry_run import plan_pp_ranks
from umbp.connector.vllm_compat.pretend_gpu import pretend_gpu

_QWEN: Final = {
    "hidden_size": 2048,
    "num_hidden_layers": 8,
    "num_attention_heads": 16,
    "num_key_value_heads": 2,
    "head_dim": 256,
    "vocab_size": 512,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "full_attention_interval": 4,
    "linear_num_key_heads": 1,
    "linear_num_value_heads": 1,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e7,
        "partial_rotary_factor": 0.25,
        "mrope_section": [11, 11, 10],
        "mrope_interleaved": True,
    },
}
FAMILIES: Final[dict[str, dict[str, Any]]] = {
    "DeepSeek-V4": {
        "architectures": ["DeepseekV4ForCausalLM"],
        "model_type": "deepseek_v4",
        "num_hidden_layers": 8,
        "n_routed_experts": 8,
        "vocab_size": 512,
        "topk_method": "noaux_tc",
        "compress_ratios": [0, 0, 4, 128, 4, 128, 4, 128],
    },
    "Kimi K3": {
        "architectures": ["KimiLinearForCausalLM"],
        "model_type": "kimi_linear",
        "hidden_size": 2304,
        "num_hidden_layers": 8,
        "num_attention_heads": 32,
        "head_dim": 72,
        "intermediate_size": 512,
        "vocab_size": 512,
        "max_position_embeddings": 32768,
        "q_lora_rank": 512,
        "kv_lora_rank": 512,
        "qk_nope_head_dim": 128,
        "qk_rope_head_dim": 64,
        "v_head_dim": 128,
        "mla_use_nope": True,
        "mla_use_output_gate": True,
        "attn_res_block_size": 4,
        "linear_attn_config": {
            "use_full_rank_gate": True,  # Without it, vLLM builds the layers of Kimi-Linear.
            "gate_lower_bound": -5.0,
            "kda_layers": [1, 2, 3, 5, 6, 7],
            "full_attn_layers": [4, 8],
            "head_dim": 128,
            "num_heads": 1,
            "short_conv_kernel_size": 4,
        },
    },
    "GLM 5": {
        "architectures": ["Glm5NextForCausalLM"],
        "model_type": "glm5_next_text",
        "num_hidden_layers": 8,
        "n_routed_experts": 8,
        "vocab_size": 512,
        "pad_token_id": 0,
        "mhc": True,
        "mla_use_nope": True,
        "topk_method": "noaux_tc",
        "scoring_func": "sigmoid",
        "indexer_rope_interleave": False,
        "linear_num_heads": 1,
        "linear_head_dim": 64,
    },
    "MiniMax M3": {
        "architectures": ["MiniMaxM3SparseForCausalLM"],
        "model_type": "minimax_m3_vl_text",
        "num_hidden_layers": 8,
        "num_local_experts": 8,
        "vocab_size": 512,
        "bos_token_id": 1,
        "eos_token_id": 2,
        "layer_types": ["full_attention"] * 3 + ["minimax_m3_sparse"] * 5,
    },
    "Qwen 3.5": {
        **_QWEN,
        "architectures": ["Qwen3_5ForCausalLM"],
        "model_type": "qwen3_5_text",
        "intermediate_size": 512,
    },
    "Qwen3.8-Flash-Next": {
        **_QWEN,
        "architectures": ["Qwen4ExpForCausalLM"],
        "model_type": "qwen4_exp_text",
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "output_gate_type": "silu",
        "ple_layer_ids": [2],
        "ngram_vocab_size_base": 1000,
        "split_ngram_parts": 1,
        "indexer_n_heads": 4,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 128,
        "indexer_budget": 2048,
        "indexer_compress_ratio": 4,
    },
    "Granite 4": {
        "architectures": ["GraniteMoeHybridForCausalLM"],
        "model_type": "granitemoehybrid",
        "hidden_size": 1536,
        "num_hidden_layers": 10,
        "num_attention_heads": 12,
        "num_key_value_heads": 4,
        "intermediate_size": 512,
        "vocab_size": 512,
        "max_position_embeddings": 32768,
        "num_local_experts": 4,
        "mamba_n_heads": 48,
        "mamba_d_head": 64,
        "mamba_d_state": 32,
        "layer_types": ["linear_attention"] * 5 + ["full_attention"] + ["linear_attention"] * 4,
    },
    "Gemma 4": {
        "architectures": ["Gemma4ForCausalLM"],
        "model_type": "gemma4_text",
        "num_hidden_layers": 12,
        "intermediate_size": 512,
        "vocab_size": 512,
        "vocab_size_per_layer_input": 512,
        "hidden_size_per_layer_input": 0,
    },
    "Llama 4": {
        "architectures": ["Llama4ForCausalLM"],
        "model_type": "llama4_text",
        "hidden_size": 1024,
        "num_hidden_layers": 8,
        "num_attention_heads": 8,
        "num_key_value_heads": 2,
        "head_dim": 128,
        "intermediate_size": 512,
        "intermediate_size_mlp": 512,
        "num_local_experts": 4,
        "vocab_size": 512,
        "max_position_embeddings": 32768,
        "attention_chunk_size": 256,
    },
}
"""A Hugging Face configuration for each family, by its common name."""

_KIMI = FAMILIES["Kimi K3"]
_SMALL = {
    "hidden_size": 512,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 64,
    "vocab_size": 512,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
    "max_position_embeddings": 32768,
}
STEP_3_5 = {
    "architectures": ["Step3p5ForCausalLM"],
    "model_type": "step3p5",
    "num_nextn_predict_layers": 3,
    "layer_types": ["full_attention"] + ["sliding_attention"] * 6,
    "moe_layers_enum": "3",
    "moe_num_experts": 8,
    "moe_top_k": 2,
    "moe_intermediate_size": 512,
    "share_expert_dim": 512,
    "use_moe_router_bias": True,
    "need_fp32_gate": True,
    "norm_expert_weight": True,
}
_WINDOWS = {
    **_SMALL,
    "sliding_window": 24,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
}
MORE_HYBRIDS: Final = {
    "Qwen3-Next": {
        **FAMILIES["Qwen 3.5"],
        "architectures": ["Qwen3NextForCausalLM"],
        "model_type": "qwen3_next",
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e7},
    },
    "LFM 2": {
        **_SMALL,
        "architectures": ["Lfm2ForCausalLM"],
        "model_type": "lfm2",
        "layer_types": ["conv", "conv", "full_attention", "conv"],
        "conv_dim": 512,
        "block_dim": 512,
        "block_ff_dim": 512,
    },
    "Kimi-Linear": {
        **_KIMI,
        "q_lora_rank": None,
        "linear_attn_config": {**_KIMI["linear_attn_config"], "use_full_rank_gate": False},
    },
    "Gemma 3": {**_WINDOWS, "architectures": ["Gemma3ForCausalLM"], "model_type": "gemma3_text"},
    "gpt-oss": {
        **_WINDOWS,
        "architectures": ["GptOssForCausalLM"],
        "model_type": "gpt_oss",
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
    },
}
"""Further families with several groups. Those above have the same cache managers."""

_KIMI_WITH_DRAFTER = {
    "architectures": ["KimiK3ForConditionalGeneration"],
    "model_type": "kimi_k3",
    "text_config": {
        **_KIMI,
        "num_nextn_predict_layers": 1,
        "linear_attn_config": {**_KIMI["linear_attn_config"], "num_heads": 2},
    },
}
_KIMI_FLAGS = {
    "tensor_parallel_size": 2,
    "language_model_only": True,
    "speculative_config": {"method": "mtp", "num_speculative_tokens": 2},
}
ENGINES: Final = {
    "Kimi K3 on two stages": (
        _KIMI_WITH_DRAFTER,
        {**_KIMI_FLAGS, "decode_context_parallel_size": 2},
        "6,2",
    ),
    "Kimi K3 on three stages": (_KIMI_WITH_DRAFTER, _KIMI_FLAGS, "3,4,1"),
    "Step 3.5": (
        _WINDOWS | STEP_3_5 | {"num_attention_groups": 4},
        {
            "tensor_parallel_size": 2,
            "speculative_config": {"method": "mtp", "num_speculative_tokens": 3},
        },
        "4",
    ),
    "Qwen3.8-Flash-Next on eight ranks": (
        {
            **FAMILIES["Qwen3.8-Flash-Next"],
            "num_experts": 8,
            "linear_num_key_heads": 8,
            "linear_num_value_heads": 8,
        },
        {"tensor_parallel_size": 8},
        "8",
    ),
}
"""Engines with several ranks: the model, vLLM's arguments, and the layers of each stage."""

_BLOCKS: Final = 512
"""Enough for one request, and small enough to allocate."""


def _plan(model, arguments):
    """Returns arguments for ``family_model``. Call it once per process."""
    from vllm.engine.arg_utils import EngineArgs

    with tempfile.TemporaryDirectory() as folder:
        os.environ["VLLM_CACHE_ROOT"] = folder
        Path(folder, "config.json").write_text(json.dumps({**model, "dtype": "bfloat16"}))
        config = EngineArgs(
            model=folder,
            skip_tokenizer_init=True,
            max_model_len=1024,
            enforce_eager=True,
            num_gpu_blocks_override=_BLOCKS,
            **arguments,
        ).create_engine_config()
        return {
            "groups": plan_pp_ranks(config),
            "ranks": config.parallel_config.tensor_parallel_size,
            "context_ranks": config.parallel_config.decode_context_parallel_size,
            "drafter": config.speculative_config,
            "hash_lookahead_tokens": config.num_hash_lookahead_tokens,
        }


def _save(family: str, folder: Path) -> None:
    if family in ENGINES:
        model, arguments, layers = ENGINES[family]
        os.environ["VLLM_PP_LAYER_PARTITION"] = layers
        found = _plan(model, {**arguments, "pipeline_parallel_size": len(layers.split(","))})
    else:
        found = _plan((FAMILIES | MORE_HYBRIDS)[family], {})["groups"][0].kv_cache_config
    (folder / f"{family}.pickle").write_bytes(pickle.dumps(found))


def main(arguments: Sequence[str] | None = None) -> int:
    """Returns the number of families that vLLM did not build."""
    parser = argparse.ArgumentParser(description="Pickles the KV cache groups of model families.")
    parser.add_argument("folder", type=Path)
    parser.add_argument("families", nargs="*", metavar="FAMILY", help=", ".join(FAMILIES))
    options = parser.parse_args(arguments)
    os.environ.setdefault("VLLM_LOGGING_LEVEL", "ERROR")
    pretend_gpu()
    import vllm.v1.engine.core  # noqa: F401 - once, and not in each process

    processes = [
        multiprocessing.get_context("fork").Process(target=_save, args=(family, options.folder))
        for family in options.families or [*FAMILIES, *MORE_HYBRIDS, *ENGINES]
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    return sum(process.exitcode != 0 for process in processes)


if __name__ == "__main__":
    sys.exit(main())
