# SPDX-License-Identifier: Apache-2.0
"""Decides whether a pool should be exclusive, and how far priorities may depart from plain LRU.

The exclusive mode and priorities can both lose hits that LRU keeps. So a pool becomes exclusive
only if LRU just misses prompts, or nearly does while requests queue. Priorities may cost hits only
if LRU misses them by far. Sizes are numbers of hashes, as in ``learning``: each stands for vLLM's
``hash_block_size`` tokens, and ``gpu_size`` is vLLM's ``num_gpu_blocks`` in that measure.
``stack.py`` explains stack distances.
"""

import math
from collections import deque
from typing import Final, NamedTuple

import attrs

NEARLY: Final = 0.8
"""The share of its capacity at which a cache counts as full. The model sees no running requests."""

_GAIN_MIN: Final = 0.05
"""How many blocks of hits the exclusive mode must gain for each extra copy of a block. Copying a
block takes about this share of the time to compute it."""

_QUEUE_WEIGHT: Final = 5
"""How many times a near miss counts while requests queue. Its prefill then delays all of them,
whereas copies run beside the steps."""

_QUEUE_RECENT: Final = 32
"""Requests *queue* if over half of about this many recent ones have waited for their turn."""

_RECENT: Final = 256
"""About how many recent requests that add or reuse blocks decide whether the pool is too small."""

_PRIOR_PROMPTS: Final = 8
"""How many mean-sized prompts are added to those in time, so that a few late ones cannot decide."""

_DISTANCES, _USUAL_SHARE = 64, 0.95
"""The *usual* distance is the 0.95 quantile of the last 64 stack distances that fit the pool."""


class Reuse(NamedTuple):
    """How many hashes one request has reused (``size``), and at which stack ``distance``.

    ``footprint`` is a running total: the room that all requests have added since the pool was
    empty.
    """

    size: int = 0
    distance: float = 0
    footprint: float = 0


