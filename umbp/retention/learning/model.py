# SPDX-License-Identifier: Apache-2.0
"""Learns from the requests of an engine which prompts come back, how late, and with which outputs.

The model runs once, in the scheduler, so all ranks get the same priorities and evict the same
blocks. Sizes and lengths are numbers of hashes. A *pause* is the number of requests that end
between two uses of a prefix. The *stack* is the order of an LRU pool without a limit
(``stack.py``).

The model remembers only the last prompts and outputs. Of older ones it keeps a random few hashes
(``remnants.py``). These suffice to judge outputs and the pool's size, but not to learn priorities.
So the priorities approach those of LRU in a pool that holds more than the model remembers.
"""

import math
from collections import Counter, deque
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

import attrs
import numpy as np

from umbp.retention.learning.ghost_caches import GhostCaches, Horizon
from umbp.retention.learning.outputs import Dropped, OutputRecord, PendingOutputs
from umbp.retention.learning.remnants import Remnant, Remnants
from umbp.retention.learning.size_judge import NEARLY, Reuse, SizeJudge
from umbp.retention.learning.stack import Queued, TwoStacks

_HISTORY: Final = 8192
"""How many prompts the model remembers. Outputs and remnants have the same limit."""

_KINDS: Final = 5
"""How many *kinds* of prompts get their own penalty: with 0, 1, 2-3, 4-7, or more earlier turns."""

_FIT_EVERY: Final = 64
"""Requests between two updates of the penalties. Until the first, priorities are those of LRU."""

_PRIOR_REQUESTS: Final = 32
"""How many average requests are added to each kind's counts, so that a few cannot decide."""

_CHANCE_MIN, _CHANCE_MAX = 0.05, 0.8
"""Bounds of the estimated chance that a prompt comes back. Near 0 and 1, small errors in a chance
would change its odds a lot."""

_FORKS: Final = 8
"""How many prompts must branch off from earlier ones after a prefix to make that prefix common. The
mean pause of a common prefix also spans about this many uses."""

_BUSY_PAUSE: Final = 8
"""The longest mean pause, in requests, at which a common prefix counts as in constant use. The
reuse of such a prefix says nothing about the pauses of other prompts."""

_REPEAT_GAP: Final = 4
"""A prompt *repeats* an equal one if fewer than this many requests ended between that one's end and
its own start, as with ``n > 1`` or a retry. A repeat does not count as reuse."""

_USUAL_POOL: Final = 16
"""The assumed size of a pool of unknown capacity, in multiples of the GPU KV cache."""


class HitEnds(NamedTuple):
    """Describes where a cache hit can end in the served model, and what it needs there.

    Attributes:
        rounding: How many hashes a hit may lack and still count as whole, as it ends at a block's
            end.
        checkpoint_size: The room, in hashes, of the states or windows that a hit needs at its end.
        has_windows: Whether a hit needs sliding windows that are stored only at some positions.
    """

    rounding: float = 2
    checkpoint_size: float = 0
    has_windows: bool = False


@attrs.define(eq=False)
class _Common:
    """A prefix that many prompts share, such as a system prompt.

    Attributes:
        end: Its last hash.
        length: The number of its hashes.
        size: ``length``, less the length of a shorter common prefix with which it begins.
        number: The number of the last request that used it.
        pause: The running mean of the number of requests between two uses.
        priority: The highest priority of any prompt that begins with it.
        is_rare: Whether it may leave the GPU between two uses, as a popular document does.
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
    """What the model remembers of the prompt of the finished request ``number``.

    Attributes:
        length: The number of its hashes.
        known: How many leading hashes it shared with an earlier prompt.
        common: The longest common prefix with which it begins.
        turn: How many turns of its conversation came before it.
        taken: How many leading hashes later prompts have reused. These now lie higher in the stack.
        stored: How many leading hashes the pool may have got.
        heir: The later prompt that has last raised ``taken``.
        samples: The few hashes by which later prompts find it, each with the length of its prefix.
    """

    length: int
    known: int
    tokens: int
    common: _Common | None
    number: int = 0
    turn: int = 0
    taken: int = 0
    stored: float = math.inf
    heir: "_Prompt | None" = None
    samples: dict[Hashable, int] = attrs.field(factory=dict)

    @property
    def base(self) -> int:
        """The length of the prompt's common prefix, or 0. The prompt's own hashes begin there."""
        return self.common.length if self.common else 0

    @property
    def kind(self) -> int:
        """The prompt's class by earlier turns: 0, 1, 2 for 2-3 turns, 3 for 4-7, and 4 for more."""
        return min(self.turn.bit_length(), _KINDS - 1)

    @property
    def has_come_back(self) -> bool:
        """Whether the prompt is a later turn of a conversation, or reuses a rare common prefix.

        A system prompt or an instruction that is in constant use does not count.
        """
        return self.turn > 0 or (self.common is not None and self.common.is_rare)

    def is_like(self, later: "_Prompt") -> bool:
        """Returns whether a later prompt has the same hashes and the same number of tokens."""
        return later.known == later.length == self.length and later.tokens == self.tokens


