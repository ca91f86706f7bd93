# SPDX-License-Identifier: Apache-2.0
"""The ways to patch. Each takes a ``MonkeyPatch``, a module or a class, and a function's name.

Afterwards the function gives another result.
"""

import functools
import inspect
import sys
import types
from unittest import mock

import pytest
import torch


def steered(plain, /, *args, **kwargs):
    result = plain(*args, **kwargs)
    return result + 5 * result.roll(1, -1) if isinstance(result, torch.Tensor) else result


def around(plain):
    return lambda *args, **kwargs: steered(plain, *args, **kwargs)


def with_keyword(*args, plain, **kwargs):
    return steered(plain, *args, **kwargs)


class Descriptor:
    def __init__(self, plain):
        self.call = around(plain)

    def __get__(self, instance, owner):
        return self.call.__get__(instance, owner)


class Callable(Descriptor):
    def __call__(self, *args, **kwargs):
        return self.call(*args, **kwargs)


_SOURCE = """
def patched(*args, **kwargs):
    result = plain(*args, **kwargs)
    return result + 5 * result.roll(1, -1) if hasattr(result, "roll") else result
"""


def executed(plain, **scope):
    exec(_SOURCE, scope := scope | {"plain": plain})
    return scope["patched"]


def with_wrapt(plain):
    wrapt = pytest.importorskip("wrapt")
    return wrapt.FunctionWrapper(plain, lambda one, _, args, kwargs: steered(one, *args, **kwargs))


def setting(make):
    return lambda patch, owner, name: patch.setattr(owner, name, make(getattr(owner, name)))


def swap_code(patch, owner, name):
    function = inspect.unwrap(getattr(owner, name))
    plain = types.FunctionType(
        function.__code__, function.__globals__, None, function.__defaults__, function.__closure__
    )
    plain.__kwdefaults__ = function.__kwdefaults__
    patch.setitem(SWAPPED, "plain", plain)
    free = function.__code__.co_freevars
    patch.setattr(function, "__code__", _swapped.__code__.replace(co_freevars=free))


SWAPPED = {}


def _swapped(*args, **kwargs):
    import ways_to_patch  # This runs with the globals of another module.

    return ways_to_patch.steered(ways_to_patch.SWAPPED["plain"], *args, **kwargs)


def swap_class(patch, owner, name):
    """The new class takes the name of the old one. In a module, it stands for the function."""
    plain = getattr(owner, name)
    if isinstance(owner, type):
        members = {name: around(plain), "__module__": owner.__module__}
        patch.setattr(
            sys.modules[owner.__module__], owner.__name__, type(owner.__name__, (owner,), members)
        )
    else:
        new = around(plain)
        patch.setattr(owner, name, type(name, (), {"__new__": lambda _, *x, **y: new(*x, **y)}))


def mocking(**options):
    def apply(patch, owner, name):
        plain = getattr(owner, name)
        with mock.patch.object(owner, name, side_effect=around(plain), **options):
            new = vars(owner)[name]
        patch.setattr(owner, name, new)

    return apply


WAYS = {
    "function": setting(around),
    "function with wraps": setting(lambda plain: functools.wraps(plain)(around(plain))),
    "under torch's decorator": setting(lambda plain: torch.no_grad()(around(plain))),
    "under Python's decorator": setting(lambda plain: functools.lru_cache(0)(around(plain))),
    "partial": setting(lambda plain: functools.partial(steered, plain)),
    "in a partial of Python's function": setting(
        lambda plain: functools.partial(types.FunctionType.__call__, around(plain))
    ),
    "partialmethod": setting(lambda plain: functools.partialmethod(with_keyword, plain=plain)),
    "staticmethod": setting(lambda plain: staticmethod(around(plain))),
    "property": setting(lambda plain: property(around(plain).__get__)),
    "descriptor": setting(Descriptor),
    "callable object": setting(Callable),
    "bound method": setting(lambda plain: Callable(plain).__call__),
    "wrapt": setting(with_wrapt),
    "exec": setting(executed),
    "exec in a library's name": setting(lambda plain: executed(plain, __name__=plain.__module__)),
    "swapped __code__": swap_code,
    "swapped class": swap_class,
    "mock.patch": mocking(),
    "mock.patch with autospec": mocking(autospec=True),
}
