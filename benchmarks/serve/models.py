# SPDX-License-Identifier: Apache-2.0
"""The shapes of the models. Their weights are dummies, because only times matter."""

import os
from pathlib import Path
from typing import Any, Final

import attrs

from benchmarks.common.results import save

PLAIN: Final = "llama"
HYBRID: Final = "hybrid"
WINDOWS: Final = "windows"

_COMMON: Final[dict[str, Any]] = {
    "hidden_size": 4096,
    "num_hidden_layers": 32,
    "max_position_embeddings": 131072,
    "tie_word_embeddings": False,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "dtype": "bfloat16",
}
_LLAMA_8B: Final = _COMMON | {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "vocab_size": 128256,
    "rope_theta": 500000.0,
}
_QWEN_9B: Final = _COMMON | {
    "architectures": ["Qwen3_5ForCausalLM"],
    "model_type": "qwen3_5_text",
    "intermediate_size": 12288,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "vocab_size": 248320,
    "full_attention_interval": 4,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "mamba_ssm_dtype": "float32",
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e7,
        "partial_rotary_factor": 0.25,
        "mrope_section": [11, 11, 10],
        "mrope_interleaved": True,
    },
}
_GEMMA_4B: Final = _COMMON | {
    "architectures": ["Gemma3ForCausalLM"],
    "model_type": "gemma3_text",
    "hidden_size": 2560,
    "intermediate_size": 10240,
    "num_hidden_layers": 34,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "vocab_size": 262208,
    "tie_word_embeddings": True,
    "sliding_window": 1024,
    "layer_types": (6 * [*5 * ["sliding_attention"], "full_attention"])[:34],
}
_SMALL: Final = {
    "hidden_size": 64,
    "intermediate_size": 64,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "vocab_size": 1024,
}
_SMALL_LLAMA: Final = _LLAMA_8B | _SMALL | {"num_hidden_layers": 2, "head_dim": 64}
_SMALL_GEMMA: Final = {
    **_GEMMA_4B,
    **_SMALL,
    "num_hidden_layers": 2,
    "head_dim": 64,
    "sliding_window": 64,
    "layer_types": ["sliding_attention", "full_attention"],
}
_SMALL_QWEN: Final = {
    **_QWEN_9B,
    **_SMALL,
    # It has the same kinds of KV as Qwen3.5, which vLLM cannot import without torchvision.
    "architectures": ["Qwen3NextForCausalLM"],
    "model_type": "qwen3_next",
    "rope_parameters": {"rope_type": "default", "rope_theta": 1e7, "partial_rotary_factor": 0.25},
    "num_experts": 2,
    "num_experts_per_tok": 1,
    "moe_intermediate_size": 64,
    "shared_expert_intermediate_size": 64,
    "layer_types": ["linear_attention", "full_attention"],
    "num_hidden_layers": 2,
    "full_attention_interval": 2,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
}


def cache_folder() -> Path:
    """Returns the folder for what the benchmark keeps between its runs."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "umbp-benchmark"


@attrs.frozen
class Model:
    """A model without weights.

    Attributes:
        weight_bytes: The size of its weights.
        state_tokens: The size of one recurrent state, as tokens whose KV is equally large.
            vLLM gives the state a whole block in each of its cache groups. A model with sliding
            windows has those in place of a state.
        window_groups: Its cache groups with a sliding window.
    """

    name: str
    config: dict[str, Any] = attrs.field(eq=False)
    weight_bytes: int = 0
    state_tokens: int = 0
    window_groups: int = 0

    @property
    def token_bytes(self) -> int:
        """Bytes of KV for one token in the layers of full attention, on all ranks together."""
        config = self.config
        layers = config["num_hidden_layers"] // config.get("full_attention_interval", 1)
        if "layer_types" in config:
            layers = config["layer_types"].count("full_attention")
        value_bytes = 2 if config["dtype"] == "bfloat16" else 4
        return int(2 * value_bytes * layers * config["num_key_value_heads"] * config["head_dim"])

    def write(self) -> Path:
        """Writes the model's folder. Its path is fixed, because vLLM's compile cache hashes it."""
        folder = cache_folder() / f"{self.name}-{self.config['dtype']}"
        folder.mkdir(parents=True, exist_ok=True)
        save(folder / "config.json", self.config)
        return folder


def models(device: str, *, small: bool) -> dict[str, Model]:
    """Returns the models, by their names on the command line."""
    # Many CPUs need ten times as long for bfloat16, but vLLM runs the hybrid only with it.
    dtype = {"dtype": "float32"} if device == "cpu" else {}
    if small:
        return {
            PLAIN: Model("small-Llama", _SMALL_LLAMA | dtype),
            HYBRID: Model("small-Qwen3-Next", _SMALL_QWEN, state_tokens=128),
            WINDOWS: Model("small-Gemma", _SMALL_GEMMA | dtype, state_tokens=64, window_groups=1),
        }
    return {
        PLAIN: Model("Llama-3.1-8B", _LLAMA_8B | dtype, weight_bytes=15 << 30),
        HYBRID: Model("Qwen3.5-9B", _QWEN_9B, weight_bytes=17 << 30, state_tokens=3 * 576),
        WINDOWS: Model(
            "Gemma-3-4B", _GEMMA_4B | dtype, 8 << 30, state_tokens=6 * 1024, window_groups=6
        ),
    }
