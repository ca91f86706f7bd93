# SPDX-License-Identifier: Apache-2.0
"""Measures stack distances in two simulated pools: one that stores no output, and one with all.

A block's *stack distance* is the size of all that was used since its last use, so LRU keeps the
block if the pool is at least that large (Mattson et al., 1970). For example, after three unrelated
prompts of 10, 20 and 30 hashes, a reuse of the first has a distance of 60.
"""

import bisect
import math
from typing import Final, NamedTuple

import numpy as np

_PRECISION: Final = 1 / 64
"""Old requests share a cell if their stack distances differ by about this share."""

_OLD_CELLS: Final = 2048
"""The most cells that old requests take after a merge. They tell distances up to e ** 32 apart."""

_SEARCH_CELLS: Final = 2048
"""How many cells ``number_at`` adds up at a time, so that a short distance costs little."""


class Queued(NamedTuple):
    """When a request entered vLLM's queue and began to run, as values of ``ReuseModel.now``.

    With ``is_long``, it has waited for other requests, and not just for a few steps.
    """

    arrived: int
    began: int
    is_long: bool = False


class Distance(NamedTuple):
    """An LRU stack distance, in hashes, in two simulated pools: without decode KV, and with it."""

    without_outputs: float
    with_outputs: float


class TwoStacks:
    """Computes LRU stack distances, with and without outputs, from the room of each request.

    A request's *room* counts the hashes that it was the last to use. It is kept in a *cell*,
    separately for prompt and output. Each of the last ``length`` requests has a cell of its own.
    Older ones share cells by their distance, so the stack is never cut off.
    """

    def __init__(self, length: int) -> None:
        self._length = length
        self._rooms = np.zeros((2, length + 2 * _OLD_CELLS))
        self._prompts, self._outputs = self._rooms
        # The number of each cell's first request.
        self._firsts = [0] * len(self._prompts)
        self._count = 1

    def clear(self) -> None:
        self._rooms[:] = 0

    def begin(self, number: int) -> None:
        """Puts an empty entry for the new request ``number`` on top of the LRU stack."""
        if self._count == len(self._firsts):
            self._merge_old_cells()
        self._firsts[self._count] = number
        self._count += 1

    def add_prompt(self, number: int, size: float) -> None:
        """Adds ``size``, which may be negative, to the prompt hashes that a request last used."""
        self._prompts[self._cell(number)] += size

    def add_output(self, number: int, size: float) -> None:
        """Adds ``size``, which may be negative, to the output hashes that a request last used."""
        self._outputs[self._cell(number)] += size

    def distance(self, number: int, now: int, queued: Queued) -> Distance:
        """Returns the LRU stack distance, without and with decode KV, of a reuse of a request.

        That is the hashes last used by the requests from ``number`` to just before ``now``, less
        those of the requests that ended while request ``now`` was ``queued``.
        """
        prompts, outputs = self._room_of(self._cell(number), self._cell(now))
        # The pool evicts the prompt of a waiting request last, so that prompt does not age.
        arrived, began = max(queued.arrived, number), queued.began
        held = self._room_of(self._cell(arrived) + 1, self._cell(began) + 1)
        return Distance(prompts - held[0], prompts + outputs - sum(held))

    def number_at(self, distance: float, now: int, *, with_outputs: bool) -> float:
        """Returns the number of the request that lies ``distance`` hashes below the stack's top.

        Outputs count only ``with_outputs``. Returns ``now`` for a distance of 0 or less, and
        ``-inf`` if the stack is not that deep.
        """
        if distance <= 0:
            return now
        if distance == math.inf:
            return -math.inf
        for end in range(self._count, 0, -_SEARCH_CELLS):
            cells = slice(max(0, end - _SEARCH_CELLS), end)
            rooms = self._prompts[cells]
            sums = (rooms + self._outputs[cells] if with_outputs else rooms)[::-1].cumsum()
            if sums.item(-1) >= distance:
                return self._firsts[end - 1 - int(sums.searchsorted(distance))]
            distance -= sums.item(-1)
        return -math.inf

    def _cell(self, number: int) -> int:
        return bisect.bisect(self._firsts, number, hi=self._count) - 1

    def _room_of(self, begin: int, end: int) -> list[float]:
        """Returns ``[prompt hashes, output hashes]``, summed over a range of stack entries."""
        if end <= begin:
            return [0, 0]
        room = self._rooms[:, begin:end].sum(1)
        return [room.item(0), room.item(1)]

    def _merge_old_cells(self) -> None:
        """Frees entries of the stack by merging old requests with nearly equal stack distances."""
        rooms, old = self._rooms, self._count - self._length
        # A remnant that comes back takes more from its cell than it had there.
        distances = np.maximum.accumulate(rooms.sum(0)[::-1].cumsum().clip(0))[::-1][:old]
        steps = np.minimum(np.log1p(distances) // _PRECISION, _OLD_CELLS - 1)
        begins = np.flatnonzero(np.diff(steps, prepend=-1))
        merged = np.hstack([np.add.reduceat(rooms[:, :old], begins, axis=1), rooms[:, old:]])
        self._count = merged.shape[1]
        rooms[:] = 0
        rooms[:, : self._count] = merged
        firsts = [self._firsts[begin] for begin in begins.tolist()] + self._firsts[old:]
        self._firsts[: self._count] = firsts
