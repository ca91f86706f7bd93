# SPDX-License-Identifier: Apache-2.0
"""Learns from the requests of an engine which prompts come back, and how late.

The model reads only block hashes, and its clock counts requests. It runs once, in the scheduler, so
all ranks get the same priorities and evict the same blocks. Sizes are numbers of hashes.
"""

import math
from collections import deque
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

import attrs
import numpy as np

_HISTORY: Final = 8192
"""How many requests the model remembers."""

_KINDS: Final = 5
"""The kinds of prompts: with 0, 1, 2 to 3, 4 to 7, or more turns before them."""

_FIT_EVERY: Final = 64
"""Requests between two updates of the penalties. Until the first, priorities are those of LRU."""

_PRIOR_REQUESTS: Final = 32
"""Each kind starts as if it had this many average requests, so that a few cannot decide."""

_CHANCE_MIN, _CHANCE_MAX = 0.05, 0.8
"""Near 0 and 1, small errors in a chance would change its odds a lot."""

_NEARLY: Final = 0.8
"""A cache counts as full at this share, because the model does not see running requests."""

_GAIN_MIN: Final = 0.05
"""An exclusive pool must gain this many blocks for each block that it copies once more. Copying a
block takes about this share of the time to compute it."""

_RECENT: Final = 256
"""About this many requests decide whether the pool is too small."""


@attrs.define(eq=False)
class _Prompt:
    """A past prompt. It shared ``known`` hashes with earlier prompts, ``taken`` with later ones."""

    number: int
    length: int
    known: int
    turn: int
    samples: dict[Hashable, int]
    taken: int = 0

    @property
    def kind(self) -> int:
        return min(self.turn.bit_length(), _KINDS - 1)


class _Penalties:
    """How many requests older than it is each kind of prompt counts.

    Say that a prompt comes back with chance p, after an exponential pause with mean T. At age a,
    the odds that it still comes back are ``p / (1 - p) * exp(-a / T)``. So the order of the odds is
    that of LRU, with each prompt shifted by ``T * log(p / (1 - p))``.
    """

    def __init__(self) -> None:
        self.by_kind = [0.0] * _KINDS
        self._seen = [0.0] * _KINDS
        self._reused = [0.0] * _KINDS
        self._pauses = self._requests = 0.0

    def count_prompt(self, prompt: _Prompt) -> None:
        self._seen[prompt.kind] += prompt.length
        self._requests += 1
        if prompt.number % _FIT_EVERY == 0:
            self._fit()

    def count_reuse(self, prompt: _Prompt, size: int, pause: int) -> None:
        self._reused[prompt.kind] += size
        self._pauses += size * pause

    def _fit(self) -> None:
        seen, reused = np.array(self._seen), np.array(self._reused)
        if reused.any():
            prior = _PRIOR_REQUESTS / self._requests
            chance = (reused + prior * reused.sum()) / (seen + prior * seen.sum())
            chance = chance.clip(_CHANCE_MIN, _CHANCE_MAX)
            shift = self._pauses / reused.sum() * np.log(chance / (1 - chance))
            self.by_kind = (shift.max() - shift).tolist()
        decay = math.exp(-2 * _FIT_EVERY / _HISTORY)
        self._seen, self._reused = (seen * decay).tolist(), (reused * decay).tolist()
        self._pauses *= decay
        self._requests *= decay


class Reuse(NamedTuple):
    """A request reused ``size`` hashes at a stack distance. ``footprint``: all hashes so far."""

    size: int = 0
    distance: int = 0
    footprint: int = 0


@attrs.define(eq=False)
class SizeJudge:
    """Decides whether a pool of one size should be exclusive. See ``ReuseModel`` for the names."""

    _gpu_size: float
    _pool_size: float
    is_too_small: bool = attrs.field(default=False, init=False)
    wants_exclusive: bool = attrs.field(default=False, init=False)
    is_exclusive: bool = attrs.field(default=False, init=False)
    _in_time: float = attrs.field(default=0.0, init=False)
    _just_late: float = attrs.field(default=0.0, init=False)
    # What a reset of KV memory is expected to cost, and the blocks that were late since the last.
    _reset_cost: float = 0.0
    _late_total: int = attrs.field(default=0, init=False)

    def observe(self, reuse: Reuse) -> None:
        pool, gpu = self._pool_size, self._gpu_size
        if reuse.distance > _NEARLY * gpu:
            if reuse.distance <= pool:
                self._in_time += reuse.size
            elif reuse.distance <= pool + 2 * gpu:
                self._late_total += reuse.size
                self._just_late += reuse.size
        self._in_time *= 1 - 1 / _RECENT
        self._just_late *= 1 - 1 / _RECENT
        # The copies begin at once, and the gains only when prompts come back. A short burst would
        # be over by then, so the mode needs twice the gain to start.
        gain_min = _GAIN_MIN if self.is_too_small else 2 * _GAIN_MIN
        pays = self._just_late > gain_min * (self._in_time + 1)
        self.is_too_small = pool > 0 and pays and self._late_total > self._reset_cost
        is_filling = _NEARLY * pool < reuse.footprint < 2 * (pool + gpu)
        is_on_trial = 0 < _NEARLY * pool < 2 * gpu and is_filling and not self._reset_cost
        self.wants_exclusive = self.is_too_small or is_on_trial
        self.is_exclusive = self.wants_exclusive and reuse.footprint > gpu

    def after_gpu_reset(self, *, was_exclusive: bool) -> "SizeJudge":
        """Returns a judge without evidence. After one costly reset, it expects more of them."""
        return attrs.evolve(self, reset_cost=self._gpu_size if was_exclusive else self._reset_cost)


