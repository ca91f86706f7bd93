# SPDX-License-Identifier: Apache-2.0
"""Random weights for tests: the demo's checkpoints, and a loader that needs no checkpoint."""

from collections.abc import Callable
from typing import Any

from umbp.demo.random_model import (
    QWEN_NEXT,
    constant_weight,
    make_model,
    weight_deviation,
    write_config,
)

__all__ = ["QWEN_NEXT", "make_model", "register_random_loader", "write_config"]


def register_random_loader(fill: Callable[[Any], None] | None = None) -> str:
    """Gives vLLM a loader that fills a model without a checkpoint, and returns its load format.

    For models whose checkpoints transformers cannot write. Every rank gets the same shards, so
    tests of several ranks need a checkpoint. ``fill`` may set other weights than the usual ones.
    """
    import torch
    from vllm.model_executor.model_loader import register_model_loader
    from vllm.model_executor.model_loader.base_loader import BaseModelLoader

    @register_model_loader("random")
    class RandomLoader(BaseModelLoader):
        def download_model(self, model_config: Any) -> None:
            """Nothing to download."""

        @torch.no_grad()
        def load_weights(self, model: Any, model_config: Any) -> None:
            if fill is not None:
                fill(model)
                return
            device = next(model.parameters()).device
            generator = torch.Generator(device).manual_seed(1)
            for name, parameter in model.named_parameters():
                constant = constant_weight(name)
                if constant is not None:
                    parameter.fill_(constant)
                elif parameter.dim() >= 2 and parameter.is_floating_point():
                    noise = torch.randn(parameter.shape, generator=generator, device=device)
                    parameter.copy_(noise * weight_deviation(name, parameter.shape[-1]))
                else:
                    # Norms and other factors are 1, biases and indices 0. Gemma's norms add 1.
                    path, _, leaf = name.rpartition(".")
                    adds_one = "Gemma" in type(model.get_submodule(path)).__name__
                    is_factor = leaf == "D" or "scal" in leaf or ("norm" in name and not adds_one)
                    parameter.fill_(is_factor)

    return "random"
