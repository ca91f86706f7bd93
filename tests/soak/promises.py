# SPDX-License-Identifier: Apache-2.0
"""The promises of contributing/lifecycle.md about waits. ``promised_hits`` has the third.

They read vLLM's queue and blocks. Of umbp, they read only waits, hits, open stores and the reserve.
"""

import math
from collections.abc import Container
from typing import Final

from vllm.v1.request import Request, RequestStatus

from lab.sim.memory import OracleError
from lab.sim.workers import SimBatch
from soak.engine import ScenarioEngine
from soak.scenario import Feature
from soak.watcher import Watcher
from umbp.connector.scheduler.facts import missing_blocks
from umbp.connector.vllm_compat import may_read_external_kv
from umbp.fsm import Wait
from umbp.fsm.limits import PATIENCE_S, CoreLimits
from umbp.fsm.waits import STORE_WAITS_MAX, WAITS
from umbp.keys import PREFIX_BYTES

TURNOVERS_MAX: Final = 3
"""For a LoRA slot, then for a sequence slot or for room, and for a sequence slot after its load."""
STORE_WAIT_S: Final = CoreLimits(hash_tokens=1).store_wait_s
_OWN: Final = {wait for wait, row in WAITS.items() if row.limit} | {Wait.OTHER_LOAD}
_HELD: Final = (Wait.RESERVED, Wait.STORE, Wait.ADAPTER)
_QUEUED: Final = (RequestStatus.WAITING, RequestStatus.PREEMPTED)


class Starved(OracleError):
    """A request waits for as long as others keep coming."""


class LeftIdle(OracleError):
    """The engine computes nothing, although a request could start."""


def _adapter(request: Request) -> int:
    return request.lora_request.lora_int_id if request.lora_request else 0


def _queue(engine: ScenarioEngine, running: Container[Request] = ()) -> list[Request]:
    """Returns the other requests, in the order in which vLLM alone would start them."""
    waiting = [one.source for one in engine.live() if one.source not in running]
    if engine.options.has_priorities:
        return sorted(waiting)
    return sorted(waiting, key=lambda one: not one.num_preemptions)


def _wait_of(engine: ScenarioEngine, request: Request) -> Wait | None:
    context = engine.connector.scheduler_side.core.requests.get(request.request_id)
    return context.wait if context else Wait.TURN  # umbp forgets a request after an hour.


def _deadlines(engine: ScenarioEngine) -> dict[Request, float]:
    """Returns the requests that are set aside, and until when each may be passed."""
    return {one.source: one.standing.until_s for one in engine.connector.scheduler_side.core.aside}


def _has_evicted_hit(engine: ScenarioEngine, request: Request) -> bool:
    """The pool may lose a hit after its lookup. umbp then still has something to load."""
    context = engine.connector.scheduler_side.core.requests.get(request.request_id)
    return not engine.scenario.is_fault_free and context is not None and context.hit_end_tokens > 0


def _lacks_room_after_other_load(engine: ScenarioEngine, request: Request) -> bool:
    """vLLM does not ask umbp about such a request, so in an idle engine only room can lack."""
    is_loaded = request.num_computed_tokens and request.status in _QUEUED
    return bool(is_loaded) and _wait_of(engine, request) is Wait.OTHER_LOAD


def _loads_have_blocks(engine: ScenarioEngine) -> bool:
    """A failed load has none, but stays parked while vLLM passes over its request."""
    cache, core = engine.scheduler.kv_cache_manager, engine.connector.scheduler_side.core
    return any(any(cache.get_block_ids(one.request_id)) for one in core.parked_loads.values())


class WaitsEnd(Watcher):
    """The first request of the queue outlasts few *turnovers*, apart from its limited waits.

    A turnover ends when all requests that had blocks at its start have given them back. None counts
    while the request is set aside, which ``GivingWayEnds`` watches.
    """

    promise = "every wait ends"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self.applies = engine.scenario.is_fault_free
        self._first: Request | None = None
        self._holders: set[Request] = set()
        self._is_owed, self._turnovers = False, 0
        self._running: list[Request] = []

    def after_schedule(self, batch: SimBatch) -> None:
        engine = self.engine
        if not self.applies:
            return
        old = {one for one in self._running if one.status == RequestStatus.RUNNING}
        first = next(iter(_queue(engine, old)), None)
        if first is not self._first:
            self._first, self._holders, self._is_owed, self._turnovers = first, set(), False, 0
        self._running = list(engine.scheduler.running)
        if first is None or first.num_preemptions or first in self._running:
            return
        self.judged.add(first)
        if _deadlines(engine).get(first, -math.inf) > engine.world.clock.now():
            return
        # vLLM itself passes over a request for as long as running ones have all slots.
        others = set(map(_adapter, old)) - {0, _adapter(first)}
        self._is_owed |= not _adapter(first) or len(others) < engine.options.max_loras
        holders = {one.source for one in engine.live() if one.source.num_computed_tokens} - {first}
        if not self._is_owed or not holders or not self._holders.isdisjoint(holders):
            return
        self._turnovers += bool(self._holders) and _wait_of(engine, first) not in _OWN
        self._holders = holders
        if self._turnovers > TURNOVERS_MAX:
            raise Starved(f"{first.request_id} still waits for {_wait_of(engine, first)}")


