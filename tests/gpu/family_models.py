# SPDX-License-Identifier: Apache-2.0
"""Models with the head sizes of real families, few layers and experts, and random weights.

They need Triton, vLLM's own kernels and on NVIDIA FlashAttention 3, but no other kernels.
"""

import math

import attrs
import torch

COMMON = {
    "hidden_size": 2048,
    "intermediate_size": 512,
    "num_hidden_layers": 4,
    "vocab_size": 512,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
    "max_position_embeddings": 32768,
    "tie_word_embeddings": False,
    "dtype": "bfloat16",
}
QWEN = {
    "num_hidden_layers": 8,
    "num_attention_heads": 16,
    "num_key_value_heads": 2,
    "head_dim": 256,
    "full_attention_interval": 4,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e7,
        "partial_rotary_factor": 0.25,
        "mrope_section": [11, 11, 10],
        "mrope_interleaved": True,
    },
}
MLA = {
    "num_attention_heads": 16,
    "num_key_value_heads": 16,
    "q_lora_rank": 1536,
    "kv_lora_rank": 512,
    "qk_nope_head_dim": 128,
    "qk_rope_head_dim": 64,
    "v_head_dim": 128,
}
KDA = {
    "kda_layers": [1, 2, 3, 5, 6, 7],
    "full_attn_layers": [4, 8],
    "head_dim": 128,
    "num_heads": 16,
    "short_conv_kernel_size": 4,
}
KIMI = dict(
    MLA,
    architectures=["KimiLinearForCausalLM"],
    model_type="kimi_linear",
    num_hidden_layers=8,
    mla_use_nope=True,
)
UNIT = {"prefix_match_unit": 16}


@attrs.frozen
class Family:
    """A Hugging Face configuration, further arguments of vLLM, and the lengths of prompts."""

    config: dict
    arguments: dict = attrs.field(factory=dict)
    lengths: tuple = (840, 1900)


FAMILIES = {
    # Budget / ratio must be 512, 1024 or 2048.
    "qwen4exp": Family(
        dict(
            QWEN,
            architectures=["Qwen4ExpForCausalLM"],
            model_type="qwen4_exp_text",
            num_experts=8,
            num_experts_per_tok=2,
            output_gate_type="silu",
            ple_layer_ids=[2],
            ngram_vocab_size_base=1000,
            split_ngram_parts=1,
            indexer_n_heads=4,
            indexer_kv_heads=1,
            indexer_head_dim=128,
            indexer_budget=2048,
            indexer_compress_ratio=4,
        ),
        {},
        (580, 1900, 3000),
    ),
    # The full-rank gate selects the layers of Kimi K3. Without it vLLM builds those of Kimi-Linear.
    "kimi-k3": Family(
        dict(
            KIMI,
            mla_use_output_gate=True,
            attn_res_block_size=4,
            linear_attn_config=dict(KDA, use_full_rank_gate=True, gate_lower_bound=-5.0),
        ),
        UNIT,
        (840, 1100, 1900),
    ),
    "kimi-linear": Family(dict(KIMI, q_lora_rank=None, linear_attn_config=KDA), {}, (1100, 2100)),
    "granite4": Family(
        {
            "architectures": ["GraniteMoeHybridForCausalLM"],
            "model_type": "granitemoehybrid",
            "hidden_size": 1536,
            "num_attention_heads": 12,
            "num_key_value_heads": 4,
            "attention_multiplier": 128**-0.5,
            "num_local_experts": 8,
            "num_experts_per_tok": 2,
            "position_embedding_type": "nope",
            "mamba_n_heads": 48,
            "mamba_d_head": 64,
            "mamba_d_state": 128,
            "layer_types": ["mamba", "mamba", "attention", "mamba"],
        },
        UNIT,
    ),
    "gpt-oss": Family(
        {
            "architectures": ["GptOssForCausalLM"],
            "model_type": "gpt_oss",
            "num_attention_heads": 64,
            "num_key_value_heads": 8,
            "head_dim": 64,
            "num_local_experts": 8,
            "num_experts_per_tok": 2,
            "sliding_window": 128,
            "swiglu_limit": 7.0,
            "max_position_embeddings": 131072,
            "layer_types": ["sliding_attention", "full_attention"] * 2,
        }
    ),
    "qwen3.5": Family(
        dict(QWEN, architectures=["Qwen3_5ForCausalLM"], model_type="qwen3_5_text"), UNIT
    ),
    "deepseek-v3": Family(
        dict(
            MLA,
            architectures=["DeepseekV3ForCausalLM"],
            model_type="deepseek_v3",
            first_k_dense_replace=4,
            n_routed_experts=8,
            num_experts_per_tok=2,
            n_group=1,
            topk_group=1,
            moe_intermediate_size=512,
        )
    ),
}
FAMILIES["qwen4exp-unit"] = Family(FAMILIES["qwen4exp"].config, UNIT, (840, 3000))


def fill_weights(model):
    """Makes attention peaked and state slow to decay, so that the output depends on both."""
    torch.manual_seed(1)
    for name, parameter in model.named_parameters():
        data = parameter.data
        path, _, leaf = name.rpartition(".")
        module = model.get_submodule(path)
        is_bounded = getattr(module, "gate_lower_bound", None) is not None
        if leaf == "A_log":
            data.fill_(0.0 if is_bounded else -6.0)
        elif leaf == "dt_bias":
            data.fill_(-8.0 if is_bounded else 0.0)
        elif leaf == "A":
            data.fill_(-math.exp(-6.0))
        elif "bias" in leaf or not data.is_floating_point():
            data.zero_()
        elif data.dim() >= 2:
            gain = (
                1.5
                if any(part in name for part in ("qkv_proj", "q_proj", "q_b_proj", "kv_b_proj"))
                else 1.0
            )
            gain = 2.0 if "o_proj" in name or "lm_head" in name else gain
            data.normal_(0.0, 1.0 if "embed" in name else gain / math.sqrt(data.shape[-1]))
        elif "norm" in name:
            adds_one = any(part in type(module).__name__ for part in ("Gemma", "Qwen"))
            start = 0.0 if adds_one else 1.0
            data.fill_(start + (0.5 if path.endswith(("q_norm", "k_norm")) else 0.0))
        else:
            data.fill_(float(leaf == "D" or "scale" in leaf))
