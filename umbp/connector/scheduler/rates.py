# SPDX-License-Identifier: Apache-2.0
"""Predicts how long a copy, a step and a prefill will take, from those that the engine has run."""

import logging
import math
import statistics
from collections import defaultdict, deque
from typing import Final

import numpy as np

logger = logging.getLogger(__name__)

DELAY_S: Final = 0.010
"""The most seconds by which a load may make a step longer, by these predictions."""

PAUSE_S: Final = 10.0
_PAUSE_MAX_S: Final = 600.0
"""The first and the longest pause of overlap after a slow copy. Each further slow copy doubles the
pause."""

_SLOW_FACTOR: Final = 3.0
"""How many times its best time a copy may take before overlap pauses. Two loads that share the bus
take twice as long, and that is no reason to pause."""

_DECAY: Final = 0.7
_STEPS_KEPT: Final = 9
_STEPS_NEEDED: Final = 3
_FILLING_TOKENS: Final = 2048


class CopyRate:
    """Predicts a load's seconds from the workers' measurements. Pauses overlap after a slow load.

    Attributes:
        early_share: Share of the last load's bytes that had to arrive before the step.
        pauses: How often overlap has paused.
    """

    def __init__(self) -> None:
        self.early_share = 0.0
        self.pauses = 0
        self._best_s = math.inf
        # Sums, so that short loads count little: they mostly measure the time to start.
        self._seconds = self._blocks = 0.0
        self._pause_s = PAUSE_S
        self._resume_s = -math.inf

    def is_usable(self, now_s: float) -> bool:
        """Returns whether a load has been measured, and overlap is not paused."""
        return self._best_s < math.inf and now_s >= self._resume_s

    def predict_s(self, blocks: int) -> float:
        return blocks * (self._seconds / self._blocks if self._blocks else self._best_s)

    def note_plain(self, blocks: int, seconds: float) -> None:
        """Lowers the best known seconds per block, if this load between steps was faster.

        A slower load says nothing, because it may have queued or read a disk.
        """
        self._best_s = min(self._best_s, seconds / blocks)

    def note_layered(self, blocks: int, seconds: float, now_s: float) -> None:
        """Updates the copy rate from a layer-by-layer load. Pauses overlap if it was slow."""
        best_s = self._best_s * blocks
        self.note_plain(blocks, seconds)
        self._seconds = self._seconds * _DECAY + seconds
        self._blocks = self._blocks * _DECAY + blocks
        if now_s < self._resume_s:
            return
        if seconds <= _SLOW_FACTOR * best_s + DELAY_S:
            self._pause_s = PAUSE_S
            return
        logger.warning(
            "a load took %.0f ms instead of %.0f; loads run between steps for the next %.0f s",
            1000 * seconds,
            1000 * best_s,
            self._pause_s,
        )
        self.pauses += 1
        self._resume_s = now_s + self._pause_s
        self._pause_s = min(2 * self._pause_s, _PAUSE_MAX_S)


