# SPDX-License-Identifier: Apache-2.0
"""A simulated engine that is set up as a scenario says, and that calls its watchers."""

import functools
from concurrent.futures import Future

import attrs

from lab.sim.faults import FaultPlan
from lab.sim.models import SimModel
from lab.sim.site import SimWorld
from lab.sim.store import SimStore
from lab.sim.workers import SimBatch
from soak.alone import OfferingEngine
from soak.scenario import Feature, Scenario
from soak.watcher import Watcher
from umbp.backends.base import Prefix, PrefixUse
from umbp.connector.scheduler.side import SchedulerSide


def calm_plan(scenario: Scenario) -> FaultPlan:
    """Returns a plan without faults, and with the scenario's speeds."""
    return FaultPlan(
        latency_s=(0.0, scenario.copy_s),
        arrival_s=(0.0, scenario.arrival_s),
        lookup_s=(0.0, scenario.lookup_s),
    )


def open_world(scenario: Scenario, model: SimModel, *, shares_epoch: bool = False) -> SimWorld:
    world = SimWorld(
        model, seed=scenario.seed, capacity_objects=scenario.pool_objects, shares_epoch=shares_epoch
    )
    world.faults.plan = calm_plan(scenario)
    return world


class ScenarioEngine(OfferingEngine):
    """The engine of a scenario.

    Attributes:
        clients: The endless clients. Their ``after_complete`` sends new requests.
        vllm_hangs: The engine has stopped, because vLLM cannot serve its queue without umbp either.
        keeps_kv: For now, ``SHORT_MEMORY`` and ``EXCLUSIVE_POOL`` take no KV away.
    """

    def __init__(self, scenario: Scenario, world: SimWorld) -> None:
        super().__init__(world)
        self.scenario = scenario
        self.watchers: list[Watcher] = []
        self.clients: list[Watcher] = []
        self.vllm_hangs = False
        self.keeps_kv = False
        if self.has(Feature.REFRESHES) or self.has(Feature.EXCLUSIVE_POOL):
            for pool, store in zip(self.site.pools, world.stores, strict=False):
                pool.refresh = functools.partial(_refresh, self, store)
        if self.options.has_kv_events:
            self.connector._kv_events._announced_max = scenario.announced_max
        side = self.connector.scheduler_side
        if self.has(Feature.REFRESHES) and scenario.seed % 2:
            # Few lose a running prompt under a queue.
            side.retention._thrashing._end_number = 1 << 30
        if self.has(Feature.EXCLUSIVE_POOL):
            side.retention.policy.choose_mode = functools.partial(_start_exclusive, side)
        elif scenario.is_fault_free or scenario.loses_nothing:
            # This pool has room, but umbp is told 4 GiB, which is little for a real model's blocks.
            side.retention.policy.choose_mode = lambda: None

    def has(self, feature: Feature) -> bool:
        return feature in self.scenario.features

    def may_add(self, request_id: str) -> bool:
        """Says whether vLLM has finished with the last request of this id.

        Otherwise vLLM would credit the new request with results of a step that ran for the old one.
        """
        under_way = any(
            work.request_id == request_id for batch in self._batches for work in batch.work
        )
        return not under_way and request_id not in self.scheduler.requests

    def plan(self, **changes: object) -> None:
        """Changes the plan of faults."""
        self.world.faults.plan = attrs.evolve(self.world.faults.plan, **changes)

    def schedule(self) -> SimBatch:
        batch = super().schedule()
        for watcher in self.watchers:
            watcher.after_schedule(batch)
        return batch

    def complete(self) -> None:
        batch = self._batches[0]
        super().complete()
        if self.stopped:
            return
        for watcher in (*self.watchers, *self.clients):
            watcher.after_complete(batch)
        forgets = self.has(Feature.SHORT_MEMORY) and self.has(Feature.FORGETTING)
        # Lazy offload needs time to store anything.
        is_due = batch.number % (24 if self.options.lazy_offload else 3) == 0
        if forgets and is_due and not self.keeps_kv:
            self.forget()

    def step(self) -> bool:
        worked = self.turn()
        self.world.clock.advance(self.scenario.step_s)
        self._give_threads_time(worked=worked)
        return worked

    def idle(self) -> None:
        # A jump of the clock would hide how long an engine without faults stays idle.
        if not self.scenario.is_fault_free:
            super().idle()

    def close(self) -> None:
        for watcher in self.watchers:
            watcher.before_close()
        super().close()
        for watcher in self.watchers:
            watcher.after_close()


def _refresh(engine: ScenarioEngine, store: SimStore, prefix: Prefix) -> Future[list[bool]]:
    """Refreshes as a real pool does. One that may lack room drops evict-first copies at once."""
    if prefix.use is PrefixUse.SPARE and not (engine.keeps_kv or engine.scenario.loses_nothing):
        store.evict(prefix.keys)
    for key in reversed(prefix.keys):
        store.get(key)
    answer: Future[list[bool]] = Future()
    answer.set_result([key in store for key in prefix.keys])
    return answer


def _start_exclusive(side: SchedulerSide) -> None:
    """umbp itself would first watch thousands of requests."""
    if side._lazy is not None:
        side.retention.policy.is_exclusive = True
        side._lazy.is_pool_undersized = side._rules.is_simple
