# SPDX-License-Identifier: Apache-2.0
"""Decides whether to store outputs, by set dueling (Qureshi et al., 2007).

Two *ghost caches* are simulated LRU pools of the real pool's size, which exist only as stack
distances. One stores all outputs, and the other none. Each scores the hashes that it would have
restored, and the real pool follows the leader.
"""

import bisect
import math
from typing import Final

from umbp.retention.learning.size_judge import NEARLY
from umbp.retention.learning.stack import Distance

_STORE_COST: Final = 0.002
"""The score that the ghost cache with outputs loses for each hash of an output, so that useless
outputs lose in any pool. It is small, because behind a balancer an engine sees only a few of its
outputs come back."""

_INSURANCE: Final = 0.05
"""The credit for each hash of an output that comes back while the GPU still has it."""

_AFTER_PREEMPTION: Final = 3
"""How many outputs are stored in any case after a preempted request has ended, because their
requests may be preempted, too. They are few, because an output evicts prompts even while its
request runs."""

_MISSES_MIN, _MISSES_MAX = 3, 16
"""How many misses it takes to lower the horizon, and how many are kept. One is not enough, because
a failed lookup misses, too."""


class Horizon:
    """Estimates a pool's effective size for this engine: the longest stack distance that hits.

    ``size`` begins as the pool's capacity. Other engines take a share of that, and other hosts may
    add to it, so the engine's own hits and misses correct it. For example, with a capacity of 2,000
    hashes, misses at 900, 1,000 and 1,200 lower ``size`` to the third of them, 1,200.

    Args:
        capacity: The pool's capacity in hashes. 0 means no limit.
        memory: After how many requests a miss expires.
        is_guess: Whether ``capacity`` is only assumed. ``size`` then also grows to cover outputs
            that come back from beyond it, because only stored outputs can show a larger pool.
    """

    def __init__(self, capacity: float, memory: int, *, is_guess: bool = False) -> None:
        self.size = self._capacity = capacity or math.inf
        self._memory = memory
        # The shortest misses that no hit has contradicted, each with the number of its request.
        self._misses: list[tuple[float, int]] = []
        # How far outputs have stretched a guessed capacity, and the limit that misses have set on
        # it.
        self._stretch, self._stretch_max = 0.0, math.inf if is_guess else 0.0

    @property
    def _shown(self) -> float:
        """The limit that misses put on ``size``: their third shortest distance, or infinity."""
        return self._misses[_MISSES_MIN - 1][0] if len(self._misses) >= _MISSES_MIN else math.inf

    def note(self, number: int, distance: float, *, is_hit: bool) -> None:
        """Updates ``size`` after the request ``number`` has hit or missed at a stack distance.

        A miss is recorded. A hit beyond the shortest recorded miss cancels that miss. Any other hit
        far beyond the capacity doubles the capacity until it fits.
        """
        self.expire(number)
        misses = self._misses
        if not is_hit:
            bisect.insort(misses, (distance, number))
            del misses[_MISSES_MAX:]
            if self._capacity < self._shown <= self._stretch:
                self._stretch_max = min(self._stretch_max, NEARLY * self._shown)
        elif misses and misses[0][0] < distance:
            del misses[0]
        else:
            while NEARLY * distance > self._capacity:
                self._capacity *= 2
        self._resize()

    def set_capacity(self, capacity: float) -> None:
        """Replaces the pool's capacity, in hashes, and updates its estimated ``size``."""
        self._capacity = capacity
        self._resize()

    def stretch(self, distance: float) -> None:
        """Raises a guessed ``size`` to cover an output that has come back at this stack distance.

        The pool need not have had the output. Misses still limit ``size``.
        """
        self._stretch = max(self._stretch, distance / NEARLY)
        self._resize()

    def expire(self, number: int) -> None:
        """Forgets the misses from ``memory`` or more requests before the request ``number``.

        Such misses may have stopped the very stores of outputs whose hits would cancel them.
        """
        self._misses = [one for one in self._misses if one[1] > number - self._memory]
        self._resize()

    def _resize(self) -> None:
        stretch = min(self._stretch, self._stretch_max)
        self.size = min(max(self._capacity, stretch), self._shown)