class StepTimes:
    """Predicts a step's seconds from its tokens. ``depth`` steps are under way at a time."""

    def __init__(self, depth: int) -> None:
        self._depth = depth
        # Tokens of the last steps, and when the steps under way were planned.
        self._tokens = deque([0] * (2 * depth - 1), maxlen=2 * depth - 1)
        self._planned_s = deque([0.0] * depth, maxlen=depth)
        # (tokens, seconds) of recent steps, by the power of two of their tokens.
        self._steps: defaultdict[int, deque[tuple[int, float]]] = defaultdict(
            lambda: deque(maxlen=_STEPS_KEPT)
        )
        # For kinds without a new step since: the median seconds of a step, and of a token.
        self._medians: dict[int, tuple[float, float]] = {}

    def note(self, tokens: int, now_s: float) -> None:
        """Records that vLLM plans a step, and times an earlier step if the engine has stayed busy.

        Give 0 ``tokens`` for a step that is idle or waits for a load.
        """
        if all(self._tokens):
            self._measure(now_s - self._planned_s[0])
        self._tokens.append(tokens)
        self._planned_s.append(now_s)

    def _measure(self, seconds: float) -> None:
        """Records a step's duration from ``seconds``, the time between its planning and its end.

        Steps in flight together share that time, and nothing is recorded beside a much larger step.
        The gap between two plans would miss the part of a step that runs while it is submitted.
        """
        recent, sharing = self._tokens, self._depth
        tokens = recent[sharing - 1]
        kind = tokens.bit_length()
        if max(recent) >> kind:
            return  # A larger neighbour has taken most of this time.
        if min(recent).bit_length() < kind:
            smaller = [one for one in list(recent)[: sharing - 1] if one.bit_length() < kind]
            seconds = max(0.0, seconds - sum(map(self.predict_s, smaller)))
            sharing -= len(smaller)
        self._steps[kind].append((tokens, seconds / sharing))
        self._medians.pop(kind, None)

    def predict_s(self, tokens: int) -> float:
        """Returns a low estimate of the seconds for a step of ``tokens``.

        The estimate uses the best rate per token, but is never below the quickest kind of step.
        """
        medians = self._medians
        for kind in self._steps.keys() - medians.keys():
            if len(steps := self._steps[kind]) >= _STEPS_NEEDED:
                step_s = statistics.median_low(s for _, s in steps)
                medians[kind] = step_s, statistics.median_low(s / count for count, s in steps)
        if not medians:
            return 0.0
        shortest_s = min(step_s for step_s, _ in medians.values())
        token_s = min(token_s for _, token_s in medians.values())
        most_tokens, _ = self._steps[max(medians)][-1]
        return max(shortest_s, token_s * min(tokens, most_tokens))


class PrefillTimes:
    """Predicts the seconds to compute tokens, by position: attention makes later tokens slower.

    The estimate is low. If it is too low, the engine computes such tokens, and so corrects it.
    """

    def __init__(self) -> None:
        self._most_tokens = 0
        # (seconds for a token, position, tokens) of recent steps, by the position's power of two.
        self._steps: dict[int, deque[tuple[float, float, int]]] = {}

    @property
    def is_known(self) -> bool:
        return bool(self._steps)

    @property
    def is_settled(self) -> bool:
        """Whether a step was large enough to fill a GPU. Smaller ones make prefill seem slow."""
        return self._most_tokens >= _FILLING_TOKENS

    def note(self, tokens: int, position: float, seconds: float) -> None:
        """Records a step's seconds per token at ``position``, the mean position of its tokens.

        Steps with less than a quarter of the largest step's tokens do not count.
        """
        if tokens > self._most_tokens:
            self._most_tokens = tokens
            self._steps = {
                kind: deque(kept, _STEPS_KEPT)
                for kind, steps in self._steps.items()
                if (kept := [one for one in steps if self._counts(one[2])])
            }
        if self._counts(tokens):
            steps = self._steps.setdefault(int(position).bit_length(), deque(maxlen=_STEPS_KEPT))
            steps.append((seconds / tokens, position, tokens))

    def _counts(self, tokens: int) -> bool:
        """Returns whether a step has at least a quarter of the tokens of the largest step so far.

        A smaller step mostly shows what any step costs.
        """
        return 4 * tokens >= self._most_tokens

    def predict_s(self, begin_tokens: int, end_tokens: int) -> float:
        # A step may have compiled a kernel or waited for a load, so the quick ones count.
        quick = [sorted(steps)[len(steps) // 4] for _, steps in sorted(self._steps.items())]
        token_s = np.minimum.accumulate([one[0] for one in reversed(quick)])[::-1]
        at = np.interp((begin_tokens + end_tokens) / 2, [one[1] for one in quick], token_s)
        return (end_tokens - begin_tokens) * float(at)
