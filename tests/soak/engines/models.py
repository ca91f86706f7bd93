# SPDX-License-Identifier: Apache-2.0
"""The tiny models and adapters, and the arguments with which an engine runs them."""

import json
import shutil
from pathlib import Path
from typing import Any, Final

import attrs
import tiny_models
from hybrids import QWEN

from lab.releases import hybrid_may_run_ahead
from umbp.demo.random_model import make_model

MAX_TOKENS: Final = 1024
BATCH: Final = 4
ADAPTERS: Final = ("red", "blue", "green")
VERSIONS: Final = 3
"""How many different files each adapter has in turn."""

TRAINED_MODELS: Final = ("plain", "adapters")
NORMS: Final = {
    2: "model.layers.0.input_layernorm.weight",
    3: "model.layers.1.input_layernorm.weight",
}
"""Weights 2 and 3 of these models are weights 0 with this parameter negated.

A CPU repacks linear layers, and ranks split them. Each pipeline stage has one of the two.
"""

SETTINGS: Final = {4: {"rope_theta": 2000.0}, 5: {"rms_norm_eps": 0.002}}
"""Weights 4 and 5 are weights 0 with another rotary table, and with another plain attribute."""

_RANK: Final = 8


@attrs.frozen
class Model:
    """A kind of model.

    Attributes:
        on_cpu: Its name in ``tiny_models``, as is ``on_gpu``.
        layers: What it keeps of that model's layers. Fewer layers are faster, and round less.
        groups: How many blocks a block's tokens take, if the model has no recurrent state.
        unit: A hit ends at a multiple of this many tokens.
        longest: The longest first prompt of a conversation.
        blocks: The sizes of the KV cache that it may have. The least is full at times, unless the
            model has recurrent state, which a preempted request may lose.
        release: The oldest vLLM that runs it.
    """

    on_cpu: str
    on_gpu: str
    layers: dict[str, Any]
    blocks: tuple[int, ...]
    arguments: dict[str, Any] = attrs.field(factory=dict)
    groups: int = 1
    unit: int = 32
    longest: int = 400
    release: tuple[int, int] = (0, 31)

    @property
    def has_state(self) -> bool:
        return "prefix_match_unit" in self.arguments

    @property
    def has_adapters(self) -> bool:
        return "enable_lora" in self.arguments

    def config(self, *, on_gpu: bool) -> dict[str, Any]:
        whole = tiny_models.CONFIGS[self.on_gpu if on_gpu else self.on_cpu]
        return whole | {"num_hidden_layers": 2} | self.layers


def _beside_attention(kind: str) -> dict[str, Any]:
    return {"layer_types": [kind, "full_attention"]}


_LORA: Final = {"dtype": "bfloat16", "enable_lora": True, "max_loras": 2, "max_lora_rank": _RANK}
MODELS: Final = {
    "plain": Model("llama", "llama_wide", {}, (40, 256)),
    "adapters": Model("llama", "llama_wide", {}, (40, 256), _LORA, longest=250),
    "windows": Model(
        "gemma",
        "gemma_wide",
        _beside_attention("sliding_attention") | {"sliding_window": 96},
        (80, 512),
        groups=2,
    ),
    # With a choice of experts or sharper attention, rounding would look like wrong KV.
    "mamba": Model(
        "granite",
        "granite",
        {"layer_types": ["mamba", "attention"], "num_local_experts": 2, "num_attention_heads": 2}
        | {"attention_multiplier": 1 / 32},
        (96,),
        QWEN.arguments,
        unit=16,
        longest=300,
        release=(0, 35),
    ),
    "delta nets": Model(
        "qwen_small",
        "qwen_next",
        _beside_attention("linear_attention") | {"full_attention_interval": 2, "num_experts": 2},
        (96,),
        QWEN.arguments,
        unit=16,
    ),
}


