# SPDX-License-Identifier: Apache-2.0
"""Judges from stack distances whether a pool of one size gains by more than plain LRU.

The exclusive mode and priorities can both lose hits that LRU keeps, so a pool that holds all live
prompts uses neither. Sizes are numbers of hashes, as in ``umbp.reuse``.
"""

from typing import Final, NamedTuple

import attrs

_NEARLY: Final = 0.8
"""A cache counts as full at this share, because the model does not see running requests."""

_GAIN_MIN: Final = 0.05
"""An exclusive pool must gain this many blocks for each block that it copies once more. Copying a
block takes about this share of the time to compute it."""

_RECENT: Final = 256
"""About this many requests decide whether the pool is too small."""


class Reuse(NamedTuple):
    """A request reused ``size`` hashes at a stack distance. ``footprint``: all hashes so far."""

    size: int = 0
    distance: float = 0
    footprint: float = 0


@attrs.define(eq=False)
class SizeJudge:
    """Decides how a pool of one size evicts. See ``ReuseModel`` for the names.

    An *ample* pool has restored its own size, with few misses. It evicts by age alone.
    """

    _gpu_size: float
    _pool_size: float
    is_ample: bool = attrs.field(default=False, init=False)
    is_too_small: bool = attrs.field(default=False, init=False)
    wants_exclusive: bool = attrs.field(default=False, init=False)
    is_exclusive: bool = attrs.field(default=False, init=False)
    _in_time: float = attrs.field(default=0.0, init=False)
    _late: float = attrs.field(default=0.0, init=False)
    _just_late: float = attrs.field(default=0.0, init=False)
    _in_time_total: int = attrs.field(default=0, init=False)
    # What a reset of KV memory is expected to cost, and the blocks that were late since the last.
    _reset_cost: float = 0.0
    _late_total: int = attrs.field(default=0, init=False)

    def observe(self, reuse: Reuse) -> None:
        pool, gpu = self._pool_size, self._gpu_size
        if reuse.distance > _NEARLY * gpu:
            self._count(reuse)
        self._in_time *= 1 - 1 / _RECENT
        self._late *= 1 - 1 / _RECENT
        self._just_late *= 1 - 1 / _RECENT
        late_max = 2 * _GAIN_MIN if self.is_ample else _GAIN_MIN
        self.is_ample = 0 < pool < self._in_time_total and self._late <= late_max * self._in_time
        # The copies begin at once, and the gains only when prompts come back. A short burst would
        # be over by then, so the mode needs twice the gain to start.
        gain_min = _GAIN_MIN if self.is_too_small else 2 * _GAIN_MIN
        pays = self._just_late > gain_min * (self._in_time + 1)
        self.is_too_small = pool > 0 and pays and self._late_total > self._reset_cost
        # Copies of the GPU's blocks would fill such a pool, so it has next to nothing to lose.
        is_filling = _NEARLY * pool < reuse.footprint < 2 * (pool + gpu)
        is_on_trial = 0 < _NEARLY * pool < gpu and is_filling and not self._reset_cost
        self.wants_exclusive = self.is_too_small or (is_on_trial and not self.is_ample)
        self.is_exclusive = self.wants_exclusive and reuse.footprint > gpu

    def _count(self, reuse: Reuse) -> None:
        pool = self._pool_size
        if reuse.distance <= pool:
            self._in_time += reuse.size
            self._in_time_total += reuse.size
            return
        self._late += reuse.size
        if reuse.distance <= pool + 2 * self._gpu_size:
            self._late_total += reuse.size
            self._just_late += reuse.size

    def after_gpu_reset(self, *, was_exclusive: bool) -> "SizeJudge":
        """Returns a judge without evidence. After one costly reset, it expects more of them."""
        return attrs.evolve(self, reset_cost=self._gpu_size if was_exclusive else self._reset_cost)
