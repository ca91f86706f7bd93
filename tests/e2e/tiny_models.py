# SPDX-License-Identifier: Apache-2.0
"""Configurations of tiny models, for random weights whose output depends on the KV cache."""

from typing import Any, Final

from random_model import QWEN_NEXT

LLAMA: Final[dict[str, Any]] = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "vocab_size": 512,
    "max_position_embeddings": 4096,
    "rms_norm_eps": 1e-5,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
}

ONE_HEAD: Final = LLAMA | {"num_key_value_heads": 1}
"""With tensor parallelism, every rank has the same KV."""

LLAMA_WIDE: Final = LLAMA | {"hidden_size": 256, "head_dim": 64}
"""For GPUs: FlashAttention 3 wants heads of 64 or more."""

LLAMA_8B: Final = LLAMA | {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 16384,
}
"""The shape of Llama-3.1-8B with a small vocabulary: 14 GB. Only tests on a GPU create it."""

GEMMA: Final[dict[str, Any]] = {
    "architectures": ["Gemma3ForCausalLM"],
    "model_type": "gemma3_text",
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention"] * 3 + ["full_attention"],
    "sliding_window": 256,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 32,
    "query_pre_attn_scalar": 32,
    "vocab_size": 512,
    "max_position_embeddings": 4096,
    "rms_norm_eps": 1e-6,
    "rope_theta": 10000.0,
    "rope_local_base_freq": 10000.0,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}
"""Two kinds of attention, so that vLLM makes more than one KV cache group of it."""

MISTRAL: Final = LLAMA | {
    "architectures": ["MistralForCausalLM"],
    "model_type": "mistral",
    "sliding_window": 256,
}
"""Every layer has a window."""

LFM: Final[dict[str, Any]] = {
    "architectures": ["Lfm2ForCausalLM"],
    "model_type": "lfm2",
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_hidden_layers": 4,
    "layer_types": ["conv", "conv", "full_attention", "conv"],
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "conv_L_cache": 3,
    "conv_bias": False,
    "conv_dim": 128,
    "conv_dim_out": 128,
    "block_dim": 128,
    "block_ff_dim": 256,
    "block_multiple_of": 32,
    "block_auto_adjust_ff_dim": False,
    "norm_eps": 1e-5,
    "vocab_size": 512,
    "max_position_embeddings": 8192,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
    "tie_embedding": True,
}
"""Short convolutions beside attention: state that reaches two tokens back."""

GEMMA4: Final = GEMMA | {
    "architectures": ["Gemma4ForCausalLM"],
    "model_type": "gemma4_text",
    "global_head_dim": 64,
    "hidden_size_per_layer_input": 0,
    "vocab_size_per_layer_input": 512,
}
"""Sliding windows whose blocks are longer than those of full attention."""

LLAMA4: Final = LLAMA | {
    "architectures": ["Llama4ForCausalLM"],
    "model_type": "llama4_text",
    "intermediate_size_mlp": 256,
    "no_rope_layers": [1, 1, 1, 0],
    "attention_chunk_size": 256,
    "num_local_experts": 4,
    "num_experts_per_tok": 1,
    "pad_token_id": 0,
}
"""Attention to chunks of a prompt beside full attention."""

GRANITE: Final[dict[str, Any]] = {
    "architectures": ["GraniteMoeHybridForCausalLM"],
    "model_type": "granitemoehybrid",
    "hidden_size": 128,
    "intermediate_size": 256,
    "shared_intermediate_size": 256,
    "num_hidden_layers": 4,
    "layer_types": ["mamba"] * 3 + ["attention"],
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
    "mamba_n_heads": 4,
    "mamba_d_head": 64,
    "mamba_d_state": 32,
    "mamba_n_groups": 1,
    "mamba_expand": 2,
    "vocab_size": 512,
    "max_position_embeddings": 4096,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
"""Mamba's recurrent state beside attention."""

QWEN_SMALL: Final = QWEN_NEXT | {"linear_num_key_heads": 1, "linear_num_value_heads": 2}
"""Half the state, and so shorter blocks. On a CPU, its layers take most of a test's time."""

CONFIGS: Final = {
    "llama": LLAMA,
    "one_head": ONE_HEAD,
    "llama_wide": LLAMA_WIDE,
    "llama_8b": LLAMA_8B,
    "gemma": GEMMA,
    "gemma_wide": GEMMA | {"hidden_size": 256, "head_dim": 64, "query_pre_attn_scalar": 64},
    "mistral": MISTRAL,
    "qwen_next": QWEN_NEXT,
    "qwen_small": QWEN_SMALL,
    "lfm": LFM,
    "gemma4": GEMMA4,
    "llama4": LLAMA4,
    "granite": GRANITE,
}
