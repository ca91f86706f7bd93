# SPDX-License-Identifier: Apache-2.0
"""umbp tells a program's own code in a model from that of vLLM and its libraries."""

import functools
import gc
import weakref
from types import MethodType, SimpleNamespace

import pytest
import torch
from vllm.model_executor.models.utils import PPMissingLayer

from umbp.connector.identity.attributes import read_attributes


def mine(*_):
    return None


class Plugin(torch.nn.Module):
    def forward_oot(self):
        return None


def generated(layer):
    """vLLM's backend for Transformers gives a mixture of experts such a ``forward``."""
    code = torch.fx.symbolic_trace(torch.nn.ReLU()).graph.python_code("self")
    exec(code.src, scope := dict(code.globals))
    return MethodType(scope["forward"], layer)


METHODS = {
    "a function": (lambda _: mine, True),
    "a partial": (lambda _: functools.partial(mine), True),
    "under torch's decorator": (lambda _: torch.no_grad()(mine), True),
    "named like the original": (lambda one: functools.wraps(one.forward)(lambda: None), True),
    "vLLM's": (lambda _: PPMissingLayer().forward, False),
    "vLLM's with a cache": (lambda _: functools.cache(PPMissingLayer().forward), False),
    "generated": (generated, False),
    "another method of the class": (lambda one: one.forward_oot, False),
}


@pytest.mark.parametrize("name", ["forward", "_forward_method"])
@pytest.mark.parametrize("kind", METHODS)
def test_only_a_foreign_method_makes_a_layer_hooked(name, kind):
    (make, is_foreign), model = METHODS[kind], torch.nn.Sequential(layer := Plugin())
    before = read_attributes({"model": model})
    setattr(layer, name, make(layer))
    now = read_attributes({"model": model})
    assert (before.hooked, now.hooked) == (None, "model.0" if is_foreign else None)
    assert before.code != now.code


def test_a_hook_of_a_library_is_no_change():
    model = torch.nn.Linear(2, 2)
    before = read_attributes({"model": model})
    model.register_forward_pre_hook(PPMissingLayer().forward)
    assert read_attributes({"model": model}) == before


HOLDERS = {
    "a tensor": lambda one: one,
    "a parameter": torch.nn.Parameter,
    "a layer": lambda one: torch.nn.ParameterList([one]),
    "nested containers": lambda one: {"key": [one]},
    "a namespace": lambda one: SimpleNamespace(table=one),
    "a closure": lambda one: lambda: one,
}


@pytest.mark.parametrize("name", ["extra", "forward"])
@pytest.mark.parametrize("holder", ["a closure", "a layer"])
def test_a_listing_keeps_no_code_alive(name, holder):
    model, table = torch.nn.Linear(2, 2), torch.ones(1)
    vars(model)[name] = HOLDERS[holder](table)
    model.register_forward_hook(HOLDERS["a closure"](table))
    memory, before = weakref.ref(table.untyped_storage()), read_attributes({"model": model})
    del table, vars(model)[name]
    model._forward_hooks.clear()
    assert memory() is None
    assert before.code != read_attributes({"model": model}).code


@pytest.mark.slow
@pytest.mark.parametrize("holder", HOLDERS)
def test_a_listing_keeps_no_memory_alive(holder):
    model, table = torch.nn.Linear(2, 2), torch.ones(1)
    model.extra = HOLDERS[holder](table)
    memory, before = weakref.ref(table.untyped_storage()), read_attributes({"model": model})
    gc.collect()
    assert read_attributes({"model": model}) == before
    del table, model.extra
    assert memory() is None
    assert read_attributes({"model": model}) != before


def test_a_listing_compares_tensors_of_any_kind_without_their_values():
    model = torch.nn.LazyLinear(2)
    model.sparse, model.meta = torch.eye(2).to_sparse(), torch.ones(2, device="meta")
    model.deep, model.long = [[[torch.ones(2)]]], [torch.ones(2)] * 300
    before = read_attributes({"model": model})
    assert read_attributes({"model": model}) == before
    model.sparse, model.deep[0][0][0], model.long[0] = model.sparse.clone(), *torch.ones(2, 2)
    old, new = before.values["model"], read_attributes({"model": model}).values["model"]
    assert {name for name in old if old[name] != new[name]} == {"sparse", "deep", "long"}
