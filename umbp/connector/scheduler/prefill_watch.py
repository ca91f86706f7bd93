# SPDX-License-Identifier: Apache-2.0
"""Times the engine's steps that mostly prefill."""

import math
from collections import deque
from typing import Final

from umbp.connector.scheduler.rates import PrefillTimes
from umbp.connector.scheduler.records import StepRecord
from umbp.fsm import Core
from umbp.fsm.steps import PlannedStep

_DECODE_TOKENS: Final = 16
"""The most tokens of a request in a step that count as decoding, with a drafter's tokens."""

_LOAD_S: Final = 30.0
"""About how many of the last seconds ``busy_share`` covers."""


class PrefillWatch(PrefillTimes):
    """Learns prefill times from the engine's steps."""

    def __init__(self, core: Core) -> None:
        super().__init__()
        self._core = core
        # Steps with prompts, each with the mean position of its tokens, until they are received.
        self._timed: deque[tuple[PlannedStep[StepRecord], float]] = deque()
        self._busy_s = self._counted_s = 0.0

    def busy_share(self, now_s: float) -> float:
        """Returns the share of the recent time that has gone into prefill."""
        return self._busy_s / _LOAD_S * math.exp(min(0.0, self._counted_s - now_s) / _LOAD_S)

    def planned(self, step: PlannedStep[StepRecord]) -> None:
        """Learns prefill times from finished steps, and times this step if it mostly prefills."""
        self.time_steps()
        output = step.source.output
        counts = output.num_scheduled_tokens
        # The first test spares a step that only decodes the walk through its batch.
        beyond_one = output.total_num_scheduled_tokens - len(counts)
        if beyond_one < _DECODE_TOKENS or max(counts.values()) <= _DECODE_TOKENS:
            return
        tokens = positions = 0.0
        for request_id, count in counts.items():
            if count > _DECODE_TOKENS and (context := self._core.requests.get(request_id)):
                tokens += count
                positions += count * (context.source.num_computed_tokens + count / 2)
        if 2 * tokens >= output.total_num_scheduled_tokens:
            self._timed.append((step, positions / tokens))

    def time_steps(self) -> None:
        """Learns from the steps that have finished."""
        while self._timed and self._timed[0][0].number < self._core.steps.oldest:
            step, position = self._timed.popleft()
            if step.seconds:  # A dropped step has none.
                self.note(step.tokens, position, step.seconds)
                self._busy_s = _LOAD_S * self.busy_share(step.planned_s) + step.seconds
                self._counted_s = step.planned_s
