# SPDX-License-Identifier: Apache-2.0
"""Keeps a *remnant*, which is one hash and a size, of some prompts and outputs that are forgotten.

A pool may hold far more requests than ``ReuseModel`` can remember. A random few remnants then stand
for all, and each is weighted by the inverse of its chance to stay (Horvitz and Thompson, 1952).
That chance is in proportion to the remnant's size, and falls with the size of all that was
forgotten after it.
"""

import heapq
import itertools
import random
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

_SCALES: Final = 16
"""How many powers of e the ages of remnants span. Each power gets an equal share of the
remnants."""


class Remnant(NamedTuple):
    """A small record that stands for ``size`` hashes of the prompt or output of request ``number``.

    Attributes:
        end: How many leading hashes the pool has got of a later prompt that brings the remnant
            back. A shorter hit shows that the pool has evicted some.
        output_begin: For an output, the length of its prompt in hashes. None for a prompt.
    """

    number: int
    size: float
    end: float
    output_begin: int | None = None


class Remnants:
    """Keeps at most ``count_max`` random forgotten prompts and outputs, by one hash each.

    Large and recent ones are the likeliest to stay. Time here is the sum of all sizes added so far.
    """

    def __init__(self, count_max: int) -> None:
        self._count_max, self._density = count_max, count_max / _SCALES
        self._dice = random.Random(0)
        self._by_key: dict[Hashable, tuple[float, Remnant]] = {}
        # Each entry has the time at which it expires, a tie-breaker, its hash, and when it was
        # added.
        self._heap: list[tuple[float, int, Hashable, float]] = []
        self._serials = itertools.count()
        self._time = self._expired = 0.0

    def pick(self, begin: int, end: int) -> int:
        """Returns a random prefix length, in hashes, above ``begin`` and up to ``end``."""
        return begin + 1 + int(self._dice.random() * (end - begin))

    def add(self, key: Hashable, remnant: Remnant) -> None:
        """Keeps a forgotten prompt's or output's record under the hash ``key``, for a random time.

        Beyond ``count_max``, the remnant that expires first is discarded, which may be the new one.
        """
        self._time += remnant.size
        self._by_key[key] = self._time, remnant
        expiry = self._time + self._density * remnant.size / (1 - self._dice.random())
        entry = expiry, next(self._serials), key, self._time
        if len(self._heap) < self._count_max:
            heapq.heappush(self._heap, entry)
            return
        expiry, _, key, came = heapq.heappushpop(self._heap, entry)
        self._expired = max(self._expired, expiry)
        if key in self._by_key and self._by_key[key][0] == came:
            del self._by_key[key]

    def take_back(self, hashes: Sequence[Hashable]) -> list[Remnant]:
        """Removes and returns the records of forgotten prompts and outputs under these hashes.

        Each size is scaled up to stand for the discarded remnants, too. For example, a remnant of
        100 hashes that had one chance in four to stay is returned with a size of 400.
        """
        if not self._by_key or self._by_key.keys().isdisjoint(hashes):
            return []
        found = [self._by_key.pop(key) for key in hashes if key in self._by_key]
        return [
            one._replace(size=max(one.size, (self._expired - came) / self._density))
            for came, one in found
        ]

    def clear(self) -> None:
        self._by_key.clear()
        self._heap.clear()
        self._time = self._expired = 0.0
