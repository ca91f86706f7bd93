# SPDX-License-Identifier: Apache-2.0
"""Says which packages a piece of code is from.

*Code* is whatever can be called, and any descriptor. Wrappers copy names and proxies forward
attributes, so only types, globals and the files of bytecode count here.
"""

import functools
import gc
import sys
from collections.abc import Iterator
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

PYTHON: Final = "python"
"""Stands for the standard library, and for the types with which extensions bind functions."""

UNKNOWN: Final = "unknown origin"
"""Stands for code that no module's file has, as that of ``exec``."""

MOCK: Final = "a mock"

_OF_PYTHON: Final = sys.stdlib_module_names | {"pybind11_builtins", "nanobind"}


def is_code(value: object) -> bool:
    return callable(value) or hasattr(type(value), "__get__")


def pieces(code: object) -> list[object]:
    """Returns ``code`` and all code that it wraps."""
    found, seen = [code], {id(code)}
    for piece in found:
        for one in _held_by(piece):
            if id(one) not in seen and is_code(one):
                seen.add(id(one))
                found.append(one)
    return found


def packages(piece: Any) -> set[str]:
    """Returns the packages of one of the ``pieces``."""
    kind = type(piece)
    if kind is FunctionType:
        return _of_function(piece)
    if kind is BuiltinFunctionType:
        return {package(piece.__module__ or "builtins")}
    if issubclass(kind, type):
        return {package(piece.__module__)}
    # Its type is Python's, but it does what a program has told it.
    return {MOCK if kind.__module__ == "unittest.mock" else package(kind.__module__)}


def package(module: object) -> str:
    """Returns the package of the module with this name."""
    name = module.partition(".")[0] if isinstance(module, str) else UNKNOWN
    return PYTHON if name in _OF_PYTHON or name.startswith("namedtuple_") else name


def source_file(piece: Any) -> str:
    """Returns the file of a function, or that of the module with a class or an object's class."""
    if type(piece) is FunctionType:
        return piece.__code__.co_filename
    kind = piece if issubclass(type(piece), type) else type(piece)
    return file_of(str(kind.__module__))


def file_of(module: str) -> str:
    """Returns the file of a loaded module, or ""."""
    return str(_attributes(sys.modules.get(module)).get("__file__") or "")


def _of_function(function: FunctionType) -> set[str]:
    scope, file = function.__globals__, function.__code__.co_filename
    if "fx_pytree" in scope and file.startswith("<"):  # ``torch.fx`` has traced a layer.
        return {"torch"}
    named = {package(scope["__name__"])} if "__name__" in scope else set()
    # With another file, the function is from ``exec``, or has got another one's ``__code__``.
    return named if named and file == scope.get("__file__") else named | {_of_file(file)}


@functools.cache
def _of_file(file: str) -> str:
    if file.startswith("<frozen "):
        return PYTHON
    return package(next((name for name in list(sys.modules) if file_of(name) == file), None))


def _held_by(piece: Any) -> Iterator[object]:
    """Yields what a wrapper calls.

    Python's wrappers call whatever they hold. Those of other libraries also hold what their
    compilers have made, so only the function that they decorate counts.
    """
    kind = type(piece)
    if issubclass(kind, type) or kind is BuiltinFunctionType:
        return
    if kind is functools.partial and packages(piece.func) == {"umbp"}:
        return  # umbp wraps methods at any time, and calls only what their owner has.
    own, origin = _attributes(piece), packages(piece)
    yield own.get("__wrapped__")
    if origin == {"triton"}:
        yield own.get("fn")
    elif origin != {PYTHON} or hasattr(kind, "cache_info"):  # A cache also holds results.
        return
    elif kind is FunctionType:
        yield from gc.get_referents(*piece.__closure__ or ())
    else:
        held = [*gc.get_referents(piece), *own.values()]
        yield from held
        yield from gc.get_referents(*(one for one in held if type(one) in (tuple, dict)))


def _attributes(value: object) -> Any:
    try:
        # Not ``vars``: a lazy module or a placeholder would import something, or raise.
        return object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
