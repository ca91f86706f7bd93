# SPDX-License-Identifier: Apache-2.0
"""However a plugin, a program or an installed package patches, the engine gets another name."""

import functools
import importlib.util
import shutil
import sys

import pytest
import torch
import ways_to_patch
from torch.nn import functional
from vllm.model_executor.layers import activation
from vllm.model_executor.model_loader import base_loader
from vllm.model_executor.models.llama import LlamaMLP

from umbp.connector.identity import foreign, layers, settings
from umbp.connector.identity.attributes import parts_of

PLACES = [
    (LlamaMLP, "forward"),
    (activation, "get_act_fn"),
    (base_loader, "initialize_model"),
    (functional, "silu"),
    (torch.nn.SiLU, "forward"),
]


def doubt(model):
    parts = parts_of({"model": model})
    found = foreign.patches(parts)
    settings.patches(found)  # It must end, also for a mock, which has every attribute.
    return foreign.in_doubt(parts, found)


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    """The table as a package in ``site-packages``, which has no plugin."""
    (folder := tmp_path_factory.mktemp("environment") / "site-packages").mkdir()
    file = shutil.copy(ways_to_patch.__file__, folder / "tuning.py")
    spec = importlib.util.spec_from_file_location("tuning", file)
    sys.modules["tuning"] = module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    yield module
    del sys.modules["tuning"]


@pytest.mark.parametrize("way", ways_to_patch.WAYS)
def test_every_way_to_patch_puts_the_engine_in_doubt(installed, way):
    model = torch.nn.SiLU()
    for table in (ways_to_patch, installed):
        for owner, name in PLACES:
            with pytest.MonkeyPatch.context() as patch:
                table.WAYS[way](patch, owner, name)
                # Another module may have imported the function, and then has it, too.
                assert (doubt(model) or "").endswith(f".{name}"), (table, owner)
    assert doubt(model) is None


def test_a_layer_of_an_installed_packages_class_is_in_doubt(installed):
    layer = torch.nn.SiLU()
    layer.__class__ = type("Tuned", (torch.nn.SiLU,), {"__module__": installed.__name__})
    assert doubt(layer) == "Tuned"


def with_other_constant(function):
    code = function.__code__
    return code.replace(co_consts=(*code.co_consts, 2.0))


MISPLACED = {
    "function": lambda _: (functional, "silu", functional.relu),
    "builtin": lambda _: (functional, "gelu", torch.tanh),
    "partial": lambda _: (functional, "silu", functools.partial(functional.elu, alpha=3.0)),
    "method": lambda _: (torch.nn.SiLU, "forward", torch.nn.Tanh.forward),
    "method of a layer": lambda layer: (layer, "forward", torch.nn.Identity().forward),
    "class": lambda layer: (layer, "__class__", torch.nn.Tanh),
    "__code__": lambda _: (functional.silu, "__code__", functional.relu.__code__),
    "constant": lambda _: (functional.silu, "__code__", with_other_constant(functional.silu)),
}


@pytest.mark.parametrize("kind", MISPLACED)
def test_a_librarys_code_in_another_place_changes_the_fingerprint(kind):
    def fingerprint(layer):
        return layers.fingerprint(parts_of({"model": torch.nn.Sequential(layer)}))

    before, layer = fingerprint(torch.nn.SiLU()), torch.nn.SiLU()
    assert fingerprint(layer) == before
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(*MISPLACED[kind](layer))
        assert fingerprint(layer) != before


def test_the_arguments_of_a_partial_count(monkeypatch):
    found = set()
    for alpha in (1.0, 2.0):
        monkeypatch.setattr(functional, "silu", functools.partial(functional.elu, alpha=alpha))
        found.add(layers.fingerprint({}))
    assert len(found) == 2