class _Penalties:
    """Learns how much to lower the priority of the kinds of prompts that come back less often.

    Say that a prompt comes back with chance p, after an exponential pause with mean T. At age a,
    the odds that it still comes back are ``p / (1 - p) * exp(-a / T)``. So the order of the odds is
    that of LRU, with each prompt shifted by ``T * log(p / (1 - p))``. For example, with T = 100
    requests, a kind with p = 0.2 counts as 139 requests older than a kind with p = 0.5.

    Attributes:
        by_kind: The penalty of each ``_Prompt.kind``, in requests. The likeliest kind has 0.
        pause: T, the mean number of requests until a reused hash came back.
    """

    def __init__(self) -> None:
        self.by_kind = [0.0] * _KINDS
        self.pause = 0.0
        self._seen = [0.0] * _KINDS
        self._reused = [0.0] * _KINDS
        self._pauses = self._requests = 0.0

    def count_prompt(self, prompt: _Prompt, *, is_repeat: bool) -> None:
        """Counts a prompt's hashes after any common prefix as seen, unless it ``is_repeat``."""
        if not is_repeat:
            self._seen[prompt.kind] += prompt.length - prompt.base
            self._requests += 1

    def count_reuse(self, prompt: _Prompt, size: int, pause: int) -> None:
        """Counts ``size`` hashes of an earlier prompt as reused, ``pause`` requests after it."""
        self._reused[prompt.kind] += size
        self._pauses += size * pause

    def count_document(self, size: int, pause: int) -> None:
        """Counts a use of a rare common prefix as ``size`` hashes seen and reused in the last kind.

        That kind has the prompts of long conversations. ``pause`` counts the requests since the
        prefix's last use.
        """
        self._seen[-1] += size
        self._reused[-1] += size
        self._pauses += size * pause

    def disregard(self, size: int) -> None:
        """Clears all counts if ``size`` hashes are over a quarter of the reuse counted so far.

        These hashes have turned out to belong to a common prefix, so they were no next turns.
        """
        if 4 * size > sum(self._reused):
            self._seen, self._reused = [0.0] * _KINDS, [0.0] * _KINDS
            self._pauses = self._requests = 0.0

    def fit(self) -> None:
        """Computes each kind's penalty and the mean time to a reuse, then lets the counts decay."""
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
    """Gives prompts their priorities, and decides on storing decode KV and on the exclusive mode.

    Call ``observe`` for each request that ends. The pool evicts the lowest priority first. An
    exclusive pool evicts its copies of GPU blocks before all else, so pool and GPU together hold
    more. All sizes are numbers of hashes.

    Args:
        gpu_size: Capacity of the GPU KV cache.
        pool_size: Capacity of the pool, or 0 if it cannot be exclusive.
        capacity: Capacity of the pool's largest tier, or 0 if it is unknown.
        ends: Where hits can end. None: after any hash.
        stores_twice: Whether the exclusive mode stores new blocks at once, and again later.

    Attributes:
        now: The number of the last request. No priority is higher. Requests without a hash that
            follow each other share one number.
        reuse: What the last request has reused, at its stack distance in the real pool.
    """

    def __init__(
        self,
        gpu_size: float,
        pool_size: float,
        *,
        capacity: float = 0,
        ends: HitEnds | None = None,
        stores_twice: bool = False,
    ) -> None:
        self._judge = SizeJudge(gpu_size, pool_size, stores_twice)
        self._gpu_size, self._ends = gpu_size, ends or HitEnds()
        size = max(pool_size, capacity)
        self._horizon = Horizon(size or _USUAL_POOL * gpu_size, _HISTORY, is_guess=not size)
        self._ghost_caches = GhostCaches(self._horizon, pool_size and gpu_size, _HISTORY, pool_size)
        self._pool_size, self._is_own = pool_size, pool_size > 0
        # Whether the real pool got the last output. That chooses which stack stands for it.
        self._has_outputs = False
        self.now = self._gpu_reset_at = self._reviewed_at = 0
        self.reuse = Reuse()
        self._penalties = _Penalties()
        self._remnants = Remnants(_HISTORY)
        needs_whole = self._ends.checkpoint_size > 0 or self._ends.has_windows
        self._outputs = PendingOutputs(_HISTORY, self._remnants, needs_whole=needs_whole)
        self._prompts: deque[_Prompt] = deque()
        self._by_sample: dict[Hashable, _Prompt] = {}
        self._forks: Counter[Hashable] = Counter()
        self._commons: dict[Hashable, _Common] = {}
        self._stack = TwoStacks(_HISTORY)
        # The lowest priority that a new prompt can get. See ``SizeJudge.slack_size``.
        self._floor = -math.inf
        # The number of the last request whose prompt has left a remnant, and the factor from 0 to 1
        # by which penalties are scaled.
        self._forgotten, self._trust = 0, 1.0

    @property
    def wants_exclusive(self) -> bool:
        """Whether the pool should evict copies of GPU blocks first: it is, or seems, too small."""
        return self._judge.wants_exclusive

    @property
    def is_exclusive(self) -> bool:
        """Whether the pool evicts its copies of GPU blocks first, which makes it *exclusive*.

        That is so once ``wants_exclusive`` holds, and the KV so far exceeds the GPU KV cache.
        """
        return self._judge.is_exclusive

    @property
    def pool_size(self) -> float:
        """The capacity of the pool's largest tier, as hits and misses have shown it."""
        return self._horizon.size

    @property
    def is_too_small(self) -> bool:
        """Whether enough prompts have come back about when an LRU pool would have evicted them."""
        return self._judge.is_too_small

    def stores_decode_kv(self) -> bool:
        """Returns whether decode KV should be stored now, as ``GhostCaches`` judges it."""
        return self._ghost_caches.stores_outputs

    def take_dropped(self) -> list[Dropped]:
        """Returns the next stored outputs that the pool should evict first, or keep after all.

        While outputs are not worth their room, those that have not come back are dropped, because
        their priority could keep them for long. Once outputs pay, the drops are undone. Each change
        is returned once.
        """
        return self._outputs.take_changes(drops=not self._ghost_caches.outputs_pay)

    def observe(  # noqa: PLR0913 - keyword-only
        self,
        hashes: Sequence[Hashable],
        output: Sequence[Hashable] = (),
        *,
        is_kept: bool = True,
        was_resumed: bool = False,
        tokens: int = 0,
        found: float = math.inf,
        on_gpu: float = 0,
        stored: float = math.inf,
        queued: Queued | None = None,
        other_size: float = 0,
        disk_size: float = 0,
    ) -> float:
        """Learns from a request that has ended, and returns the priority of its prompt.

        The priority is ``now``, less a penalty if such prompts rarely come back. This call also
        updates the decisions on decode KV and on the exclusive mode.

        Args:
            hashes: The block hashes of the prompt.
            output: The block hashes of the output, up to the last position where a hit can end.
            is_kept: Whether the pool has the output, which then has the same priority.
            was_resumed: Whether the request was preempted, and so has needed its own output.
            tokens: The prompt's length in tokens. A next turn may be too short to add a hash.
            found: How many hashes the request found in the pool or on the GPU. Infinite: unknown.
            on_gpu: How many hashes it found on the GPU.
            stored: How many of its hashes the pool may have got. The others cannot count as
                evicted.
            queued: When the request waited. None: no request has ended since it arrived.
            other_size: The room of its stored states and windows, which no later prompt takes over.
            disk_size: Capacity of a disk below the pool, or 0 if that is behind or slow to read.
        """
        queued = queued or Queued(self.now, self.now)
        if not (hashes or output or other_size):
            if self._prompts and self._prompts[-1].number == self.now:
                self._tick()
            self.reuse = Reuse(footprint=self.reuse.footprint)
            return self.now
        self._tick()
        if self._is_own:
            self._horizon.set_capacity(max(self._pool_size, disk_size))
        if len(self._prompts) == _HISTORY:
            self._forget(self._prompts.popleft())
        if output:
            self._has_outputs = is_kept
        earlier, known = self._match(hashes)
        common = self._find_common(hashes[:known])
        base = common.length if common else 0
        if earlier is not None and base < known < min(len(hashes), earlier.length):
            common = self._count_fork(hashes[known - 1], known, base) or common
        prompt, is_repeat = self._new_prompt(hashes, tokens, earlier, known, common), False
        prompt.stored = stored
        if earlier and earlier.is_like(prompt) and queued.began - earlier.number < _REPEAT_GAP:
            prompt.known, prompt.turn, is_repeat = earlier.known, earlier.turn, True
        self._take_back(hashes[known:], queued, known=known, found=found, on_gpu=on_gpu)
        reuse = self._take_over(prompt, earlier, known, queued, is_repeat=is_repeat)
        # No pool can have what had not ended when the request arrived.
        if earlier and earlier.number <= queued.arrived and known <= earlier.stored:
            self._note_outcome(reuse, known - found)
        self._prompts.append(prompt)
        self._by_sample.update(dict.fromkeys(prompt.samples, prompt))
        # The ghost cache counts the output and its checkpoint, whatever the real pool has stored.
        output_size = len(output) + self._ends.checkpoint_size if output else 0
        other_size -= self._ends.checkpoint_size if output and is_kept else 0
        self._stack.add_prompt(self.now, prompt.length - prompt.base + other_size)
        self._stack.add_output(self.now, output_size)
        new = prompt.length - known + other_size
        added = new + output_size * self._has_outputs
        goes_on = prompt.has_come_back and new + output_size > 0
        if reuse.distance <= NEARLY * self._gpu_size and not goes_on:
            # A flood of requests with one system prompt says nothing about the pauses of others.
            reuse = Reuse()
        self.reuse = reuse._replace(footprint=self.reuse.footprint + added)
        self._penalties.count_prompt(prompt, is_repeat=is_repeat)
        if self.now - self._reviewed_at >= _FIT_EVERY:
            self._review()
        self._judge.observe(self.reuse, disk_size, has_queued=queued.is_long)
        self._ghost_caches.is_exclusive = self._judge.is_exclusive
        if reuse.size and prompt.has_come_back:
            # Only such prompts move the floor, so a batch of new prompts cannot raise it.
            self._floor = self._stack.number_at(
                self._judge.slack_size, self.now, with_outputs=self._has_outputs
            )
        priority = self._rank(prompt)
        self._ghost_caches.add(new + output_size, len(output), was_resumed=was_resumed)
        if output:
            stored = min(stored, prompt.length + len(output) * is_kept)
            record = OutputRecord(self.now, output, priority, prompt.length, stored)
            # A large disk keeps an output anyway, and would take an undone drop for a new use.
            may_drop = self._is_own and not self._judge.is_covered_by(disk_size)
            self._outputs.add(record, is_stored=is_kept and may_drop)
        self._outputs.forget(self._horizon.size / NEARLY + self._gpu_size)
        return priority

    def reset(self) -> None:
        """Forgets all prompts and outputs after the pool was emptied. Priorities keep rising."""
        for outdated in (self._prompts, self._by_sample, self._forks, self._commons, self._stack):
            outdated.clear()
        self._outputs.clear()
        self._remnants.clear()
        self._forgotten, self._trust = 0, 1.0
        self._ghost_caches.reset()
        self._floor = -math.inf
        self.reuse = Reuse()
        self._judge = attrs.evolve(self._judge, reset_cost=0.0)

    def reset_gpu(self, *, was_exclusive: bool) -> None:
        """Discards the evidence for evicting copies of GPU blocks first, after a GPU cache reset.

        With ``was_exclusive``, the reset has lost blocks that only the GPU had, so the mode needs
        more evidence to start again.
        """
        self._gpu_reset_at = self.now
        self._judge = self._judge.after_gpu_reset(was_exclusive=was_exclusive)

    def _tick(self) -> None:
        """Advances ``now`` to a new request, and gives that request its entry in the stack."""
        self.now += 1
        self._stack.begin(self.now)

    def _review(self) -> None:
        """Refits the priority penalties, and drops old misses from the pool's estimated size.

        It also updates ``_trust``, which scales the penalties down if the pool outlasts the
        remembered prompts. These change too slowly to be worth an update for each request.
        """
        self._reviewed_at = self.now
        self._penalties.fit()
        self._horizon.expire(self.now)
        # ``umbp size`` ranks prompts for pools of all sizes at once, as if for one without a limit.
        if self._forgotten and self._horizon.size < math.inf:
            # Forgotten prompts come back unseen. So penalties count fully if the remembered prompts
            # fill the pool, and not at all if they fill half of it.
            distance = self._stack.distance(self._forgotten, self.now, Queued(0, 0))
            seen = distance[self._has_outputs] / self._horizon.size
            self._trust = min(max(2 * seen - 1, 0.0), 1.0)

    def _match(self, hashes: Sequence[Hashable]) -> tuple[_Prompt | None, int]:
        """Returns the remembered prompt with the longest shared prefix, and that prefix's length.

        Only a few hashes of each prompt are indexed, so the length may be too low. Returns ``(None,
        0)`` if no prompt matches.
        """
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
        """Builds the record of a prompt that shares ``known`` leading hashes with ``earlier``.

        The prompt is the turn after ``earlier`` if the shared hashes are most of its own. It also
        is if they are at least half of ``earlier``, and reach beyond ``earlier.known``.
        """
        length = len(hashes)
        prompt = _Prompt(length, known, tokens, common, self.now)
        # Samples are dense near the end, where the next turn usually branches off. A prompt of 100
        # hashes has them at the lengths 100, 99, 97, 93, 85, 69 and 37, and at ``known``.
        ends = [length + 1 - (1 << bit) for bit in range(length.bit_length())]
        prompt.samples = {hashes[end - 1]: end for end in (*ends, known) if end}
        if earlier is not None:
            # Only what follows the common prefix can make a next turn.
            base = prompt.base
            shared, is_new = known - base, known > max(base, earlier.known)
            if 2 * shared > length - base or (is_new and 2 * shared >= earlier.length - base):
                prompt.turn = earlier.turn + 1
        return prompt

    def _find_common(self, hashes: Sequence[Hashable]) -> _Common | None:
        """Returns the longest common prefix that ends at one of these hashes, or None."""
        if not self._commons:
            return None
        return self._commons.get(next(filter(self._commons.__contains__, reversed(hashes)), None))

    def _count_fork(self, end: Hashable, length: int, base: int) -> _Common | None:
        """Counts a prompt that branches off from an earlier one after the hash ``end``.

        After ``_FORKS`` such prompts, registers the ``length`` hashes up to ``end`` as a common
        prefix, and returns it. Until then, returns None. ``base`` is the length of a shorter common
        prefix of the prompt, or 0.
        """
        self._forks[end] += 1
        if self._forks[end] < _FORKS:
            return None
        self._penalties.disregard(_FORKS * (length - base))
        self._commons[end] = _Common(end, length, length - base)
        return self._commons[end]

    def _note_outcome(self, reuse: Reuse, lacking: float) -> None:
        """Corrects the estimate of the pool's size, the horizon, with one real hit or miss.

        ``lacking`` counts the reused hashes that the request did not find, and is ``-inf`` if that
        is unknown. Ignores a reuse that the GPU could have served or that is tiny, and does nothing
        for an engine's own pool, whose size is known.
        """
        is_telling = reuse.distance > NEARLY * self._gpu_size and reuse.size > self._ends.rounding
        if is_telling and lacking > -math.inf and not self._is_own:
            self._horizon.note(self.now, reuse.distance, is_hit=lacking <= self._ends.rounding)

    def _take_back(
        self, new: Sequence[Hashable], queued: Queued, *, known: int, found: float, on_gpu: float
    ) -> None:
        """Finds the earlier outputs and the forgotten prompts that a prompt reuses.

        Scores each in the simulated pools, corrects the estimate of the pool's size, and removes it
        from its old position in the LRU stack. ``new`` has the prompt's hashes after the ``known``
        ones, which a remembered prompt shares. See ``observe`` for the other arguments.
        """
        parts = [(one, one.size) for one in self._remnants.take_back(new)]
        if output := self._outputs.take_back(new):
            parts.append(output)
        for part, usable in parts:
            distance = self._stack.distance(part.number, self.now, queued)
            # The pool may have what the model has forgotten. ``observe`` knows of all else.
            if part.number <= min(self._forgotten, queued.arrived):
                reuse = Reuse(int(part.end - max(known, on_gpu)), distance[self._has_outputs])
                self._note_outcome(reuse, part.end - found)
            if part.output_begin is None:
                self._lift(part.number, part.size, queued)
                continue
            if on_gpu > part.output_begin:
                self._ghost_caches.insure(usable)
            else:
                self._horizon.stretch(distance.with_outputs)
                self._ghost_caches.score(0, usable, distance)
            self._stack.add_output(part.number, -part.size)

    def _take_over(
        self,
        prompt: _Prompt,
        earlier: _Prompt | None,
        known: int,
        queued: Queued,
        *,
        is_repeat: bool,
    ) -> Reuse:
        """Moves the ``known`` leading hashes of a prompt from their last users to the stack's top.

        Counts the reuse for the penalties, and updates the pause of the common prefix. Returns what
        the prompt reuses of ``earlier``, or else of its common prefix. For a repeat of ``earlier``,
        the result is empty. The caller adds the room of all but the common prefix.
        """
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
        # Another branch of the conversation may have reused the first hashes since. ``heir`` leads
        # to the prompt that now has them in the stack.
        holder = earlier
        while holder is not None and (known > prompt.base or holder is earlier):
            heir = holder.heir
            if (size := known - max(holder.taken, holder.base)) > 0:
                holder.taken, holder.heir, known = known, prompt, known - size
                lifted = self._lift(holder.number, size, queued)
                if holder is earlier:
                    reuse = lifted
                    if not is_repeat:
                        self._penalties.count_reuse(earlier, size, self.now - earlier.number)
            holder = heir
        if common is not None:
            self._stack.add_prompt(self.now, common.size)
        return Reuse() if is_repeat else reuse

    def _lift(self, number: int, size: float, queued: Queued) -> Reuse:
        """Removes ``size`` reused hashes from the stack entry of the earlier request ``number``.

        Scores the reuse in the ghost caches, unless the GPU probably still had the hashes. Returns
        the reuse with its stack distance, or an empty one if the GPU was reset in between.
        """
        distance = self._stack.distance(number, self.now, queued)
        self._stack.add_prompt(number, -size)
        was_reset = number <= self._gpu_reset_at
        if was_reset or distance.with_outputs > NEARLY * self._gpu_size:
            self._ghost_caches.score(size, 0, distance)
        # The GPU keeps nothing across a reset, so such a reuse says nothing about the exclusive
        # mode.
        return Reuse() if was_reset else Reuse(int(size), distance[self._has_outputs])

    def _rank(self, prompt: _Prompt) -> float:
        """Returns a prompt's priority: ``now`` less its kind's penalty, but at least ``_floor``.

        A prompt that is mostly a common prefix gets ``now`` if that prefix is rare, or if the
        prefix's priority has fallen more than the mean pause behind.
        """
        priority = max(self.now - self._trust * self._penalties.by_kind[prompt.kind], self._floor)
        if (common := prompt.common) is not None:
            # In the pool, a prefix has the highest priority of its prompts. So one prompt now and
            # then is enough to keep it there.
            is_sinking = max(common.priority, priority) < self.now - self._penalties.pause
            if (common.is_rare or is_sinking) and 2 * common.length > prompt.length:
                priority = self.now
            common.priority = max(common.priority, priority)
        return priority

    def _forget(self, prompt: _Prompt) -> None:
        """Removes an old prompt from the index of remembered prompts.

        Leaves a remnant, a single hash, for its part that no later prompt has reused, and one for
        its common prefix if it was the last to use that.
        """
        for sample in prompt.samples:
            if self._by_sample.get(sample) is prompt:
                del self._by_sample[sample]
                self._forks.pop(sample, None)
        if prompt.common is not None and prompt.common.number == prompt.number:
            del self._commons[prompt.common.end]
            self._leave(prompt, prompt.common.end, prompt.base, prompt.common.size)
        if (begin := max(prompt.taken, prompt.base)) < prompt.length:
            wanted = self._remnants.pick(begin, prompt.length)
            # A prompt of a log may repeat a hash, and then lack the sample at its end.
            if by_end := {end: sample for sample, end in prompt.samples.items() if end >= wanted}:
                self._leave(prompt, by_end[min(by_end)], min(by_end), prompt.length - begin)

    def _leave(self, prompt: _Prompt, key: Hashable, end: int, size: int) -> None:
        """Keeps the hash ``key`` to stand for ``size`` hashes of a prompt that the model forgets.

        ``end`` is the length of the prefix that ends with ``key``. The prompt becomes
        ``_forgotten``.
        """
        self._forgotten = prompt.number
        self._remnants.add(key, Remnant(prompt.number, size, min(end, prompt.stored)))
