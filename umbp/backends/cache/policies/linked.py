# SPDX-License-Identifier: Apache-2.0
"""A doubly linked list in arrays, which moves a run of neighbours with one splice."""

from collections.abc import Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from umbp.backends.base import Int64Array

ROOT: Final = 0
"""The node before the first and after the last."""


class LinkedList:
    """Orders some of the numbers from 1 to ``count - 1``. It starts empty."""

    def __init__(self, count: int) -> None:
        self._before = np.zeros(count, dtype=np.int32)
        self._after = np.zeros(count, dtype=np.int32)
        self._scratch = np.zeros(count, dtype=np.int32)
        self._places = np.arange(0, dtype=np.int32)
        self._is_linked = np.zeros(count, dtype=bool)
        # Views are several times as fast as arrays for single items.
        self._before_one, self._after_one = self._before.data, self._after.data

    def __iter__(self) -> Iterator[int]:
        after, node = self._after_one, ROOT
        while node := after[node]:
            yield node

    def __contains__(self, node: int) -> bool:
        return bool(self._is_linked[node])

    def before(self, node: int) -> int:
        return self._before_one[node]

    def after(self, node: int) -> int:
        return self._after_one[node]

    def has(self, nodes: Int64Array) -> npt.NDArray[np.bool_]:
        return self._is_linked[nodes]

    def distinct(self, nodes: Int64Array) -> Int64Array:
        """Returns the nodes without repetitions, which would corrupt the list. Does not sort."""
        if len(nodes) > len(self._places):
            self._places = np.arange(2 * len(nodes), dtype=np.int32)
        places = self._scratch[nodes] = self._places[: len(nodes)]
        kept: Int64Array = nodes[self._scratch[nodes] == places]
        return kept

    def insert_before(self, anchor: int, nodes: Int64Array) -> None:
        """Inserts one or more nodes that are not in the list."""
        before, after = self._before_one, self._after_one
        self._after[nodes[:-1]], self._before[nodes[1:]] = nodes[1:], nodes[:-1]
        first, last, behind = int(nodes[0]), int(nodes[-1]), before[anchor]
        after[behind], before[first] = first, behind
        after[last], before[anchor] = anchor, last
        self._is_linked[nodes] = True

    def remove(self, nodes: Int64Array) -> None:
        """Removes nodes of the list. This is fastest if they come in the order of the list."""
        if not len(nodes):
            return
        (breaks,) = (self._after[nodes[:-1]] != nodes[1:]).nonzero()
        firsts = [int(nodes[0]), *nodes[breaks + 1].tolist()]
        lasts = [*nodes[breaks].tolist(), int(nodes[-1])]
        before, after = self._before_one, self._after_one
        for first, last in zip(firsts, lasts, strict=True):
            behind, ahead = before[first], after[last]
            after[behind], before[ahead] = ahead, behind
        self._is_linked[nodes] = False
