# SPDX-License-Identifier: Apache-2.0
"""A dictionary that forgets its oldest items."""

from collections import OrderedDict
from typing import TypeVar

_Value = TypeVar("_Value")


class Recent(OrderedDict[bytes, _Value]):
    """Has the last ``count_max`` items that were ``put``. Reading costs what it does in a dict."""

    def __init__(self, count_max: int = 0) -> None:
        super().__init__()
        self._count_max = count_max

    def put(self, key: bytes, value: _Value) -> None:
        self[key] = value
        self.move_to_end(key)
        if len(self) > self._count_max:
            self.popitem(last=False)
