# SPDX-License-Identifier: Apache-2.0
"""Speculative decoding: which draft tokens the model accepts, and when a rank learns of it."""

from collections import deque
from collections.abc import Set

import attrs

from lab.sim.faults import FaultSource
from lab.sim.memory import RankMemory, Work


class Verifier:
    """Accepts a random number of the draft tokens in each step."""

    def __init__(self, faults: FaultSource) -> None:
        self._faults = faults
        # For each request, its generation and the end of its accepted tokens.
        self._ends: dict[str, tuple[object, int]] = {}

    def verify(self, planned: Work, drafts: int, life: object) -> Work:
        """Returns what the workers compute. The scheduler has planned as if all drafts held."""
        last_life, last_end = self._ends.get(planned.request_id, (None, 0))
        begin, accepted = planned.begin, 0
        if life == last_life:
            begin, accepted = min(begin, last_end), self._faults.index(drafts + 1)
        rejected = drafts - accepted
        end = begin + planned.end - planned.begin - rejected
        self._ends[planned.request_id] = life, end
        return attrs.evolve(planned, begin=begin, end=end, accepted=accepted, rejected=rejected)


class LateStates:
    """The recurrent states of a rank that is before the last of the pipeline stages.

    Only the last one knows at once which drafts it has accepted. vLLM's second model runner tells
    the others one step later for each pipeline stage, unless the request has left them by then.
    """

    def __init__(self, memory: RankMemory, pp_size: int) -> None:
        self._memory = memory
        self._steps: deque[dict[str, tuple[Work, int]]] = deque({} for _ in range(pp_size))

    def begin_step(self, running: Set[str], gone: Set[str]) -> None:
        """Writes the states that are due, and those from which this step goes on."""
        due = self._steps.popleft()
        for step in self._steps:
            for request_id in step.keys() & gone:
                del step[request_id]
            due |= {request_id: step.pop(request_id) for request_id in step.keys() & running}
        self._steps.append({})
        for work, age in due.values():
            self._memory.write_states(work, age, poisoned=False)

    def forget(self) -> None:
        """Drops the states that are due, as vLLM does when it recovers from a failed step."""
        for step in self._steps:
            step.clear()

    def put_off(self, work: Work, age: int) -> None:
        """Takes back the states that a step with drafts has just written."""
        self._memory.write_states(work, age, poisoned=True)
        self._steps[-1][work.request_id] = work, age
