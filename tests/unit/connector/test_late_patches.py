# SPDX-License-Identifier: Apache-2.0
"""A trainer may patch vLLM after the start. No wrapper of umbp hides its patch."""

import copy
import importlib
import inspect
from unittest import mock

import pytest
import torch

from umbp.connector.vllm_compat.hooks import HOOKS, _applies
from umbp.connector.vllm_compat.patching import intercept

pytestmark = pytest.mark.oldest


def replaced_methods():
    import vllm

    for hook in HOOKS:
        path, _, name = hook.owner.rpartition(".")
        if hook.package == "vllm" and name[:1].isupper() and _applies(hook, vllm.__version__):
            for method in set(hook.replaces.split()) - {"__init__"}:
                yield pytest.param(f"vllm.{path}", name, method, id=f"{name}.{method}")


def marked(plain, /, *args, **kwargs):
    return "umbp", plain(*args, **kwargs)


@pytest.mark.parametrize(("module", "class_name", "name"), sorted(replaced_methods(), key=str))
def test_a_later_method_of_the_class_runs(module, class_name, name):
    base = getattr(importlib.import_module(module), class_name)
    kind = type("Own", (base,), {})
    kind.__abstractmethods__ = frozenset()
    owner = object.__new__(kind)
    if isinstance(owner, torch.nn.Module):
        torch.nn.Module.__init__(owner)
    with intercept(owner, name, marked), intercept(owner, name, marked):
        for where in (base, kind):
            with mock.patch.object(where, name, lambda one, x, *, y: (one, x, y)):
                assert getattr(owner, name)(1, y=2) == ("umbp", ("umbp", (owner, 1, 2)))
    assert name not in vars(owner)


class Model:
    def load_weights(self, weights):
        return self


class Wrapped:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


@pytest.mark.parametrize(
    "late",
    [staticmethod(lambda x: x), classmethod(lambda _, x: x), mock.Mock(side_effect=lambda x: x)],
    ids=["static", "class", "no function"],
)
@pytest.mark.parametrize("wrap", [lambda one: one, Wrapped], ids=["plain", "wrapped"])
def test_any_kind_of_method_may_come(monkeypatch, late, wrap):
    with intercept(model := wrap(Model()), "load_weights", marked):
        assert list(inspect.signature(model.load_weights).parameters) == ["weights"]
        monkeypatch.setattr(Model, "load_weights", late)
        assert model.load_weights(5) == ("umbp", 5)


def test_a_copy_of_a_model_loads_into_itself():
    with intercept(model := Model(), "load_weights", marked):
        twin = copy.deepcopy(model)
        assert twin.load_weights(5) == ("umbp", twin)