class GivingWayEnds(Watcher):
    """A request with a lost prefix is passed only until a deadline, which never moves."""

    promise = "a lost prefix gives way for a limited time"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self.applies = True
        self._until_s: dict[Request, float] = {}
        self._last_s = engine.world.clock.now()

    def after_schedule(self, batch: SimBatch) -> None:
        before_s, self._last_s = self._last_s, self.engine.world.clock.now()
        for request, until_s in _deadlines(self.engine).items():
            if self._until_s.setdefault(request, until_s) != until_s or until_s == math.inf:
                raise Starved(f"{request.request_id} is set aside without a fixed deadline")
        for one in self.engine.connector.scheduler_side.delayed:
            if one.wait is Wait.LOST_PREFIX:
                self.judged.add(one.source)
                if before_s > self._until_s[one.source]:
                    raise Starved(f"{one.request_id} gives way after its deadline")


class StoreWaitsEnd(Watcher):
    """The wait ``store`` keeps its time limit, needs an open store, and ends if stores hang."""

    promise = "the wait for a store is short"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self._side = engine.connector.scheduler_side
        defers = engine.options.lazy_offload or engine.has(Feature.EXCLUSIVE_POOL)
        self.applies = defers and not engine.options.real_pool
        self._begun_s: dict[Request, float] = {}
        self._stores: set[int] = set()
        self._last_s = engine.world.clock.now()
        self._hung_steps = self._vain_steps = 0

    def after_schedule(self, batch: SimBatch) -> None:
        if not self.applies:
            return
        # A step may wait for lookups, so it has answered at some time since the last one.
        before_s, self._last_s = self._last_s, self.engine.world.clock.now()
        waiting = {one.source for one in self._side.delayed if one.wait is Wait.STORE}
        self.judged |= waiting
        self._begun_s = dict.fromkeys(waiting, self._last_s) | {
            one: begun_s
            for one, begun_s in self._begun_s.items()
            if _wait_of(self.engine, one) is Wait.STORE
        }
        stores = {job_id for job_id, one in self._side.core.leases.items() if one.is_deferred}
        self._hung_steps = self._hung_steps * (self._stores <= stores) + bool(waiting)
        self._vain_steps = self._vain_steps + 1 if waiting and not stores else 0
        self._stores = stores
        for request in waiting:
            if before_s > self._begun_s[request] + STORE_WAIT_S:
                raise Starved(f"{request.request_id} waits for a store beyond the time limit")
        if self._hung_steps > STORE_WAITS_MAX:
            raise Starved("requests still wait for stores, although none ends")
        if self._vain_steps > 1:
            raise LeftIdle("a request waits for a store, although none is open")


class NoIdling(Watcher):
    """No request that has nothing to load, and that fits, sees an idle engine for long."""

    promise = "loads leave the engine idle only briefly"

    def __init__(self, engine: ScenarioEngine) -> None:
        super().__init__(engine)
        self.applies = not engine.options.real_pool
        options, step_s = engine.options, engine.scenario.step_s
        # A load must prove slow, or a search must be due again. Then comes a lookup, and maybe an
        # outdated one before it. Each of the three needs the steps under way, and one more.
        self._limit_s = 2 * PATIENCE_S + 2 * options.lookup_timeout_ms / 1000
        self._limit_s += 3 * (engine.depth + 1) * step_s
        self._last_s = engine.world.clock.now()
        self._idle_s: dict[Request, float] = {}

    def after_schedule(self, batch: SimBatch) -> None:
        engine, now_s = self.engine, self.engine.world.clock.now()
        # A scenario may let time pass without steps.
        passed_s, self._last_s = min(now_s - self._last_s, engine.scenario.step_s), now_s
        ready = self._ready() if self.applies and not engine.scheduler.running else ()
        self.judged.update(ready)
        self._idle_s = {one: self._idle_s.get(one, -passed_s) + passed_s for one in ready}
        for request, idle_s in self._idle_s.items():
            if idle_s > self._limit_s:
                raise LeftIdle(f"{request.request_id} waits for {_wait_of(engine, request)}")

    def _ready(self) -> list[Request]:
        engine, side = self.engine, self.engine.connector.scheduler_side
        queue = [one for one in _queue(engine) if not one.num_computed_tokens]
        waits = {_wait_of(engine, one) for one in queue}
        if any(_lacks_room_after_other_load(engine, one) for one in _queue(engine)):
            waits.add(Wait.ROOM)
        # vLLM stops at a request that lacks room. If no load has blocks, stores have them.
        if not queue or (not _loads_have_blocks(engine) and waits & {Wait.ROOM, Wait.STORE}):
            return []
        # vLLM cannot pass over a request that reads no cache.
        if any(not may_read_external_kv(one) and _wait_of(engine, one) in _HELD for one in queue):
            return []
        stored = {key[PREFIX_BYTES:] for store in set(engine.world.stores) for key in store}
        free = engine.scheduler.kv_cache_manager.block_pool.get_num_free_blocks()
        room = free - side.core.reserved_blocks
        if side.core.parked_loads:
            room -= sum(side.core.other_loads.values())
        return [
            one
            for one in queue
            if one.status != RequestStatus.WAITING_FOR_REMOTE_KVS
            and _wait_of(engine, one) not in (Wait.ADAPTER, Wait.STORE)
            and stored.isdisjoint(one.block_hashes)
            and not _has_evicted_hit(engine, one)
            and missing_blocks(side._matcher._rules, one) <= room
        ]
