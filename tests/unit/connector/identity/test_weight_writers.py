# SPDX-License-Identifier: Apache-2.0
"""umbp hears of each method of vLLM that writes weights, before the method runs."""

import contextlib
from types import SimpleNamespace

import pytest
import torch
from vllm.model_executor.models.llama import LlamaForCausalLM
from vllm.v1.worker.gpu.model_runner import GPUModelRunner
from vllm.v1.worker.gpu_worker import Worker

from lab.releases import vllm_is_before
from umbp.connector.vllm_compat.running import watch_worker

WRITERS = [
    *((Worker, name) for name in ("load_model", "reload_weights", "update_weights")),
    (Worker, "finish_weight_update"),
    *([] if vllm_is_before(0, 32) else [(Worker, "reset_weights")]),
    (GPUModelRunner, "load_model"),
    (GPUModelRunner, "reload_weights"),
    (LlamaForCausalLM, "load_weights"),
]


@pytest.mark.parametrize(("kind", "name"), [*WRITERS, (Worker, "apply_model")])
def test_umbp_hears_first_and_then_leaves_the_method_as_it_was(kind, name, monkeypatch):
    heard = []
    monkeypatch.setattr(kind, name, lambda *_: heard.append("vLLM"))  # Fails without the method.
    parts = {one: object.__new__(one) for one in (Worker, GPUModelRunner, LlamaForCausalLM)}
    worker, runner, model = parts.values()
    torch.nn.Module.__init__(model)
    worker.model_runner, worker.vllm_config = runner, SimpleNamespace(lora_config=None)
    runner.model, runner.speculator = model, None
    with watch_worker(
        worker,
        on_write=lambda: heard.append("write"),
        around_access=lambda _: contextlib.nullcontext(heard.append("access")),
        load_adapter=None,
    ):
        getattr(parts[kind], name)()
    getattr(parts[kind], name)()
    assert heard == ["access" if name == "apply_model" else "write", "vLLM", "vLLM"]
