# SPDX-License-Identifier: Apache-2.0
"""Learns from the requests of an engine which prompts come back, how late, and with which answers.

The model reads only block hashes, and its clock counts requests. It runs once, in the scheduler, so
all ranks get the same priorities and evict the same blocks. Sizes are numbers of hashes.
"""

import enum
import itertools
import math
from collections import OrderedDict, deque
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

_ANSWERS: Final = 32
"""About this many next turns decide whether the answers of a habit come back."""

_ANSWER_CHANCE_MIN: Final = 0.2
"""An answer is worth its room if it comes back at least this often when its prompt does."""

_SILENCE_WEIGHT: Final = 1 / 32
"""Each new answer counts as this part of a dropped one, so that traffic without next turns stops
storing answers, too. It is little, because the next turn may come late, or to another engine."""

_DROPS_MIN: Final = 8
"""Until this many answers were dropped, a drop is no habit. A user may just have edited one."""


class _Habit(enum.Enum):
    """What a conversation did with its last answer. The value is the chance to begin with."""

    UNKNOWN = 0.5
    CONTINUES = 1.0
    DROPS = 0.0


@attrs.define(eq=False)
class _Prompt:
    """A past prompt. It shared ``known`` hashes with earlier prompts, ``taken`` with later ones.

    ``answer`` is a hash of its answer, if that has filled a block. Its conversation's last new
    hashes begin at ``new_at``: with large blocks, a turn may add none.
    """

    number: int
    length: int
    known: int
    turn: int
    samples: dict[Hashable, int]
    habit: _Habit
    answer: Hashable | None
    new_at: int
    taken: int = 0
    is_answer_back: bool | None = None

    @property
    def kind(self) -> int:
        return min(self.turn.bit_length(), _KINDS - 1)


class Dropped(NamedTuple):
    """The end of a stored answer that the next turn lacks. ``number`` counts requests from 1."""

    number: int
    hashes: Sequence[Hashable]


