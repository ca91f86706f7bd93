# SPDX-License-Identifier: Apache-2.0
"""Makes coding agents that never end, as a scale model of Claude Code's traces.

The tables have quantiles of Callan Fox's traces, without prompts of over 256,000 tokens.
"""

import random
from collections.abc import Iterator, Sequence
from statistics import NormalDist
from typing import Final

import attrs
import numpy as np

from benchmarks.serve.load import Turn

_SHARES: Final = (0, 0.1, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95, 0.99, 1)
_PROMPTS_K: Final = (12, 42, 72, 99, 124, 137, 156, 205, 244, 254)
_FIRST_PROMPTS_K: Final = (9, 18, 31, 56, 92, 118, 144, 184, 237, 254)
_QUESTIONS: Final = (1, 1, 70, 270, 710, 1300, 2700, 4900, 15600, 38000)
_ANSWERS: Final = (20, 104, 148, 214, 356, 509, 885, 1530, 3680, 6400)
_PAUSES_S: Final = (1, 4, 6, 10, 22, 51, 162, 300, 300, 300)

_MEAN_TOKENS: Final = 100_000
_MAX_TOKENS: Final = 256_000
_MEAN_TURNS: Final = 34
_PAUSE_CORRELATION: Final = 0.15
"""Of two pauses in one conversation, by their ranks."""
_PAUSES_TO_CHOOSE_FROM: Final = 32
_NORMAL: Final = NormalDist()


@attrs.frozen
class AgentLoad:
    """A number of agents, and the numbers by which the sizes in the traces are divided.

    A sixteenth of a prompt takes a fortieth of the time on an H200, because attention is quadratic.
    So pauses are divided by 40. With an eighth of each answer, a miss costs as many turns with hits
    as at full size. Questions make up for that, so that a turn adds a sixteenth of the tokens.

    Attributes:
        conversations: How many agents there are.
        lead_s: How long they run before the clock starts.
        timed_s: How long they run after that.
    """

    conversations: int
    lead_s: float = 8.0
    timed_s: float = 30.0
    prompt_scale: int = 16
    question_scale: int = 24
    answer_scale: int = 8
    time_scale: float = 40.0

    @property
    def mean_tokens(self) -> int:
        """The mean length of a conversation."""
        return _MEAN_TOKENS // self.prompt_scale

    @property
    def max_tokens(self) -> int:
        """The length of the longest possible conversation."""
        return _MAX_TOKENS // self.prompt_scale


def _quantile(table: Sequence[float], share: float) -> float:
    """Interpolates logarithms, because the tails are long."""
    return float(np.exp(np.interp(share, _SHARES, np.log(table))))


def agent_turns(load: AgentLoad, seed: str, number: int, vocabulary: int) -> Iterator[Turn]:
    """Yields an agent's turns, which are the same for every engine.

    The first turn has a conversation that is under way. Each agent draws its length from a part of
    the distribution of its own, so that the sum is nearly the same in every round.
    """
    source = random.Random(f"{seed} {number}")

    def tokens(table: Sequence[float], scale: float, share: float | None = None) -> int:
        return max(1, round(_quantile(table, source.random() if share is None else share) / scale))

    def pause_s(pace: float) -> float:
        rank = source.gauss(pace, (1 - _PAUSE_CORRELATION) ** 0.5)
        return _quantile(_PAUSES_S, _NORMAL.cdf(rank)) / load.time_scale

    def turn(question: int, answer: int, before_s: float, kept: int | None = None) -> Turn:
        return Turn(source.choices(range(10, vocabulary), k=question), answer, before_s, kept)

    prompt_scale, pace_deviation = load.prompt_scale / 1000, _PAUSE_CORRELATION**0.5
    length = tokens(_PROMPTS_K, prompt_scale, (number + source.random()) / load.conversations)
    pace = source.gauss(0, pace_deviation)
    yield turn(length, 1, 0)
    length += 1
    # A round begins at a random time, which falls into a long pause more often than a short one.
    pauses_s = [pause_s(pace) for _ in range(_PAUSES_TO_CHOOSE_FROM)]
    before_s = source.choices(pauses_s, pauses_s)[0] * source.random()
    while True:
        question, kept = tokens(_QUESTIONS, load.question_scale), None
        answer = tokens(_ANSWERS, load.answer_scale)
        # Long conversations end, or are compacted, more often than short ones.
        ends = source.random() < length / load.mean_tokens / _MEAN_TURNS
        if ends or length + question + answer > load.max_tokens:
            question = min(tokens(_FIRST_PROMPTS_K, prompt_scale), load.max_tokens - answer)
            length, kept, pace = 0, 0, source.gauss(0, pace_deviation)
        yield turn(question, answer, before_s, kept)
        length += question + answer
        before_s = pause_s(pace)
