# SPDX-License-Identifier: Apache-2.0
"""A checksum of a scenario's course. A change that only moves code must leave it equal."""

import zlib
from typing import TYPE_CHECKING

import attrs

from lab.sim.workers import SimBatch
from soak.watcher import Watcher
from umbp.connector.metadata import PlanPart, RefreshPlan, TransferPlan

if TYPE_CHECKING:
    from soak.engine import ScenarioEngine


class Digest(Watcher):
    """Sums each step's loads, stores and refreshes, and at the end what the clients have got.

    Salts and epochs are random, so a block hash or an epoch counts by when it first appeared.
    """

    def __init__(self, engine: "ScenarioEngine") -> None:
        super().__init__(engine)
        self.applies = False  # It checks no promise.
        self._messages = 0
        self._numbers: dict[object, int] = {}

    def after_schedule(self, batch: SimBatch) -> None:
        message = batch.metadata
        transfers = (message.loads, message.stores, message.refused)
        sent = (
            [[self._transfer(plan) for plan in plans] for plans in transfers],
            [self._with_numbers(plan) for plan in message.refreshes],
            message.cancels,
        )
        self._messages = zlib.crc32(repr(sent).encode(), self._messages)

    def value(self) -> int:
        engine = self.engine
        facts = (
            engine.steps,
            sorted(engine.counters().items()),
            round(engine.world.clock.now(), 9),
            [(one.request_id, one.received, one.aborted) for one in engine.requests],
            engine.trace,
            self._messages,
        )
        return zlib.crc32(repr(facts).encode())

    def _transfer(self, plan: TransferPlan) -> dict[str, object]:
        parts = [
            self._with_numbers(part) | {"parent_hash": self._number(part.parent_hash)}
            for part in plan.parts
        ]
        return attrs.asdict(plan) | {"epoch": self._number(plan.epoch), "parts": parts}

    def _with_numbers(self, plan: PlanPart | RefreshPlan) -> dict[str, object]:
        hashes, size = plan.hashes, plan.hash_bytes
        numbers = [self._number(hashes[at : at + size]) for at in range(0, len(hashes), size or 1)]
        return attrs.asdict(plan) | {"hashes": numbers}

    def _number(self, name: object) -> int:
        return self._numbers.setdefault(name, len(self._numbers))
