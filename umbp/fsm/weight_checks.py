# SPDX-License-Identifier: Apache-2.0
"""Makes requests wait until the workers have checked their weights, while the cache is empty.

The engine's cache is empty at the start, and after a reset. A trainer may write weights before its
reset, or after it. So the check comes as late as it can: when the engine next wants to start a
request. That step starts none, and its result says whether the weights are new. So no load fails
for them, and none of their KV has a name of the old ones.
"""

from typing import Any

from umbp.fsm.steps import Steps


class WeightChecks:
    """Chooses the step in which workers check their weights, and makes requests wait for it."""

    def __init__(self, steps: Steps[Any]) -> None:
        self._steps = steps
        self._is_due, self._has_reset = True, False
        self._step = 0

    def note_reset(self) -> None:
        self._is_due = self._has_reset = True

    def must_wait(self) -> bool:
        """Returns whether waiting requests must wait for a check of the weights.

        If a check is due, the step in planning gets it. So call this only when the engine asks
        about a waiting request.
        """
        if self._is_due:
            self._step, self._is_due = self._steps.number, False
        return self._step >= self._steps.oldest

    def tells_of_reset(self, step: int) -> bool:
        """Returns whether a step asks the workers to check their weights after a reset.

        The workers begin the first check themselves.
        """
        return self._has_reset and self._step == step