def engine_settings(
    name: str, ranks: int, *, on_gpu: bool, stages: int = 1
) -> tuple[dict[str, Any], dict[str, str]]:
    """Returns the arguments and variables that all engines of a model have on this device."""
    model = MODELS[name]
    arguments = {"block_size": 32, "dtype": "float32", "enforce_eager": True} | model.arguments
    if on_gpu:
        from gpu_engines import on_a_gpu

        settings = on_a_gpu("memory", model.on_gpu, ranks=ranks)
        arguments, variables = arguments | settings.arguments, settings.environment
    else:
        arguments["gpu_memory_utilization"] = 0.02
        variables = {"VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        if ranks > 1:
            arguments |= {"tensor_parallel_size": ranks, "distributed_executor_backend": "mp"}
    if stages > 1:
        arguments |= {"pipeline_parallel_size": stages, "distributed_executor_backend": "mp"}
    if model.has_state and not hybrid_may_run_ahead():
        arguments["async_scheduling"] = False
    arguments |= {
        "enable_prefix_caching": True,
        "max_model_len": MAX_TOKENS,
        "max_num_batched_tokens": MAX_TOKENS,
        "max_num_seqs": BATCH,
        "num_gpu_blocks_override": max(model.blocks),
        "skip_tokenizer_init": True,
    }
    return {name: one for name, one in arguments.items() if one is not None}, variables


@attrs.frozen
class Shelf:
    """The folder with the weights and adapters of a soak. Nothing changes them."""

    folder: Path

    def weights(self, model: str, seed: int) -> Path:
        return self.folder / f"{model.replace(' ', '-')}-{seed}"

    def adapter(self, name: str, version: int) -> Path:
        return self.folder / f"{name}-{version}"

    def fill(self, names: list[str], on_gpu: bool) -> None:
        for name in names:
            for seed in (0, 1):
                make_model(self.weights(name, seed), MODELS[name].config(on_gpu=on_gpu), seed=seed)
            for seed, norm in NORMS.items() if name in TRAINED_MODELS else ():
                _write_negated(self.weights(name, 0), self.weights(name, seed), norm)
            for seed, fields in SETTINGS.items() if name in TRAINED_MODELS else ():
                _write_configured(self.weights(name, 0), self.weights(name, seed), fields)
        width = MODELS["adapters"].config(on_gpu=on_gpu)["hidden_size"]
        for name in ADAPTERS:
            for version in range(VERSIONS):
                _write_adapter(self.adapter(name, version), width, adapter_number(name, version))


def adapter_number(name: str, version: int) -> int:
    return 1 + ADAPTERS.index(name) * VERSIONS + version


def copy_files(source: Path, target: Path) -> None:
    """Overwrites files in place, and gives them new times."""
    shutil.copytree(source, target, dirs_exist_ok=True, copy_function=shutil.copy)


def _write_configured(source: Path, target: Path, fields: dict[str, float]) -> None:
    copy_files(source, target)
    config = json.loads((source / "config.json").read_text())
    (target / "config.json").write_text(json.dumps(config | fields))


def _write_negated(source: Path, target: Path, name: str) -> None:
    from safetensors.torch import load_file, save_file

    copy_files(source, target)
    tensors = load_file(source / "model.safetensors")
    save_file(tensors | {name: -tensors[name]}, target / "model.safetensors", {"format": "pt"})


def _write_adapter(folder: Path, width: int, seed: int) -> None:
    """Changes the first layer, and so the KV of the second."""
    import torch
    from safetensors.torch import save_file

    generator = torch.Generator().manual_seed(seed)
    name = "base_model.model.model.layers.0.self_attn.o_proj.lora_{}.weight"
    tensors = {
        name.format("A"): torch.randn((_RANK, width), generator=generator) / width**0.5,
        name.format("B"): torch.randn((width, _RANK), generator=generator) * 0.7,
    }
    folder.mkdir(parents=True)
    save_file(tensors, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": _RANK, "lora_alpha": _RANK, "target_modules": ["o_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))
