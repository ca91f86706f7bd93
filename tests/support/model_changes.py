# SPDX-License-Identifier: Apache-2.0
"""Changes the weights and adapters of the tiny Llama. The first argument is an engine or worker."""

import functools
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


scale_first_norm.umbp_keeps_kv = True  # So that only a comparison shows the write.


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


# Each change takes a model and a switch. With False, it undoes itself.

STRENGTH = [5.0]
"""What ``steer`` and ``steered`` obey. It is not part of the model."""


def _mlp(model):
    return model.model.layers[0].mlp


def steer(_layer, _inputs, output):
    return output + STRENGTH[0] * output.roll(1, -1)


def steered(forward):
    @functools.wraps(forward)
    def call(*args, **kwargs):
        return steer(None, None, forward(*args, **kwargs))

    return call


def norm_weight(model, _is_on):
    model.model.layers[0].input_layernorm.weight.data.neg_()


def rotary_table(model, _is_on):
    named = model.named_buffers()
    tables = [one for name, one in named if name.endswith(("inv_freq", "cos_sin_cache"))]
    assert tables
    for table in tables:
        table.copy_(table.flip(-1))


def epsilon(model, is_on):
    model.model.layers[0].input_layernorm.variance_epsilon = 1.0 if is_on else 1e-5


def attention_scale(model, is_on):
    for layer in model.modules():
        if hasattr(layer, "impl"):
            layer.impl.scale *= 4 if is_on else 0.25


def norm_width(model, is_on):
    """No float, so only a call shows it."""
    norm = model.model.layers[0].input_layernorm
    norm.variance_size_override = 2 if is_on else None


def hook(model, is_on):
    if is_on:
        _mlp(model).register_forward_hook(steer)
    else:
        _mlp(model)._forward_hooks.clear()


def global_hook(model, is_on):
    from torch.nn.modules import module

    mlp = _mlp(model)
    if is_on:
        module.register_module_forward_hook(lambda *all: steer(*all) if all[0] is mlp else None)
    else:
        module._global_forward_hooks.clear()


def _replace_forward(owner, is_on):
    owner.forward = steered(owner.forward) if is_on else owner.forward.__wrapped__


def forward_of_layer(model, is_on):
    _replace_forward(_mlp(model), is_on)


def forward_of_class(model, is_on):
    _replace_forward(type(model.model.layers[0].mlp.down_proj), is_on)


def function_of_torch(_model, is_on):
    from torch.nn import functional

    plain = functional.embedding
    functional.embedding = steered(plain) if is_on else plain.__wrapped__


def layer_order(model, _is_on):
    first, second = model.model.layers[:2]
    first.mlp, second.mlp = second.mlp, first.mlp


def in_worker(worker, change, is_on):
    change(worker.get_model(), is_on)


def set_strength(_, strength):
    STRENGTH[0] = strength


def report_status(worker):
    return worker.rank, repr(worker.get_model())


def read_all_weights(worker):
    return sum(float(one.sum()) for one in worker.get_model().parameters())


report_status.umbp_keeps_kv = read_all_weights.umbp_keeps_kv = True


class Extension:
    """For ``worker_extension_cls``."""

    def change_model(self, name, is_on):
        globals()[name](self.get_model(), is_on)
