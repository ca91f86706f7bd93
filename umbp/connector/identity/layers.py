# SPDX-License-Identifier: Apache-2.0
"""Fingerprints which classes and functions a model's layers have.

A patch can also put a library's own code in another place, such as ``relu`` in that of ``silu``.
That code is not foreign, so only this fingerprint tells the engines apart.
"""

import functools
import hashlib
from collections.abc import Iterable
from types import BuiltinFunctionType, CodeType, FunctionType
from typing import Any, Final

import torch

from umbp.connector.identity.attributes import Parts, methods
from umbp.connector.identity.libraries import mentions
from umbp.connector.identity.origins import is_code, pieces

_PLAIN: Final = (bool, int, float, str, type(None))


def fingerprint(parts: Parts) -> str:
    """Covers each layer's class and methods, and the functions of ``torch.nn.functional``."""
    layers = {path: one for path, one in parts.items() if isinstance(one, torch.nn.Module)}
    members = {kind: _members(methods(kind)) for kind in set(map(type, layers.values()))}
    described = [
        (path, type(one).__qualname__, members[type(one)], _described(vars(one).get("forward")))
        for path, one in layers.items()
    ]
    # ``torch.compile`` may add names to the module, other ones at each start.
    module = torch.nn.functional
    functions = {name: one for name, one in vars(module).items() if mentions(module.__name__, name)}
    return _digest((described, _members(functions)))


def _members(members: dict[str, Any]) -> str:
    return _digest(sorted((name, _described(one)) for name, one in members.items() if is_code(one)))


def _described(code: object) -> str:
    return "" if code is None else repr(list(map(_piece, pieces(code))))


def _piece(piece: Any) -> object:
    kind = type(piece)
    if kind is FunctionType:
        return _bytecode(piece.__code__), _plain(piece.__defaults__ or ())
    if kind in (functools.partial, functools.partialmethod):
        return _plain(piece.args), list(piece.keywords), _plain(piece.keywords.values())
    has_name = kind is BuiltinFunctionType or issubclass(kind, type)
    return piece.__qualname__ if has_name else kind.__qualname__


def _bytecode(code: CodeType) -> object:
    inner = [_bytecode(one) for one in code.co_consts if isinstance(one, CodeType)]
    return code.co_code, code.co_names, _plain(code.co_consts), inner


def _plain(values: Iterable[object]) -> list[object]:
    """Leaves out the values whose text may differ between processes."""
    return [one for one in values if type(one) in _PLAIN]


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:32]