class ReuseModel:
    """Gives each prompt a priority, and finds out whether the pool should be exclusive.

    An exclusive pool keeps no copies of blocks in KV memory, so both together hold more.

    Args:
        gpu_size: Capacity of KV memory.
        pool_size: Capacity of the pool, or 0 if it cannot be exclusive.

    Attributes:
        now: Number of requests so far. No priority is higher.
        reuse: What the last request has reused. It does not depend on the two sizes.
    """

    def __init__(self, gpu_size: float, pool_size: float) -> None:
        self._judge = SizeJudge(gpu_size, pool_size)
        self.now = self._gpu_reset_at = 0
        self.reuse = Reuse()
        self._penalties = _Penalties()
        self._prompts: deque[_Prompt] = deque()
        self._by_sample: dict[Hashable, _Prompt] = {}
        # A ring with the blocks that each request was the last to use. Sums are stack distances.
        self._sizes = np.zeros(_HISTORY, dtype=np.int64)

    @property
    def wants_exclusive(self) -> bool:
        """Whether the pool is too small, or is so small that it need not show this first."""
        return self._judge.wants_exclusive

    @property
    def is_exclusive(self) -> bool:
        """Whether the pool wants to be, and the prompts so far do not fit into KV memory."""
        return self._judge.is_exclusive

    @property
    def is_too_small(self) -> bool:
        """Whether enough prompts have come back just too late for the pool."""
        return self._judge.is_too_small

    def observe(self, hashes: Sequence[Hashable], answer_size: int = 0) -> float:
        """Notes the prompt of a request that has ended, and returns its priority."""
        self.now += 1
        if len(self._prompts) == _HISTORY:
            self._forget(self._prompts.popleft())
        length, known, turn = len(hashes), 0, 0
        reused = (0, 0)
        self._sizes[self.now % _HISTORY] = 0
        sample = next(filter(self._by_sample.__contains__, reversed(hashes)), None)
        if sample is not None:
            earlier = self._by_sample[sample]
            known = earlier.samples[sample]
            reused = self._count_reuse(earlier, known)
            # A common system prompt alone does not make a next turn.
            if 2 * known > length or (known > earlier.known and 2 * known >= earlier.length):
                turn = earlier.turn + 1
        # Samples are dense near the end, where the next turn usually branches off.
        ends = [length + 1 - (1 << bit) for bit in range(length.bit_length())]
        samples = {hashes[end - 1]: end for end in (*ends, known) if end}
        prompt = _Prompt(self.now, length, known, turn, samples)
        self._prompts.append(prompt)
        self._by_sample.update(dict.fromkeys(samples, prompt))
        self._sizes[self.now % _HISTORY] = length + answer_size
        self.reuse = Reuse(*reused, self.reuse.footprint + length + answer_size - known)
        self._penalties.count_prompt(prompt)
        self._judge.observe(self.reuse)
        return self.now - self._penalties.by_kind[prompt.kind]

    def reset(self) -> None:
        """Forgets all prompts after the pool was emptied. Priorities keep rising."""
        self._prompts.clear()
        self._by_sample.clear()
        self.reuse = Reuse()
        self._judge = attrs.evolve(self._judge, reset_cost=0.0)

    def reset_gpu(self, *, was_exclusive: bool) -> None:
        """Notes that KV memory was emptied, and the pool was not."""
        self._gpu_reset_at = self.now
        self._judge = self._judge.after_gpu_reset(was_exclusive=was_exclusive)

    def _count_reuse(self, earlier: _Prompt, known: int) -> tuple[int, int]:
        """Returns how much of a prompt is reused for the first time, and its stack distance."""
        size = known - earlier.taken
        if size <= 0:
            return 0, 0
        earlier.taken = known
        self._penalties.count_reuse(earlier, size, self.now - earlier.number)
        begin, end = earlier.number % _HISTORY, self.now % _HISTORY
        sizes = self._sizes
        distance = sizes[begin:end].sum() if begin < end else sizes.sum() - sizes[end:begin].sum()
        sizes[begin] -= size
        # KV memory keeps nothing across a reset, so such a reuse says nothing about the mode.
        return (size, int(distance)) if earlier.number > self._gpu_reset_at else (0, 0)

    def _forget(self, prompt: _Prompt) -> None:
        for sample in prompt.samples:
            if self._by_sample.get(sample) is prompt:
                del self._by_sample[sample]