class GhostCaches:
    """Decides whether to store outputs, by comparing a simulated pool with them to one without.

    The *lead* is the score of the pool with outputs less that of the other, in restored hashes.
    Outputs *pay* while the lead is positive. *Credit* lets the real pool store outputs despite a
    negative lead, and it then evicts them first if it can. No output can have come back at first,
    so an empty pool has the credit to fill itself with outputs.

    Args:
        horizon: The size of both simulated pools. Scores fade to 1/e while new hashes fill it once.
        gpu_size: What the GPU can add to a pool that may become exclusive, else 0.
        memory: A negative lead also fades within about this many outputs, so that it ends soon
            after outputs begin to come back, even in a huge pool.
        pool_size: The host memory of a pool that may become exclusive. The GPU adds nothing to a
            disk below it.

    Attributes:
        is_exclusive: Whether the real pool is exclusive. Both simulated pools then hold more.
    """

    def __init__(
        self, horizon: Horizon, gpu_size: float, memory: int, pool_size: float = math.inf
    ) -> None:
        self._horizon, self._gpu_size, self._memory = horizon, gpu_size, memory
        self._pool_size = pool_size
        self.is_exclusive = False
        self._lead, self._forced = 0.0, 0
        self._credit = self._credit_max

    @property
    def outputs_pay(self) -> bool:
        """Whether the simulated pool with outputs scores higher than the one without."""
        return self._lead > 0

    @property
    def stores_outputs(self) -> bool:
        """Whether to store outputs: they pay, lose little so far, or a preemption was recent."""
        return self._lead + self._credit >= 0 or self._forced > 0

    @property
    def _credit_max(self) -> float:
        """The most credit for storing outputs that do not pay: the cost of two pools of them."""
        return 2 * _STORE_COST * self._horizon.size

    def score(self, prompt: float, output: float, distance: Distance) -> None:
        """Scores a reuse of ``prompt`` hashes of a prompt and ``output`` hashes of an output.

        Each simulated pool gains the hashes that it would still have had at its stack distance. The
        pool without outputs gains only ``prompt``.
        """
        self._lead += (prompt + output) * self._chance(distance.with_outputs)
        self._lead -= prompt * self._chance(distance.without_outputs)

    def insure(self, output: float) -> None:
        """Adds credit, which lets outputs be stored, for ``output`` hashes reused from the GPU.

        No pool was needed for that hit, so no simulated pool scores, but the reuse suggests
        storing.
        """
        self._credit += _INSURANCE * output

    def add(self, new: float, output: float, *, was_resumed: bool) -> None:
        """Ages the score and the credit for storing outputs, and charges an ended request's output.

        ``new`` is the room, in hashes, that the request adds with its output, and ``output`` is the
        output's length. With ``was_resumed``, the request was preempted, and the next few outputs
        are stored whatever the lead is.
        """
        self._forced = _AFTER_PREEMPTION if was_resumed else self._forced - bool(output)
        kept = math.exp(-new / self._horizon.size)
        self._lead = kept * self._lead - _STORE_COST * output
        # What fades of a negative lead is paid from the credit, so useless outputs still use that
        # up.
        paid = max(0.0, -self._lead) / self._memory if output else 0
        self._lead += paid
        self._credit = min(max(0.0, kept * self._credit - paid), self._credit_max)

    def reset(self) -> None:
        """Restores the full credit for storing outputs after the pool was emptied. Scores stay."""
        self._credit = self._credit_max

    def _chance(self, distance: float) -> float:
        """Returns the chance that a simulated pool still has a block at this stack distance.

        Distances are not exact, so the chance falls linearly from 1 at 0.8 times the pool's size to
        0 at 1.25 times. The GPU moves these bounds out for a pool that is, or may be, exclusive.
        """
        size = self._horizon.size
        in_memory = min(size, self._pool_size)
        # Running requests, and the blocks that are being stored, take half of the GPU.
        begin = NEARLY * max(size, in_memory + self.is_exclusive * self._gpu_size / 2)
        if distance <= begin:
            return 1
        end = max(size / NEARLY, in_memory + self._gpu_size)
        return max(0, end - distance) / (end - begin)
