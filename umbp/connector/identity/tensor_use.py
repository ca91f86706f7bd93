# SPDX-License-Identifier: Apache-2.0
"""Follows what a program's call does with tensors, through PyTorch's ``TorchFunctionMode``."""

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import torch
from torch.overrides import TorchFunctionMode

_IN_PLACE: Final = re.compile(
    r".*[^_]_(\.\w+)?|__set(item)?__|__i(add|sub|mul|\w*div|pow|mod|and|x?or|[lr]shift)__"
)


class TensorUse(TorchFunctionMode):
    """Sees only the thread that has entered it.

    Attributes:
        has_happened: The thread has passed a tensor to any operation.
        written: The address of each storage that an operation has written in place.
    """

    def __init__(self) -> None:
        self.has_happened = False
        self.written: set[int] = set()

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        # PyTorch also comes here to make a ``device``, or to turn off gradients.
        self.has_happened = self.has_happened or any(map(_tensors, [*args, *kwargs.values()]))
        result = func(*args, **kwargs)
        if _IN_PLACE.fullmatch(getattr(func, "__name__", "")):
            self.written.update(storages(args[0] if args else result))
        if "out" in kwargs:
            self.written.update(storages(kwargs["out"]))
        return result


def storages(value: object) -> Iterator[int]:
    """Yields the address of a tensor's storage, or those of a list of tensors. Reads no memory."""
    for one in _tensors(value):
        try:
            address = one.untyped_storage().data_ptr()
        except (RuntimeError, ValueError):  # A sparse tensor, or a wrapper of others.
            continue
        if address:
            yield address


def _tensors(value: object) -> list[torch.Tensor]:
    items = value if isinstance(value, list | tuple) else [value]
    return [one for one in items if isinstance(one, torch.Tensor)]
