# SPDX-License-Identifier: Apache-2.0
"""Describes what a model consists of beside its tensors: layers, hooks and plain attributes.

Nothing here reads a tensor, so it also works while the engine sleeps.
"""

import functools
import sys
from collections.abc import Iterator, Mapping, Set
from types import FunctionType, SimpleNamespace
from typing import Final, NamedTuple

import torch

from umbp.connector.identity.tensor_use import storages
from umbp.connector.vllm_compat.calls import package_of

_HELPERS: Final = ("config", "impl", "quant_method", "router")
"""Under these names, vLLM's layers keep objects that compute for them, but are no modules."""

_LIBRARIES: Final = frozenset(
    {"vllm", "torch", "transformers", "transformers_modules", "umbp", None}
)
"""Code from anywhere else is *foreign*. ``transformers_modules`` is a checkpoint's own code."""

_OF_TORCH: Final = frozenset(vars(torch.nn.Module())) - {"training", "_parameters", "_buffers"}
_HOOKS: Final = ("_forward_pre_hooks", "_forward_hooks")

_ITEMS_MAX: Final = 256
"""Of a longer list, only the length counts."""


class Attributes(NamedTuple):
    """It refers to none of the model's objects, so that their memory can be freed."""

    code: dict[str, object]  # The class, methods, hooks and children of each layer.
    values: dict[str, dict[str, object]]  # All else, of which forward passes assign hundreds.
    patches: frozenset[int]  # The ids of the foreign functions in the layers' classes.
    hooked: str | None  # A layer with a foreign hook, or a foreign function in place of a method.


def read_attributes(models: Mapping[str, torch.nn.Module]) -> Attributes:
    """``models`` has each model under the start of its layers' names."""
    code: dict[str, object] = {}
    values: dict[str, dict[str, object]] = {}
    methods: dict[type, tuple[set[str], int]] = {}
    patches: set[int] = set()
    hooked = None
    for path, part in _parts(models):
        if (kind := type(part)) not in methods:
            found = _methods(kind)
            # vLLM's ``CustomOp`` keeps the method of its choice in ``_forward_method``.
            methods[kind] = {*found, "_forward_method"}, hash((kind, *map(id, found.values())))
            patches.update(id(one) for one in found.values() if _is_foreign(one))
        (names, version), own = methods[kind], dict(vars(part))
        replaced = [own[name] for name in own if name in names]
        hooks = [one for name in _HOOKS for one in own.get(name, {}).values() if _is_foreign(one)]
        if hooks or any(_is_foreign(one) and not _is_method(one, part) for one in replaced):
            hooked = hooked or path
        code[path] = version, *map(id, [*replaced, *hooks, *own.get("_modules", {}).values()])
        values[path] = {name: _described(own[name]) for name in own.keys() - _OF_TORCH}
    return Attributes(code, values, frozenset(patches), hooked)


def attributes_in(models: Mapping[str, torch.nn.Module], addresses: Set[int]) -> list[str]:
    """Names the plain attributes with a tensor in one of these storages, except KV and adapters."""
    return [
        f"{path}.{name}"
        for path, part in _parts(models)
        if not type(part).__module__.startswith("vllm.lora.")
        for name, value in dict(vars(part)).items()
        if name not in _OF_TORCH and isinstance(value, (list, tuple, torch.Tensor))
        if name != "kv_cache" and storages(value) & addresses
    ]


def _parts(models: Mapping[str, torch.nn.Module]) -> Iterator[tuple[str, object]]:
    seen: set[int] = set()
    hooks = {name: getattr(torch.nn.modules.module, f"_global{name}") for name in _HOOKS}
    yield "each layer", SimpleNamespace(**hooks)
    for prefix, model in models.items():
        for path, module in model.named_modules(prefix=prefix):
            yield path, module
            for name in _HELPERS:
                helper = vars(module).get(name)
                if hasattr(helper, "__dict__") and id(helper) not in seen:
                    seen.add(id(helper))
                    yield f"{path}.{name}", helper


def _methods(kind: type) -> dict[str, object]:
    # ``torch.compile`` patches ``Module`` when it first runs.
    return {
        name: one
        for base in reversed(kind.__mro__)
        for name, one in vars(base).items()
        if name == "forward"
        or (isinstance(one, FunctionType | staticmethod) and base not in torch.nn.Module.__mro__)
    }


def _is_foreign(function: object) -> bool:
    package = package_of(function)
    inner = getattr(function, "__wrapped__", None)
    if inner is None or isinstance(function, functools.partial):
        return package not in _LIBRARIES
    is_decorator = package in _LIBRARIES or package in sys.stdlib_module_names
    return not is_decorator or _is_foreign(inner)


def _is_method(function: object, part: object) -> bool:
    """Returns whether the class of ``part`` has the function, as that of a plugin may."""
    own = getattr(type(part), getattr(function, "__name__", ""), None)
    return own is not None and own is getattr(function, "__func__", None)


def _described(value: object, depth: int = 2) -> object:
    if value is None or isinstance(value, (int, str, float)):
        return "nan" if value != value else value  # NaN would always differ.
    if not (depth and isinstance(value, (list, tuple, dict))):
        return (id(value),)
    if len(value) > _ITEMS_MAX:
        return id(value), len(value)
    items = [*value.values()] if isinstance(value, dict) else value
    return [_described(one, depth - 1) for one in items] if items else ()
