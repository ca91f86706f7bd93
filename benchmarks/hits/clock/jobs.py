# SPDX-License-Identifier: Apache-2.0
"""A turn on its way through an engine, and the figures of all turns of a run."""

from collections import deque
from collections.abc import Sequence
from statistics import fmean

import attrs
import numpy as np

from benchmarks.hits.trace import Turn


@attrs.frozen
class Blocks:
    """An engine's blocks.

    Attributes:
        tokens: Of a block.
        hash_tokens: Of a hash. Hits end at multiples of it.
        stand_for_small: Whether a real engine would have much smaller blocks.
        context_tokens: The KV of a longer answer is left out.
        leap: The scheduler hears of this many blocks of an answer at once.
    """

    tokens: int
    hash_tokens: int
    stand_for_small: bool
    context_tokens: int
    leap: int = 1


@attrs.define(eq=False)
class Job:
    """A turn of an agent.

    Attributes:
        reached: The tokens of its prompt, and of its answer so far.
        stops: The lengths that the scheduler has yet to see.
        had_tokens: The longest prefix that has had KV, at first in an earlier turn.
        computed: Tokens of its prompt that vLLM has computed, and any that it has computed again.
        priority: As in vLLM, the lowest is the most urgent.
        arrived_step: How many steps its engine had run by then. So has ``first_step``.
    """

    agent: int
    turn: Turn
    arrived_s: float
    first_s: float | None = None
    ended_s: float | None = None
    reached: float = 0.0
    stops: deque[int] = attrs.field(factory=deque)
    had_tokens: int = attrs.field(init=False)
    computed: int = 0
    priority: int = 0
    arrived_step: float = attrs.field(default=0.0, init=False)
    first_step: float | None = attrs.field(default=None, init=False)
    _position: int = attrs.field(default=-1, init=False)
    _hit_tokens: int = attrs.field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self.had_tokens = min(self.turn.shared_tokens, self.turn.tokens - 1)

    @property
    def tokens_to_event(self) -> float:
        """The tokens to decode until its next stop, or its end."""
        end = self.stops[0] if self.stops else self.turn.tokens + self.turn.answer_tokens
        return end - self.reached

    def begin_answer(self, now_s: float, blocks: Blocks) -> None:
        """Notes the first token, and plans the stops.

        They are the end of each leap and the last hash. One token follows the prompt and each
        leap, because a connector may store a block only in its request's next step.
        """
        prompt = self.turn.tokens
        self.first_s, self.reached = now_s, prompt + 1
        end = min(prompt + self.turn.answer_tokens, blocks.context_tokens)
        ends = range(prompt - prompt % blocks.tokens + blocks.tokens, end + 1, blocks.tokens)
        ends = ends[:: -blocks.leap]
        stops = {prompt + 1, *ends, *(one + 1 for one in ends), end - end % blocks.hash_tokens}
        self.stops = deque(sorted(one for one in stops if prompt < one <= end))

    def compute(self, begin: int, end: int, blocks: Blocks) -> tuple[int, int]:
        """Notes that a step has these tokens. Returns the range of them that is prefill."""
        if begin != self._position:  # It starts, or goes on after a preemption.
            # With small blocks, a whole hit would also cover the last part of a large block.
            is_whole = begin >= self.had_tokens - self.had_tokens % blocks.tokens
            self._hit_tokens = self.had_tokens if is_whole and blocks.stand_for_small else 0
        first = max(begin, self._hit_tokens)
        last = max(first, min(end, max(self.turn.tokens, self.had_tokens)))
        self._position, self.had_tokens = end, max(self.had_tokens, end)
        self.computed += last - first
        return first, last


@attrs.frozen
class Figures:
    """What a run has measured after its warm-up. ``turns_a_minute`` counts for each engine."""

    turns_a_minute: float
    ttft_mean_s: float
    ttft_p50_s: float
    ttft_p90_s: float
    ttft_max_s: float
    computed_share: float

    @classmethod
    def of(cls, jobs: Sequence[Job], begin_s: float, end_s: float, engines: int) -> "Figures":
        """A turn that has no first token at the end counts with its wait so far."""
        done = [one for one in jobs if one.ended_s is not None and one.ended_s > begin_s]
        firsts = ((end_s if one.first_s is None else one.first_s, one.arrived_s) for one in jobs)
        waits = [first_s - arrived_s for first_s, arrived_s in firsts if first_s > begin_s]
        p50, p90, longest = map(float, np.percentile(waits or [0.0], [50, 90, 100]))
        share = sum(one.computed for one in done) / max(1, sum(one.turn.tokens for one in done))
        turns = 60 * len(done) / (end_s - begin_s) / engines
        return cls(turns, fmean(waits or [0.0]), p50, p90, longest, share)
