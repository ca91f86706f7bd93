# SPDX-License-Identifier: Apache-2.0
"""Model folders for ``vllm serve``, and models that edit their configuration in the worker."""

from random_model import make_model, write_config
from tiny_models import LLAMA

YARN = {
    "max_position_embeddings": 16384,
    "rope_theta": 10000,
    "rope_scaling": {
        "type": "yarn",
        "factor": 4.0,
        "original_max_position_embeddings": 4096,
        "beta_fast": 32.0,
        "beta_slow": 1.0,
        "mscale": 1.0,
        "mscale_all_dim": 1.0,
    },
}
DEEPSEEK = {name: value for name, value in LLAMA.items() if name != "head_dim"} | {
    "architectures": ["DeepseekV3ForCausalLM"],
    "model_type": "deepseek_v3",
    "num_hidden_layers": 2,
    "first_k_dense_replace": 2,
    "num_key_value_heads": 4,
    "n_routed_experts": 8,
    "kv_lora_rank": 64,
    "q_lora_rank": 64,
    "qk_nope_head_dim": 32,
    "qk_rope_head_dim": 32,
    "v_head_dim": 32,
    **YARN,
}
MINIMAX = LLAMA | {
    "architectures": ["MiniMaxM2ForCausalLM"],
    "model_type": "minimax_m2",
    "num_hidden_layers": 2,
    "num_local_experts": 4,
    "num_experts_per_tok": 2,
    "rotary_dim": 16,
    "scoring_func": "sigmoid",
    "use_routing_bias": True,
}
QUANTIZATIONS = {
    "awq": {"version": "gemm", "zero_point": True},
    "gptq": {"desc_act": False, "sym": True},
}
GROUP = 128


def checkpoint(config):
    return lambda folder: make_model(folder, config)


def quantized(config, method, layers):
    """Like ``checkpoint``, with four bits in these layers. vLLM must find out which they are."""

    def write(folder):
        import torch
        from safetensors.torch import load, save_file

        def packed(*shape):
            return torch.randint(-(1 << 31), 1 << 31, shape, dtype=torch.int32)

        file = make_model(folder, config) / "model.safetensors"
        tensors = load(file.read_bytes())
        for layer in [name.removesuffix(".weight") for name in tensors]:
            if layer.endswith(layers):
                rows, columns = tensors.pop(f"{layer}.weight").shape
                shape = (columns, rows // 8) if method == "awq" else (columns // 8, rows)
                scales = torch.full((columns // GROUP, rows), 0.1 / columns**0.5)
                tensors[f"{layer}.qweight"] = packed(*shape)
                tensors[f"{layer}.qzeros"] = packed(columns // GROUP, rows // 8)
                tensors[f"{layer}.scales"] = scales.half()
        save_file(tensors, file, {"format": "pt"})
        settings = {"quant_method": method, "bits": 4, "group_size": GROUP, **QUANTIZATIONS[method]}
        write_config(folder, config | {"quantization_config": settings})

    return write
