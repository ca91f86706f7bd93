# SPDX-License-Identifier: Apache-2.0
"""The promise of contributing/lifecycle.md about the head start of a short load."""

from collections import Counter

from vllm.v1.request import Request

from soak.engine import ScenarioEngine
from soak.watcher import Watcher
from umbp.connector.scheduler.facts import is_loading
from umbp.connector.vllm_compat.engine import reports_in_one_step
from umbp.fsm import Wait
from umbp.sim.memory import OracleError
from umbp.sim.sibling import SiblingMetadata, part_of
from umbp.sim.workers import SimBatch


class WrongHeadStart(OracleError):
    """A short load has the wrong mode, or has cost a request more than its step."""


def _started(batch: SimBatch) -> set[str]:
    """A request with a hit may pass, and vLLM may then give its load to the second connector."""
    sibling = part_of(batch.output.kv_connector_metadata, SiblingMetadata)
    loaded = {one.work.request_id for one in sibling.loads} if sibling else set()
    return {one.req_id for one in batch.output.scheduled_new_reqs} - loaded


class HeadStartsAreShort(Watcher):
    """Reads vLLM's queue, and the messages to the workers. Of umbp, it reads only who waits."""

    promise = "a short head start takes one step"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        options, self._side = engine.options, engine.connector.scheduler_side
        self.applies = options.load_overlap and engine.scenario.is_fault_free
        self._may_give = not options.has_foreign_scheduler and reports_in_one_step(
            engine.world.model.vllm_config
        )
        self._running: set[Request] = set()
        self._parked: set[Request] = set()
        # An answer to a lookup may have come since, so the reason of a wait is not always known.
        self._has_backlog = self._may_have_backlog = False
        self._held_steps: Counter[Request] = Counter()
        self._ahead: dict[SimBatch, list[Request]] = {}

    def after_schedule(self, batch: SimBatch) -> None:
        if not self.applies:
            return
        scheduler = self.engine.scheduler
        loads = [one for one in batch.metadata.loads if one.overlap is not None]
        ahead = [scheduler.requests[one.request_id] for one in loads if one.overlap.next_step]
        running = set(scheduler.running)
        may_give = self._may_give and not running.isdisjoint(self._running)
        if may_give and not self._may_have_backlog and any(one.overlap.in_step for one in loads):
            raise WrongHeadStart("a load begins in the step of its prompt, although requests run")
        if ahead and (self._has_backlog or not may_give):
            raise WrongHeadStart("a short load has a head start in an idle or backlogged engine")
        if ahead:
            self._ahead[batch] = ahead
            self.judged.update(ahead)
            self._check_order(ahead, _started(batch))
        self._check_waits(running)
        waiting = {one.source for one in self.engine.live()} - running
        self._running, self._parked = running, {one for one in waiting if one.num_computed_tokens}
        asking = {one.source for one in self._side.delayed if one.wait in (Wait.LOOKUP, Wait.TURN)}
        self._may_have_backlog = waiting != self._parked
        self._has_backlog = bool(waiting - self._parked - asking)

    def _check_order(self, ahead: list[Request], started: set[str]) -> None:
        def place(request: Request) -> tuple[int, float]:
            return request.priority * self.engine.options.has_priorities, request.arrival_time

        for request in map(self.engine.scheduler.requests.get, started):
            if request not in self._parked and place(request) > min(map(place, ahead)):
                raise WrongHeadStart(f"{request.request_id} passes a request with a short load")

    def _check_waits(self, running: set[Request]) -> None:
        held = [one.source for one in self._side.delayed if one.wait is Wait.HEAD_START]
        self.judged.update(held)
        self._held_steps.update(held)
        for request in running & self._held_steps.keys():
            del self._held_steps[request]
        for request in held:
            if self._held_steps[request] > self.engine.depth:
                raise WrongHeadStart(f"{request.request_id} waits for head starts again and again")

    def after_complete(self, batch: SimBatch) -> None:
        reported = self.engine.scheduler.finished_recving_kv_req_ids
        for request in self._ahead.pop(batch, ()):
            if is_loading(request) and request.request_id not in reported:
                raise WrongHeadStart(f"{request.request_id} waits for its load beyond one step")
