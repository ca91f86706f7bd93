# SPDX-License-Identifier: Apache-2.0
"""Learns from the requests of an engine which prompts come back, how late, and with which answers.

The model reads only block hashes, and its clock counts requests. It runs once, in the scheduler, so
all ranks get the same priorities and evict the same blocks. Sizes are numbers of hashes.
"""

import math
from collections import Counter, deque
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

import attrs
import numpy as np

from umbp.answers import AnswerRecord, Answers, Dropped
from umbp.size_judge import NEARLY, Reuse, SizeJudge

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

_FORKS: Final = 8
"""A prefix is common once this many prompts have left earlier ones at its end."""

_BUSY_PAUSE: Final = 8
"""A common prefix with a shorter mean pause, in requests, says nothing about other pauses."""

_SAMPLE_GAP: Final = 4
"""An equal prompt is another sample if it begins before this many later requests have ended."""


@attrs.define(eq=False)
class _Common:
    """A prefix that many prompts share, such as a system prompt. ``end`` is its last hash.

    ``size`` leaves out a shorter common prefix. ``number`` is that of its last request, and
    ``pause`` the mean of the last pauses. It ``is_rare`` if it may leave the GPU between two uses,
    as a popular document does.
    """

    end: Hashable
    length: int
    size: int
    number: int = 0
    pause: float = 0
    priority: float = -math.inf
    is_rare: bool = False


@attrs.define(eq=False)
class _Prompt:
    """A past prompt. It shared ``known`` hashes with earlier prompts, ``taken`` with later ones.

    Its conversation's last new hashes begin at ``new_at``: with large blocks, a turn may add none.
    """

    length: int
    known: int
    tokens: int
    new_at: int
    common: _Common | None
    number: int = 0
    turn: int = 0
    taken: int = 0
    stored: float = math.inf
    samples: dict[Hashable, int] = attrs.field(factory=dict)
    answer: AnswerRecord = attrs.field(factory=AnswerRecord)

    @property
    def base(self) -> int:
        """Where its own hashes begin."""
        return self.common.length if self.common else 0

    @property
    def kind(self) -> int:
        return min(self.turn.bit_length(), _KINDS - 1)

    @property
    def has_come_back(self) -> bool:
        """A system prompt or an instruction that is in constant use does not count."""
        return self.turn > 0 or (self.common is not None and self.common.is_rare)

    def is_like(self, later: "_Prompt") -> bool:
        return later.known == later.length == self.length and later.tokens == self.tokens


class Queued(NamedTuple):
    """The values of ``ReuseModel.now`` when a request came into the queue, and when it left."""

    arrived: int
    began: int


class _Penalties:
    """How many requests older than it is each kind of prompt counts.

    Say that a prompt comes back with chance p, after an exponential pause with mean T. At age a,
    the odds that it still comes back are ``p / (1 - p) * exp(-a / T)``. So the order of the odds is
    that of LRU, with each prompt shifted by ``T * log(p / (1 - p))``.
    """

    def __init__(self) -> None:
        self.by_kind = [0.0] * _KINDS
        self.pause = 0.0
        self._seen = [0.0] * _KINDS
        self._reused = [0.0] * _KINDS
        self._pauses = self._requests = 0.0

    def count_prompt(self, prompt: _Prompt, *, is_sample: bool) -> None:
        if not is_sample:
            self._seen[prompt.kind] += prompt.length - prompt.base
            self._requests += 1
        if prompt.number % _FIT_EVERY == 0:
            self._fit()

    def count_reuse(self, prompt: _Prompt, size: int, pause: int) -> None:
        self._reused[prompt.kind] += size
        self._pauses += size * pause

    def count_document(self, size: int, pause: int) -> None:
        """Counts a rare common prefix as a prompt that has come back after many turns."""
        self._seen[-1] += size
        self._reused[-1] += size
        self._pauses += size * pause

    def disregard(self, size: int) -> None:
        """Begins again if much of the reuse so far has turned out to be that of a common prefix."""
        if 4 * size > sum(self._reused):
            self._seen, self._reused = [0.0] * _KINDS, [0.0] * _KINDS
            self._pauses = self._requests = 0.0

    def _fit(self) -> None:
        seen, reused = np.array(self._seen), np.array(self._reused)
        if reused.any() and seen.any() and self._requests:
            prior = _PRIOR_REQUESTS / self._requests
            chance = (reused + prior * reused.sum()) / (seen + prior * seen.sum())
            chance = chance.clip(_CHANCE_MIN, _CHANCE_MAX)
            self.pause = self._pauses / reused.sum()
            shift = self.pause * np.log(chance / (1 - chance))
            self.by_kind = (shift.max() - shift).tolist()
        decay = math.exp(-2 * _FIT_EVERY / _HISTORY)
        self._seen, self._reused = (seen * decay).tolist(), (reused * decay).tolist()
        self._pauses *= decay
        self._requests *= decay


