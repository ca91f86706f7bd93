# SPDX-License-Identifier: Apache-2.0
"""Measures stack distances in two pools: one that stores no answer, and one that stores all.

A block's *stack distance* is the size of all that was used since its last use, so LRU keeps it if
the pool is at least that large (Mattson et al., 1970).
"""

import math
from typing import NamedTuple

import numpy as np


class Queued(NamedTuple):
    """The values of ``ReuseModel.now`` when a request came into the queue, and when it left."""

    arrived: int
    began: int


class Distance(NamedTuple):
    """A stack distance in each of the two pools."""

    without_answers: float
    with_answers: float


class TwoStacks:
    """A ring with the room of what each of the last ``length`` requests was the last to use."""

    def __init__(self, length: int) -> None:
        self._length = length
        self._rooms = np.zeros((2, length))
        self._prompts, self._answers = self._rooms

    def clear(self) -> None:
        self._rooms[:] = 0

    def begin(self, number: int) -> None:
        """Gives the place of the oldest request to a new one."""
        self._prompts[number % self._length] = self._answers[number % self._length] = 0

    def add_prompt(self, number: int, size: float) -> None:
        self._prompts[number % self._length] += size

    def add_answer(self, number: int, size: float) -> None:
        self._answers[number % self._length] += size

    def distance(self, number: int, now: int, queued: Queued) -> Distance:
        """Returns how far the request ``now`` reaches back for what an earlier one has used."""
        prompts, answers = self._room_of(number, now)
        # The pool holds the prompt of a waiting request, so that it does not age.
        held = self._room_of(max(queued.arrived, number) + 1, queued.began + 1)
        return Distance(prompts - held[0], prompts + answers - sum(held))

    def number_at(self, distance: float, now: int, *, with_answers: bool) -> float:
        """Returns the number of the request whose hashes have this stack distance."""
        if distance <= 0:
            return now
        if distance == math.inf:
            return -math.inf
        rooms = self._prompts + self._answers if with_answers else self._prompts
        return now - int(np.roll(rooms, -1 - now)[::-1].cumsum().searchsorted(distance))

    def _room_of(self, first: int, stop: int) -> list[float]:
        if stop <= first:
            return [0, 0]
        begin, end, rooms = first % self._length, stop % self._length, self._rooms
        room = (
            rooms[:, begin:end].sum(1) if begin < end else rooms.sum(1) - rooms[:, end:begin].sum(1)
        )
        return [room.item(0), room.item(1)]
