# SPDX-License-Identifier: Apache-2.0
"""Changes the weights and adapters of the tiny Llama. The first argument is an engine or worker."""

import json
import logging


def log_start_line(_):
    logging.getLogger("umbp").addHandler(logging.StreamHandler())
    logging.getLogger("umbp").setLevel(logging.INFO)


def change_tensor(_, folder, name):
    """Changes the last element of one tensor in a checkpoint."""
    from safetensors.torch import load_file, save_file

    file = folder / "model.safetensors"
    tensors = {key: one.clone() for key, one in load_file(file).items()}
    tensors[name].view(-1)[-1] += 1
    save_file(tensors, file, {"format": "pt"})


def reload_weights(worker, folder):
    worker.reload_weights(weights_path=str(folder))


def scale_first_norm(worker, rank):
    """Writes a weight of one rank directly, as a trainer may."""
    if worker.rank == rank:
        worker.get_model().model.layers[0].input_layernorm.weight.data.mul_(2)


def write_adapter(_, folder, seed):
    import torch
    from safetensors.torch import save_file

    generator = torch.Generator().manual_seed(seed)
    tensors = {
        f"base_model.model.model.layers.{layer}.self_attn.o_proj.lora_{side}.weight": (
            torch.randn(shape, generator=generator) * 0.15
        )
        for layer in range(4)
        for side, shape in (("A", (8, 128)), ("B", (128, 8)))
    }
    folder.mkdir(exist_ok=True)
    save_file(tensors, folder / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": 8, "lora_alpha": 8, "target_modules": ["o_proj"]}
    (folder / "adapter_config.json").write_text(json.dumps(config))


def answer_with_adapter(engine, tokens, folder, adapter_id, **fields):
    """Returns the answer, and how many tokens umbp has restored."""
    from vllm.lora.request import LoRARequest

    adapter = LoRARequest("support", adapter_id, str(folder), **fields)
    answer = engine.answer(tokens, max_tokens=6, adapter=adapter)
    return answer.tokens, answer.external_tokens