class ReuseModel:
    """Ranks prompts, chooses the answers to store, and says if the pool should be exclusive.

    An exclusive pool keeps no copies of blocks in KV memory, so both together hold more.

    Args:
        gpu_size: Capacity of KV memory.
        pool_size: Capacity of the pool, or 0 if it cannot be exclusive.
        stores_twice: Whether the exclusive mode stores new blocks at once, and again later.

    Attributes:
        now: Number of requests so far. No priority is higher.
        reuse: What the last request has reused. It does not depend on the pool's size.
    """

    def __init__(self, gpu_size: float, pool_size: float, *, stores_twice: bool = False) -> None:
        self._judge = SizeJudge(gpu_size, pool_size, stores_twice)
        self._gpu_size, self._pool_size = gpu_size, pool_size
        self.now = self._gpu_reset_at = 0
        self.reuse = Reuse()
        self._penalties = _Penalties()
        self._answers = Answers(pool_size)
        self._prompts: deque[_Prompt] = deque()
        self._by_sample: dict[Hashable, _Prompt] = {}
        self._forks: Counter[Hashable] = Counter()
        self._commons: dict[Hashable, _Common] = {}
        # A ring with the blocks that each request was the last to use. Sums are stack distances.
        self._sizes = np.zeros(_HISTORY)
        # No priority is lower. See ``SizeJudge.spare_size``.
        self._floor = -math.inf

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

    def keeps_answer(self, hashes: Sequence[Hashable], *, tokens: int = 0) -> bool:
        """Learns from a prompt that begins, and returns whether to store its answer."""
        earlier, known = self._match(hashes)
        common = self._find_common(hashes[:known])
        return self._answers.keeps(self._new_prompt(hashes, tokens, earlier, known, common).answer)

    def take_dropped(self) -> list[Dropped]:
        """Returns the answers that should go first. Their priority could keep them for long."""
        dropped, self._answers.dropped = self._answers.dropped, []
        return dropped

    def observe(  # noqa: PLR0913 - keyword-only
        self,
        hashes: Sequence[Hashable],
        answer: Sequence[Hashable] = (),
        *,
        is_kept: bool = True,
        was_resumed: bool = False,
        tokens: int = 0,
        found: float = math.inf,
        stored: float = math.inf,
        queued: Queued | None = None,
        other_size: float = 0,
    ) -> float:
        """Notes a request that has ended, and returns the priority of its prompt.

        Args:
            hashes: Those of its prompt.
            answer: Those of its answer.
            is_kept: Whether the pool has the answer, which then has the same priority.
            was_resumed: Whether it has needed its own answer after a preemption.
            tokens: The length of its prompt. A next turn may be too short to add a hash.
            found: An upper bound for the number of its hashes that the pool or KV memory had.
            stored: How many of its hashes the pool may have got. It cannot lose the others.
            queued: Its time in the queue. None: no request has ended since it arrived.
            other_size: The room of states and windows, which no later prompt takes over.
        """
        queued = queued or Queued(self.now, self.now)
        self.now += 1
        if len(self._prompts) == _HISTORY:
            self._forget(self._prompts.popleft())
        self._sizes[self.now % _HISTORY] = 0
        earlier, known = self._match(hashes)
        common = self._find_common(hashes[:known])
        base = common.length if common else 0
        if earlier is not None and base < known < min(len(hashes), earlier.length):
            common = self._count_fork(hashes[known - 1], known, base) or common
        prompt, is_sample = self._new_prompt(hashes, tokens, earlier, known, common), False
        prompt.number = prompt.answer.number = self.now
        prompt.stored = stored
        # Samples are dense near the end, where the next turn usually branches off.
        ends = [prompt.length + 1 - (1 << bit) for bit in range(prompt.length.bit_length())]
        prompt.samples = {hashes[end - 1]: end for end in (*ends, known) if end}
        # An answer's first block has few of its tokens, and a template may change its end.
        prompt.answer.key = answer[len(answer) // 4] if answer else None
        if earlier and prompt.answer.is_sample:
            self._answers.make_sample(earlier.answer)
            if is_sample := queued.began - earlier.number < _SAMPLE_GAP:
                prompt.known, prompt.turn = earlier.known, earlier.turn
        reuse = self._take_over(prompt, earlier, known, queued, is_sample=is_sample)
        kept = answer if is_kept else ()
        self._answers.add(prompt.answer, kept, was_resumed=was_resumed)
        self._prompts.append(prompt)
        self._by_sample.update(dict.fromkeys(prompt.samples, prompt))
        self._sizes[self.now % _HISTORY] += prompt.length - prompt.base + len(kept) + other_size
        added = prompt.length - known + len(kept) + other_size
        self.reuse = reuse._replace(footprint=self.reuse.footprint + added)
        self._penalties.count_prompt(prompt, is_sample=is_sample)
        self._judge.observe(self.reuse)
        if reuse.size and prompt.has_come_back:
            # So a batch of prompts that never come back cannot raise the floor.
            self._floor = self._number_at(self._judge.spare_size)
            # No pool can have what had not ended when the request arrived.
            could_have = earlier.stored if earlier and earlier.number <= queued.arrived else 0
            if found < min(known, could_have) or 0 < NEARLY * self._pool_size < reuse.distance:
                self._answers.count_shortage()
        # A pool that fills up for the first time cannot know yet whether it is large enough.
        is_filling = self._pool_size / 2 < self.reuse.footprint < 2 * self._pool_size
        self._answers.give_up(is_filling=is_filling)
        prompt.answer.priority = self._rank(prompt)
        return prompt.answer.priority

    def reset(self) -> None:
        """Forgets all prompts after the pool was emptied. Priorities keep rising."""
        while self._prompts:
            self._answers.forget(self._prompts.pop().answer)
        for outdated in (self._by_sample, self._forks, self._commons, self._answers.dropped):
            outdated.clear()
        self._sizes[:] = 0
        self._floor = -math.inf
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

    def _new_prompt(
        self,
        hashes: Sequence[Hashable],
        tokens: int,
        earlier: _Prompt | None,
        known: int,
        common: _Common | None,
    ) -> _Prompt:
        length = len(hashes)
        new_at = earlier.new_at if earlier and earlier.length == known == length else known
        prompt = _Prompt(length, known, tokens, new_at, common)
        answer, last, is_next = prompt.answer, None, False
        if earlier is not None:
            # Only what follows the common prefix can make a next turn.
            base = prompt.base
            shared, is_new = known - base, known > max(base, earlier.known)
            if 2 * shared > length - base or (is_new and 2 * shared >= earlier.length - base):
                prompt.turn = earlier.turn + 1
            answer.is_sample = earlier.is_like(prompt)
            # After another question about a document, the true next turn may still come.
            if known >= earlier.length - 1:
                last, is_next = earlier.answer, known > earlier.new_at
        answer.is_repeated = prompt.has_come_back or answer.is_sample
        self._answers.judge(answer, last, hashes[known:], is_next=is_next)
        return prompt

    def _find_common(self, hashes: Sequence[Hashable]) -> _Common | None:
        if not self._commons:
            return None
        return self._commons.get(next(filter(self._commons.__contains__, reversed(hashes)), None))

    def _count_fork(self, end: Hashable, length: int, base: int) -> _Common | None:
        """Notes that a prompt leaves an earlier one after ``end``. Returns a new common prefix."""
        self._forks[end] += 1
        if self._forks[end] < _FORKS:
            return None
        self._penalties.disregard(_FORKS * (length - base))
        self._commons[end] = _Common(end, length, length - base)
        return self._commons[end]

    def _take_over(
        self,
        prompt: _Prompt,
        earlier: _Prompt | None,
        known: int,
        queued: Queued,
        *,
        is_sample: bool,
    ) -> Reuse:
        """Moves the hashes that a prompt reuses to the top of the stack."""
        reuse = Reuse()
        if (common := prompt.common) is not None:
            if common.number:
                reuse = self._lift(common.number, common.size, queued)
                pause = self.now - common.number
                common.pause += (pause - common.pause) / _FORKS if common.pause else pause
                common.is_rare = common.pause > _BUSY_PAUSE and 2 * reuse.distance > self._gpu_size
                if common.is_rare:
                    self._penalties.count_document(common.size, pause)
            common.number = self.now
        if earlier is not None and (size := known - max(earlier.taken, earlier.base)) > 0:
            earlier.taken = known
            reuse = self._lift(earlier.number, size, queued)
            if not is_sample:
                self._penalties.count_reuse(earlier, size, self.now - earlier.number)
        if common is not None:
            self._sizes[self.now % _HISTORY] += common.size
        return Reuse() if is_sample else reuse

    def _lift(self, number: int, size: int, queued: Queued) -> Reuse:
        """Takes hashes from the request that was the last to use them."""
        # The pool holds the prompt of a waiting request, so that it does not age.
        held = self._room_of(max(queued.arrived, number) + 1, queued.began + 1)
        distance = self._room_of(number, self.now) - held
        self._sizes[number % _HISTORY] -= size
        # KV memory keeps nothing across a reset, so such a reuse says nothing about the mode.
        if number <= self._gpu_reset_at:
            return Reuse()
        return Reuse(size, distance)

    def _room_of(self, first: int, stop: int) -> float:
        """Returns the size of what the requests with these numbers were the last to use."""
        if stop <= first:
            return 0
        begin, end, sizes = first % _HISTORY, stop % _HISTORY, self._sizes
        return float(
            sizes[begin:end].sum() if begin < end else sizes.sum() - sizes[end:begin].sum()
        )

    def _number_at(self, distance: float) -> float:
        """Returns the number of the request whose hashes have this stack distance."""
        if distance <= 0:
            return self.now
        if distance == math.inf:
            return -math.inf
        newest_first = np.roll(self._sizes, -1 - self.now)[::-1]
        return self.now - int(newest_first.cumsum().searchsorted(distance))

    def _rank(self, prompt: _Prompt) -> float:
        priority = max(self.now - self._penalties.by_kind[prompt.kind], self._floor)
        if (common := prompt.common) is not None:
            # A prefix has the best priority of its prompts. Now and then, one of them carries it.
            is_sinking = max(common.priority, priority) < self.now - self._penalties.pause
            if (common.is_rare or is_sinking) and 2 * common.length > prompt.length:
                priority = self.now
            common.priority = max(common.priority, priority)
        return priority

    def _forget(self, prompt: _Prompt) -> None:
        for sample in prompt.samples:
            if self._by_sample.get(sample) is prompt:
                del self._by_sample[sample]
                self._forks.pop(sample, None)
        if prompt.common is not None and prompt.common.number == prompt.number:
            del self._commons[prompt.common.end]
        self._answers.forget(prompt.answer)
