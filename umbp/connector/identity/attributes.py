# SPDX-License-Identifier: Apache-2.0
"""Describes what a model consists of beside its tensors: layers, hooks and plain attributes.

Nothing here reads a tensor or keeps one alive, so it also works while the engine sleeps.
"""

import weakref
from collections.abc import Iterator, Mapping
from types import FunctionType, SimpleNamespace
from typing import Any, Final

import torch

_HELPERS: Final = ("config", "impl", "quant_method", "router")
"""The attributes in which vLLM's layers keep objects that compute, but are no modules."""

_HOOKS: Final = ("_forward_pre_hooks", "_forward_hooks")
_SCALARS: Final = frozenset({type(None), bool, int, float, str})
_UNLISTED: Final = frozenset({*vars(torch.nn.Module()), "kv_cache"}) - {"training"}

Parts = Mapping[str, object]
"""A model's layers and their helpers, by their paths."""


def parts_of(models: Mapping[str, torch.nn.Module]) -> Parts:
    """Returns the parts of ``models``, whose keys prefix the paths. One has the global hooks."""
    for_all = {name: getattr(torch.nn.modules.module, f"_global{name}") for name in _HOOKS}
    parts: dict[int, tuple[str, object]] = {0: ("each layer", SimpleNamespace(**for_all))}
    for prefix, model in models.items():
        for path, module in model.named_modules(prefix=prefix):
            parts.setdefault(id(module), (path, module))
            for name in vars(module).keys() & _HELPERS:
                if hasattr(helper := vars(module)[name], "__dict__"):
                    parts.setdefault(id(helper), (f"{path}.{name}", helper))
    return dict(parts.values())


def values(parts: Parts) -> dict[str, dict[str, object]]:
    """Returns each part's attributes: numbers and strings by value, and all else by its id."""
    return {
        path: {
            name: one if type(one) in _SCALARS else id(one)
            for name, one in vars(part).items()
            if name not in _UNLISTED
        }
        for path, part in parts.items()
    }


def structure(parts: Parts) -> dict[str, object]:
    """Returns for each part a record of its class, its methods and its children."""
    versions = {
        kind: [*map(identity, [kind, *methods(kind).values()])]
        for kind in set(map(type, parts.values()))
    }
    return {
        path: (versions[type(part)], *map(identity, [*replaced, *_children(part)]))
        for path, part, replaced in with_replaced_methods(parts)
    }


def with_replaced_methods(parts: Parts) -> Iterator[tuple[str, object, list[object]]]:
    """Yields each path and part, with what the part itself has in place of methods."""
    # vLLM's ``CustomOp`` keeps the method of its choice in ``_forward_method``.
    names = {kind: {*methods(kind), "_forward_method"} for kind in set(map(type, parts.values()))}
    for path, part in parts.items():
        own = vars(part)
        yield path, part, [own[name] for name in sorted(names[type(part)].intersection(own))]


def hooks(part: object) -> list[object]:
    return [one for name in _HOOKS for one in vars(part).get(name, {}).values()]


def methods(kind: type) -> dict[str, Any]:
    """Returns the methods of a class by name, without those that all layers have."""
    # ``torch.compile`` patches ``Module`` when it first runs.
    bases = [base for base in reversed(kind.__mro__) if base not in torch.nn.Module.__mro__]
    inherited = {"forward": torch.nn.Module.forward} if issubclass(kind, torch.nn.Module) else {}
    return inherited | {
        name: one
        for base in bases
        for name, one in vars(base).items()
        if name == "forward" or type(one) in (FunctionType, staticmethod)
    }


def identity(value: object) -> tuple[int, object]:
    """Returns a record that equals only one of the same object. Python reuses a bare id.

    An object has one plain weak reference, and the record keeps the id of that from being reused.
    The id comes first, so that no ``__eq__`` of the object ever runs.
    """
    kept = weakref.ref(value) if type(value).__weakrefoffset__ else value
    return id(kept), kept


def _children(part: object) -> list[object]:
    return [*vars(part).get("_modules", {}).values()]