@attrs.define(eq=False)
class SizeJudge:
    """Decides from stack distances whether a pool is too small, and whether it should be exclusive.

    A reuse beyond the GPU is *in time* if its distance fits the pool, and otherwise *late*. It is a
    *near miss* if it is late by at most twice ``gpu_size``, and no disk covers it. While requests
    queue, so is one that nearly fills the pool, and is in time by less than ``gpu_size``.
    ``ReuseModel`` explains the arguments.

    Attributes:
        is_ample: Whether few prompts come back so late that even an exclusive pool would miss them.
        is_too_small: Whether near misses outweigh the extra copies of the exclusive mode. This
            begins when they reach a tenth of the hashes in time, and ends below a twentieth.
        wants_exclusive: Whether the pool is too small, or so small that it tries the mode as it
            first fills. False if a disk restores all that the mode could gain.
        is_exclusive: Whether ``wants_exclusive`` holds, and the KV so far exceeds ``gpu_size``.
    """

    _gpu_size: float
    _pool_size: float
    _stores_twice: bool = False
    is_ample: bool = attrs.field(default=True, init=False)
    is_too_small: bool = attrs.field(default=False, init=False)
    wants_exclusive: bool = attrs.field(default=False, init=False)
    is_exclusive: bool = attrs.field(default=False, init=False)
    _distances: deque[float] = attrs.field(factory=lambda: deque(maxlen=_DISTANCES), init=False)
    _prompts: float = attrs.field(default=0.0, init=False)
    _in_time: float = attrs.field(default=0.0, init=False)
    _late: float = attrs.field(default=0.0, init=False)
    _just_late: float = attrs.field(default=0.0, init=False)
    _far_late: float = attrs.field(default=0.0, init=False)
    _new: float = attrs.field(default=0.0, init=False)
    _queued_share: float = attrs.field(default=0.0, init=False)
    _footprint: float = attrs.field(default=math.inf, init=False)
    _in_time_total: int = attrs.field(default=0, init=False)
    # How many hashes a reset of the GPU KV cache is expected to lose, and the late near misses
    # since the last reset.
    _reset_cost: float = 0.0
    _late_total: int = attrs.field(default=0, init=False)

    @property
    def slack_size(self) -> float:
        """How far down the LRU order a low priority may put a new prompt, as a stack distance.

        In an ample pool, which rarely misses by far, a prompt must outlast 1.25 times the usual
        distance of a reuse. A pool of 1,000 hashes with a usual distance of 400 thus has a slack of
        500. In any other pool, the slack is infinite.
        """
        if not (self.is_ample and self._distances):
            return math.inf
        usual = sorted(self._distances)[int(_USUAL_SHARE * len(self._distances))]
        return self._pool_size - usual / NEARLY

    def is_covered_by(self, disk_size: float) -> bool:
        """Returns whether a disk of this size restores all that pool and GPU could hold."""
        return NEARLY * disk_size >= self._pool_size + self._gpu_size

    def observe(self, reuse: Reuse, disk_size: float = 0, *, has_queued: bool = False) -> None:
        """Counts one request's reuse, and decides again whether the pool is too small or exclusive.

        An exclusive pool evicts its copies of GPU blocks first. ``disk_size`` is the capacity of a
        disk below the pool. What that disk restores is no gain for the exclusive mode. With
        ``has_queued``, the request has had to wait for its turn in the engine.
        """
        pool, gpu = self._pool_size, self._gpu_size
        self._queued_share += (has_queued - self._queued_share) / _QUEUE_RECENT
        if reuse.size and reuse.distance <= pool:
            self._distances.append(reuse.distance)
        if reuse.distance > NEARLY * gpu:
            self._count(reuse, disk_size)
        new, self._footprint = max(0.0, reuse.footprint - self._footprint), reuse.footprint
        self._new += new
        if new or reuse.size:
            self._decay()
        prior = _PRIOR_PROMPTS * (self._in_time + self._late) / max(1.0, self._prompts)
        gain_min = _GAIN_MIN * (self._in_time + prior)
        self.is_ample = pool > 0 and self._far_late <= gain_min * (2 if self.is_ample else 1)
        # The copies begin at once, and the gains only when prompts come back. A short burst would
        # be over by then, so the mode needs twice the gain to start.
        cost = gain_min + _GAIN_MIN * self._new * self._stores_twice
        pays = self._just_late > cost * (1 if self.is_too_small else 2)
        self.is_too_small = pool > 0 and pays and self._late_total >= self._reset_cost
        # Copies of the GPU's blocks would fill a pool below 1.25 times the GPU's size, so it has
        # little to lose. It tries the mode as it first fills, unless a reset has cost it blocks.
        is_filling = NEARLY * pool < reuse.footprint < 2 * (pool + gpu)
        is_on_trial = 0 < NEARLY * pool < gpu and is_filling and not self._reset_cost
        has_passed = self.is_ample and self._in_time_total > pool
        may_gain = self.is_too_small or (is_on_trial and not has_passed)
        self.wants_exclusive = may_gain and not self.is_covered_by(disk_size)
        self.is_exclusive = self.wants_exclusive and reuse.footprint > gpu

    def _count(self, reuse: Reuse, disk_size: float) -> None:
        """Counts a reuse as in time or late, and perhaps as a near miss.

        It is far late if it is late by over half of the GPU's size.
        """
        beyond = reuse.distance - self._pool_size
        self._prompts += 1
        # A queue means a GPU full of running requests. Their copies take room in the pool, which
        # the stack does not show until they end.
        margin, weight = (self._gpu_size, _QUEUE_WEIGHT) if self._queued_share > 0.5 else (0, 1)
        is_covered = reuse.distance <= NEARLY * max(self._pool_size, disk_size)
        is_near = -margin < beyond <= 2 * self._gpu_size and not is_covered
        self._just_late += weight * reuse.size * is_near
        if beyond <= 0:
            self._in_time += reuse.size
            self._in_time_total += reuse.size
            return
        self._late += reuse.size
        self._late_total += reuse.size * is_near
        # The exclusive mode adds only half of the GPU. Running requests and stores take the rest.
        if beyond > self._gpu_size / 2:
            self._far_late += reuse.size

    def _decay(self) -> None:
        kept = 1 - 1 / _RECENT
        self._new *= kept
        self._prompts *= kept
        self._in_time *= kept
        self._late *= kept
        self._just_late *= kept
        self._far_late *= kept

    def after_gpu_reset(self, *, was_exclusive: bool) -> "SizeJudge":
        """Returns a new judge with no counts, for the time after a reset of the GPU KV cache.

        With ``was_exclusive``, the reset has lost blocks, and more such resets may follow. The new
        judge then finds the pool too small only after near misses of over ``gpu_size`` hashes.
        """
        return attrs.evolve(self, reset_cost=self._gpu_size if was_exclusive else self._reset_cost)
