# SPDX-License-Identifier: Apache-2.0
"""A simulated lookup client, the part of a backend that runs in the scheduler."""

from collections.abc import Mapping, Sequence

import numpy as np

from lab.sim.clock import VirtualClock
from lab.sim.faults import FaultSource, LookupFault
from lab.sim.store import SimStore
from umbp.backends.base import LookupAnswer, LookupClient, LookupQuestion
from umbp.backends.lookup.local import Contains
from umbp.errors import BackendError
from umbp.keys import KeySpace


class SimLookupClient(LookupClient):
    """A ``LookupClient`` that asks every rank's pool.

    Args:
        pools: ``contains`` of each pool, by the rank that manages it.
        stores: The store of each rank. Faults may evict found objects from it.
        keyspace: Makes the engine's keys.
        clock: The time.
        faults: What goes wrong.
        timeout_s: How long the scheduler waits for an answer.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        *,
        pools: Mapping[int, Contains],
        stores: Sequence[SimStore],
        keyspace: KeySpace,
        clock: VirtualClock,
        faults: FaultSource,
        timeout_s: float,
    ) -> None:
        self._pools = pools
        self._stores = stores
        self._keyspace = keyspace
        self._clock = clock
        self._faults = faults
        self._timeout_s = timeout_s
        self._open: set[int] = set()
        self._answers: list[LookupAnswer] = []
        self._errors = 0

    def ask(self, question: LookupQuestion) -> None:
        """Plans an answer."""
        fault = self._faults.lookup()
        self._open.add(question.question_id)
        if fault is LookupFault.SILENT:
            return
        delay_s = self._faults.lookup_s()
        if fault is LookupFault.SLOW:
            delay_s += self._timeout_s * 0.9
        self._clock.call_in(delay_s, lambda: self._answer(question, fault))

    def answers(self, wait_s: float = 0.0) -> list[LookupAnswer]:
        """Returns the answers that have arrived, after waiting on the virtual clock for the first.

        Raises:
            BackendError: The fault plan asks for it.
        """
        if wait_s > 0:
            self._clock.advance_until(lambda: bool(self._answers or self._errors), wait_s)
        if self._errors:
            self._errors -= 1
            raise BackendError("simulated failure of a lookup client")
        answers, self._answers = self._answers, []
        return answers

    def forget(self, question_id: int) -> None:
        """Drops a question."""
        self._open.discard(question_id)
        self._answers = [one for one in self._answers if one.question_id != question_id]

    def close(self) -> None:
        """Drops all questions."""
        self._open.clear()
        self._answers.clear()

    def _answer(self, question: LookupQuestion, fault: LookupFault) -> None:
        if question.question_id not in self._open:
            return
        if fault is LookupFault.RAISE:
            self._errors += 1
            return
        self._open.discard(question.question_id)
        if fault is LookupFault.UNKNOWN:
            answer = LookupAnswer(question.question_id, None, "simulated")
        else:
            answer = LookupAnswer(question.question_id, self._present(question, fault))
        self._answers.append(answer)

    def _present(
        self, question: LookupQuestion, fault: LookupFault
    ) -> tuple[np.typing.NDArray[np.bool_], ...]:
        masks = []
        for part in question.parts:
            mask = np.ones(len(part.hashes), dtype=bool)
            for rank, contains in self._pools.items():
                keys = self._keyspace.keys(
                    part.hashes, epoch=question.epoch, group_index=part.group_index, rank=rank
                )
                mask &= np.fromiter(contains(keys), dtype=bool, count=len(keys))
                # A full pool may evict an object right after it has answered that it has it.
                if self._faults.evicts() and keys:
                    self._stores[rank].evict(keys[self._faults.index(len(keys)) :][:1])
            if fault is LookupFault.WRONG_SIZE:
                mask = np.ones(abs(len(mask) + (1 if self._faults.index(2) else -1)), dtype=bool)
            masks.append(mask)
        return tuple(masks)
