# SPDX-License-Identifier: Apache-2.0
"""Holds are renewed only while their requests wait."""

from lab.sim.memory import OracleError
from lab.sim.workers import SimBatch
from soak.engine import ScenarioEngine
from soak.watcher import Watcher
from umbp.backends.base import PrefixUse


class WrongHold(OracleError):
    """A pool would keep room for a request that no longer waits."""


class RenewalsEnd(Watcher):
    """Reads only the messages to the workers."""

    promise = "only a waiting request is renewed"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self.applies = engine.scenario.is_fault_free
        self._ended: set[str] = set()

    def after_schedule(self, batch: SimBatch) -> None:
        if not self.applies:
            return
        for plan in batch.metadata.refreshes:
            name = plan.request_id
            if plan.is_renewal:
                self.judged.add(name)
            if plan.is_renewal and name in self._ended:
                raise WrongHold(f"{name} is renewed after its hold has ended")
            if plan.use == PrefixUse.WAITING.value:
                self._ended.discard(name)
            elif plan.use == PrefixUse.RUNNING.value:
                self._ended.add(name)
