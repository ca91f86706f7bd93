# SPDX-License-Identifier: Apache-2.0
"""Delivers again the messages of a dropped step, between the scheduler and the workers.

With fault tolerance, vLLM goes on after a step has failed. A worker may never have seen the step's
message, and the scheduler may never see the job results in its output. So both are numbered:

* The next message carries those of dropped steps. A worker fails the transfers that it has missed.
* When the scheduler has received a step again, no older result is still on its way. The scheduler
  then says which results it has, and each worker repeats only the others, because vLLM must not
  hear of a load twice.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Generic, TypeVar

import attrs

from umbp.connector.metadata import RankResult, Repeat, StepMetadata

ReportT = TypeVar("ReportT")


class SchedulerMail:
    """Tracks which job results the scheduler has got, and sends dropped steps' messages again."""

    def __init__(self, rank_count: int) -> None:
        # For each rank: the serial up to which all results have come, and the serials after a gap.
        self._complete = [0] * rank_count
        self._later: list[set[int]] = [set() for _ in range(rank_count)]
        self._dropped: list[StepMetadata] = []
        # The first step after the last drop, until the workers are asked to repeat their results.
        self._resumed_at: int | None = None
        self._received = 0

    def note_result(self, result: RankResult) -> None:
        rank, later = result.rank, self._later[result.rank]
        if result.serial > self._complete[rank]:
            later.add(result.serial)
        while self._complete[rank] + 1 in later:
            self._complete[rank] += 1
            later.remove(self._complete[rank])

    def note_receipt(self, message: StepMetadata) -> None:
        self._received = message.number

    def note_drop(self, messages: Sequence[StepMetadata]) -> None:
        for message in messages:
            self._dropped += [*message.dropped, attrs.evolve(message, dropped=[])]
        self._resumed_at = messages[-1].number + 1

    def complete(self, message: StepMetadata) -> None:
        """Adds to a step's message the messages of dropped steps, and which job results have come.

        Once a step after a drop is received, also asks the workers to repeat the missing results.
        """
        message.received = tuple(self._complete)
        if self._dropped:
            message.dropped, self._dropped = self._dropped, []
        for dropped in reversed(message.dropped):
            message.was_reset |= dropped.was_reset
            message.empties_disk |= dropped.empties_disk
            # A refresh without blocks ends a hold, so the pool stops evicting that prefix last.
            message.refreshes[:0] = [plan for plan in dropped.refreshes if not plan.ranges]
        if self._resumed_at is not None and self._resumed_at <= self._received:
            message.repeat = Repeat(self._received, [set(one) for one in self._later])
            self._resumed_at = None


@attrs.define
class _Said(Generic[ReportT]):
    """A report that a worker has sent, with its serial and the step that last carried it."""

    serial: int
    step: int
    report: ReportT


class WorkerMail(Generic[ReportT]):
    """Finds the steps that a worker has missed, and keeps its reports until the scheduler has them.

    ``step`` is the number of the last message from the scheduler.
    """

    def __init__(self, rank: int) -> None:
        self._rank = rank
        self.step = self._serial = 0
        self._missed: set[int] = set()
        self._said: deque[_Said[ReportT]] = deque()

    def open(self, message: StepMetadata) -> list[StepMetadata]:
        """Returns the messages of dropped steps in ``message`` that this worker has not seen.

        Also forgets the reports whose receipt ``message`` confirms.
        """
        self._missed.update(range(self.step + 1, message.number))
        self.step, said = message.number, self._said
        while said and message.received and said[0].serial <= message.received[self._rank]:
            said.popleft()
        missed = [one for one in message.dropped if one.number in self._missed]
        self._missed.difference_update(one.number for one in missed)
        return missed

    def keep(self, report: ReportT) -> int:
        """Keeps a report until the scheduler confirms its receipt. Returns the report's serial."""
        self._serial += 1
        self._said.append(_Said(self._serial, self.step, report))
        return self._serial

    def unheard(self, repeat: Repeat) -> Iterator[ReportT]:
        """Yields the kept reports that the scheduler has not got, so that they are sent again."""
        for said in self._said:
            if said.step < repeat.before_step and said.serial not in repeat.heard[self._rank]:
                said.step = self.step
                yield said.report