class _Answers:
    """For each habit, the chance that the next turn contains the answer.

    It sees the hashes of all answers, so it also learns from those that were not stored.
    """

    def __init__(self, pool_size: float) -> None:
        self.chances = {habit: habit.value for habit in _Habit}
        self.dropped: list[Dropped] = []
        self._by_hash: dict[Hashable, _Prompt] = {}
        self._drops = 0
        # The newest stored answers without a next turn, as many as the pool can hold.
        self._stored: OrderedDict[_Prompt, Sequence[Hashable]] = OrderedDict()
        self._room = pool_size

    def habit(self, earlier: _Prompt | None, known: int, new: Sequence[Hashable]) -> _Habit:
        """Judges the answer before a prompt's ``new`` hashes. A second call counts nothing."""
        # Several requests may have had the same prompt, so this need not be ``earlier``.
        if (found := next(filter(self._by_hash.__contains__, reversed(new)), None)) is not None:
            self._judge(self._by_hash[found], is_back=True)
            self._take(self._by_hash[found])
            return _Habit.CONTINUES
        if earlier is None:
            return _Habit.UNKNOWN
        if known <= earlier.new_at or 2 * known < earlier.length:  # Only a common beginning.
            return earlier.habit if known == earlier.length else _Habit.UNKNOWN
        if earlier.answer is None or not new:
            return earlier.habit
        self._judge(earlier, is_back=False)
        # After another question about the same document, the true next turn may still come.
        if known >= earlier.length - 1 and (answer := self._take(earlier)):
            unused = itertools.dropwhile(set(new).__contains__, answer)
            self.dropped.append(Dropped(earlier.number, list(unused)))
        return _Habit.DROPS if self._drops >= _DROPS_MIN else _Habit.UNKNOWN

    def add(self, prompt: _Prompt, stored: Sequence[Hashable], *, was_resumed: bool) -> None:
        if prompt.answer is not None:
            self._by_hash[prompt.answer] = prompt
            self.chances[prompt.habit] *= 1 - _SILENCE_WEIGHT / _ANSWERS
            if was_resumed:
                self._learn(prompt.habit, is_back=True)
        if stored:
            self._stored[prompt] = stored
            self._room -= len(stored)
            while self._room < 0:
                self._take(next(iter(self._stored)))

    def forget(self, prompt: _Prompt) -> None:
        self._take(prompt)
        if self._by_hash.get(prompt.answer) is prompt:
            del self._by_hash[prompt.answer]

    def _take(self, prompt: _Prompt) -> Sequence[Hashable]:
        answer = self._stored.pop(prompt, ())
        self._room += len(answer)
        return answer

    def _judge(self, prompt: _Prompt, *, is_back: bool) -> None:
        if prompt.is_answer_back not in (True, is_back):
            prompt.is_answer_back = is_back
            self._drops += not is_back
            self._learn(prompt.habit, is_back=is_back)

    def _learn(self, habit: _Habit, *, is_back: bool) -> None:
        self.chances[habit] += (is_back - self.chances[habit]) / _ANSWERS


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
    """Ranks prompts, chooses the answers to store, and says if the pool should be exclusive.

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
        self._answers = _Answers(pool_size)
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

    def keeps_answer(self, hashes: Sequence[Hashable]) -> bool:
        """Learns from a prompt that begins, and returns whether to store its answer."""
        earlier, known = self._match(hashes)
        habit = self._answers.habit(earlier, known, hashes[known:])
        return self._answers.chances[habit] >= _ANSWER_CHANCE_MIN

    def take_dropped(self) -> list[Dropped]:
        """Returns the answers that should go first. Their priority could keep them for long."""
        dropped, self._answers.dropped = self._answers.dropped, []
        return dropped

    def observe(
        self,
        hashes: Sequence[Hashable],
        answer: Sequence[Hashable] = (),
        *,
        is_kept: bool = True,
        was_resumed: bool = False,
    ) -> float:
        """Notes a request that has ended, and returns the priority of its prompt.

        ``is_kept`` says whether the pool has the answer, which then has the same priority.
        A request that ``was_resumed`` after a preemption has needed its own answer.
        """
        self.now += 1
        if len(self._prompts) == _HISTORY:
            self._forget(self._prompts.popleft())
        length, answer_size, turn = len(hashes), len(answer) if is_kept else 0, 0
        reused = (0, 0)
        self._sizes[self.now % _HISTORY] = 0
        earlier, known = self._match(hashes)
        if earlier is not None:
            reused = self._count_reuse(earlier, known)
            # A common system prompt alone does not make a next turn.
            if 2 * known > length or (known > earlier.known and 2 * known >= earlier.length):
                turn = earlier.turn + 1
        # Samples are dense near the end, where the next turn usually branches off.
        ends = [length + 1 - (1 << bit) for bit in range(length.bit_length())]
        samples = {hashes[end - 1]: end for end in (*ends, known) if end}
        habit = self._answers.habit(earlier, known, hashes[known:])
        # An answer's first block has few of its tokens, and a template may change its end.
        sample = answer[len(answer) // 4] if answer else None
        new_at = earlier.new_at if earlier and earlier.length == known == length else known
        prompt = _Prompt(self.now, length, known, turn, samples, habit, sample, new_at)
        self._answers.add(prompt, answer[:answer_size], was_resumed=was_resumed)
        self._prompts.append(prompt)
        self._by_sample.update(dict.fromkeys(samples, prompt))
        self._sizes[self.now % _HISTORY] = length + answer_size
        self.reuse = Reuse(*reused, self.reuse.footprint + length + answer_size - known)
        self._penalties.count_prompt(prompt)
        self._judge.observe(self.reuse)
        return self.now - self._penalties.by_kind[prompt.kind]

    def reset(self) -> None:
        """Forgets all prompts after the pool was emptied. Priorities keep rising."""
        while self._prompts:
            self._answers.forget(self._prompts.pop())
        self._by_sample.clear()
        self._answers.dropped.clear()
        self.reuse = Reuse()
        self._judge = attrs.evolve(self._judge, reset_cost=0.0)

    def reset_gpu(self, *, was_exclusive: bool) -> None:
        """Notes that KV memory was emptied, and the pool was not."""
        self._gpu_reset_at = self.now
        self._judge = self._judge.after_gpu_reset(was_exclusive=was_exclusive)

    def _match(self, hashes: Sequence[Hashable]) -> tuple[_Prompt | None, int]:
        """Returns the past prompt that shares the most hashes with a prompt, and about how many."""
        sample = next(filter(self._by_sample.__contains__, reversed(hashes)), None)
        if sample is None:
            return None, 0
        earlier = self._by_sample[sample]
        return earlier, earlier.samples[sample]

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
        self._answers.forget(prompt)
