# SPDX-License-Identifier: Apache-2.0
"""umbp tells a program's own code in a model from that of vLLM and its libraries."""

import functools
import importlib
import weakref
from types import MethodType

import pytest
import torch
from vllm.model_executor.layers import activation
from vllm.model_executor.models.llama import LlamaMLP
from vllm.model_executor.models.utils import PPMissingLayer
from vllm.v1.worker.gpu_worker import Worker
from ways_to_patch import Callable

from umbp.connector.identity import foreign, libraries
from umbp.connector.identity.attributes import parts_of, structure, values


def mine(*_):
    return None


def declared(*_):
    return None


declared.umbp_keeps_kv = True


class Plugin(torch.nn.Module):
    def forward_oot(self):
        return None


def patched(model):
    return min(foreign.patches(parts(model)), default=None)


def generated(layer):
    """vLLM's backend for Transformers gives a mixture of experts such a ``forward``."""
    code = torch.fx.symbolic_trace(torch.nn.ReLU()).graph.python_code("self")
    exec(code.src, scope := dict(code.globals))
    return MethodType(scope["forward"], layer)


def parts(model):
    return parts_of({"model": model})


def doubt(model):
    return foreign.in_doubt(parts(model), foreign.patches(parts(model)))


METHODS = {
    "a function": (lambda _: mine, True),
    "a partial": (lambda _: functools.partial(mine), True),
    "under torch's decorator": (lambda _: torch.no_grad()(mine), True),
    "named like the original": (lambda one: functools.wraps(one.forward)(lambda: None), True),
    "vLLM's": (lambda _: PPMissingLayer().forward, False),
    "vLLM's with a cache": (lambda _: functools.cache(PPMissingLayer().forward), False),
    "generated": (generated, False),
    "another method of the class": (lambda one: one.forward_oot, False),
    "declared": (lambda _: declared, False),
}


@pytest.mark.parametrize("name", ["forward", "_forward_method"])
@pytest.mark.parametrize("kind", METHODS)
def test_only_a_foreign_method_is_a_patch_of_a_layer(name, kind):
    (make, is_foreign), model = METHODS[kind], torch.nn.Sequential(layer := Plugin())
    before = structure(parts(model))
    setattr(layer, name, make(layer))
    assert patched(model) == ("model.0" if is_foreign else None)
    assert structure(parts(model)) != before


@pytest.mark.parametrize("hook", [PPMissingLayer().forward, declared], ids=["vLLM's", "declared"])
def test_such_a_hook_is_no_patch_and_no_change(hook):
    model = torch.nn.Linear(2, 2)
    before = structure(parts(model))
    model.register_forward_pre_hook(hook)
    assert (doubt(model), structure(parts(model))) == (None, before)


def test_a_hook_of_all_layers_is_foreign():
    with torch.nn.modules.module.register_module_forward_hook(mine):
        assert doubt(torch.nn.Linear(2, 2)) == "each layer"


@pytest.mark.parametrize("kernel", [mine, Callable(mine)], ids=["function", "object"])
def test_code_that_a_layer_holds_is_a_patch_unless_a_class_is_from_its_package(kernel):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    model[0].kernel = kernel
    assert doubt(model) == "model.0.kernel"
    model[0].kernel = mine
    assert patched(model.append(Plugin())) is None


def test_a_programs_class_is_patched_only_by_another_package(monkeypatch):
    assert patched(Plugin()) is None
    exec("def forward(self): pass", scope := {"__name__": "__main__"})
    monkeypatch.setattr(Plugin, "forward_oot", scope["forward"])
    assert doubt(Plugin()).endswith("Plugin.forward_oot")


def test_an_installed_package_may_only_fill_the_variables_of_vllm(monkeypatch):
    model = torch.nn.Linear(2, 2)
    monkeypatch.setattr(activation, "logger", pytest.approx)
    model.kernel = pytest.approx
    assert doubt(model) is None
    monkeypatch.setattr(activation, "logger", mine)
    assert doubt(model).endswith("activation.logger")


def test_what_torch_compile_leaves_in_a_module_is_no_patch(monkeypatch):
    exec("def call(): pass", scope := {})
    for module in (activation, torch.nn.modules.activation):
        monkeypatch.setattr(module, "__compiled_fn_1", scope["call"], raising=False)
    assert doubt(torch.nn.Linear(2, 2)) is None


def test_vllms_own_imports_are_no_patches():
    for name in ("layers.mamba.mamba_mixer2", "layers.quantization.fp8", "models.qwen3_next"):
        importlib.import_module(f"vllm.model_executor.{name}")
    assert doubt(torch.nn.Linear(2, 2)) is None


def test_a_patch_of_python_that_vllm_imports_is_none_of_vllm(monkeypatch):
    for module in (functools, activation):
        monkeypatch.setattr(module, "traced", mine, raising=False)
    assert doubt(torch.nn.Linear(2, 2)) is None


@pytest.mark.parametrize("is_plugin", [False, True], ids=["program", "plugin"])
def test_a_patch_of_the_worker_is_named_and_only_a_plugins_is_in_doubt(monkeypatch, is_plugin):
    monkeypatch.setattr(
        libraries, "plugin_packages", lambda: {__name__.partition(".")[0]} if is_plugin else set()
    )
    monkeypatch.setattr(Worker, "load_model", mine)
    model = torch.nn.Linear(2, 2)
    assert foreign.patches(parts(model))["vllm.v1.worker.gpu_worker.Worker.load_model"] is mine
    assert bool(doubt(model)) == is_plugin


def test_the_kernels_of_a_platform_are_named_and_in_no_doubt(monkeypatch):
    monkeypatch.setattr(foreign, "_platform", lambda: __name__.partition(".")[0])
    monkeypatch.setattr(LlamaMLP, "forward", mine)
    model = Plugin()
    assert doubt(model) is None
    assert mine in foreign.patches(parts(model)).values()


def test_only_a_programs_class_is_foreign():
    model = torch.nn.Sequential(PPMissingLayer())
    assert doubt(model) is None
    assert doubt(model.append(Plugin())) == "Plugin"


@pytest.mark.parametrize("name", ["extra", "forward"])
def test_a_listing_keeps_no_memory_alive(name):
    model, table = torch.nn.Linear(2, 2), torch.ones(1)
    vars(model)[name] = lambda table=table: table
    model.register_forward_hook(lambda table=table: table)
    model.layer, model.table = torch.nn.ParameterList([table]), table
    memory = weakref.ref(table.untyped_storage())
    before = structure(parts(model)), values(parts(model))
    del table, vars(model)[name], model.layer, model.table
    model._forward_hooks.clear()
    assert memory() is None
    assert before[0] != structure(parts(model))
