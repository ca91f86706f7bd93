# SPDX-License-Identifier: Apache-2.0
"""While the engine's cache is empty, no request starts until the workers have seen their weights.

That is so at the start, and after a reset. A trainer may write weights before its reset, or after
it. So the check comes as late as it can: when the engine next wants to start a request. That step
starts none, and its result says whether the weights are new. So no load fails for them, and none of
their KV has a name of the old ones.
"""

from typing import Any

from umbp.fsm.steps import Steps


class WeightChecks:
    """Says which step carries the check, and until when requests wait for it."""

    def __init__(self, steps: Steps[Any]) -> None:
        self._steps = steps
        self._is_due, self._has_reset = True, False
        self._step = 0

    def note_reset(self) -> None:
        self._is_due = self._has_reset = True

    def must_wait(self) -> bool:
        """Call this when the engine asks about a waiting request."""
        if self._is_due:
            self._step, self._is_due = self._steps.number, False
        return self._step >= self._steps.oldest

    @property
    def tells_of_reset(self) -> bool:
        """Whether the step in planning asks for a check. The workers begin the first themselves."""
        return self._has_reset and self._step == self._steps.number
