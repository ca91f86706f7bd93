# SPDX-License-Identifier: Apache-2.0
"""Runs a scenario on vLLM's scheduler, and records from outside how each request was served."""

import itertools
from collections import Counter
from typing import Any

import attrs
from vllm.v1.request import RequestStatus

from lab.sim.adapters import adapter_request
from lab.sim.engine import NoProgress
from lab.sim.faults import FaultPlan, FaultSource
from lab.sim.memory import NULL_BLOCK
from lab.sim.models import SimGroup, SimModel
from lab.sim.site import SimWorld
from soak.alone import OfferingEngine, last_chunk_is_empty, restore_is_dead_end
from soak.models import model_of
from soak.scenario import ROOMY, Scenario
from soak.traffic import OWN_TOKENS, QUESTION_TOKENS, TOKENS_MAX, Ask
from umbp.connector.reports import INTERVAL_S, SchedulerReports
from umbp.connector.scheduler.facts import is_loading
from umbp.fsm import Wait
from umbp.fsm.limits import PATIENCE_S

LOOKUP_TIMEOUT_MS = 100
_PATIENCE_STEPS = 600
"""An engine hangs if it has requests, and none of them gets a token in this many steps."""
_STATE_BLOCKS = 4
"""For a state: the one that a step reads, the one that it writes, and two copies to be cached."""
_ATTENTION = -1
"""The last group of a simulated model is that of full attention, if the model has one."""
_IN_LINE = (Wait.PLACE, Wait.RESERVED, Wait.STORE)
NO_TRANSFERS = {"max_load_tokens": 0, "max_offload_tokens": 0}


@attrs.define(eq=False)
class Served:
    """What has happened to a request until its start, which is the first step that computes it.

    Attributes:
        admitted_s: When the step began in which it got blocks, to load or to compute.
        reloaded_blocks: Blocks of full attention that it loaded although vLLM's cache had them.
        computed_tokens: How much of its prompt was left to compute at its start.
        idle_steps: Steps in a row that left a sequence slot empty, although it could have used it.
        passed_steps: Steps that gave blocks to later requests, although its adapter could have run.
            A request that loads nothing may pass while a load is slow, so that does not count.
        jumped_steps: Those among them in which it waited for a sequence slot or for blocks.
    """

    ask: Ask
    source: Any
    arrived: int
    admitted_s: float | None = None
    started: int | None = None
    reloaded_blocks: int = 0
    computed_tokens: int = 0
    idle_steps: int = 0
    passed_steps: int = 0
    jumped_steps: int = 0

    @property
    def is_admitted(self) -> bool:
        return self.admitted_s is not None

    @property
    def wait_steps(self) -> int:
        return self.started - self.arrived


@attrs.define
class Record:
    """What has happened in an engine. ``most_`` is the highest value of any step.

    Attributes:
        block_tokens: Tokens in a block of full attention.
        most_holders: Requests that hold blocks.
        most_loading: Those of them that do not run, and have the same priority.
        most_copies: Blocks of full attention in use that repeat a part of the system prompt.
        stale_steps: Steps in a row in which the gauge has shown waits for lookups, but no lookup
            was open.
    """

    block_tokens: int
    served: list[Served] = attrs.field(factory=list)
    steps: int = 0
    most_holders: int = 0
    most_loading: int = 0
    most_copies: int = 0
    stale_steps: int = 0


class VllmHangs(NoProgress):
    """vLLM has cut a chunk so that it finds no next one. Restores only change which one it is."""


def run(scenario: Scenario, *, restores: bool) -> Record:
    """Without ``restores``, the requests ask umbp neither to load nor to store."""
    asks = scenario.traffic.asks(
        scenario.seed, scenario.adapters, has_priorities=scenario.options.has_priorities
    )
    world = _World(scenario, _model(scenario))
    if restores:
        _store(scenario, [ask for ask in asks if ask.is_stored], world)
    engine = _WatchedEngine(scenario, world)
    try:
        return engine.serve(asks, restores=restores)
    finally:
        engine.close()


def blocks_needed(groups: tuple[SimGroup, ...], tokens: int) -> int:
    """Returns how many blocks are surely enough to compute a prompt."""
    return sum(_STATE_BLOCKS if one.is_state else tokens // one.block_tokens + 1 for one in groups)


def _model(scenario: Scenario, **changes: Any) -> SimModel:
    """No deadline passes, and a second connector has no KV, because its loads would wait, too."""
    traffic, sibling = scenario.traffic, scenario.options.sibling
    options = attrs.evolve(
        scenario.options,
        max_tokens=TOKENS_MAX,
        lookup_timeout_ms=LOOKUP_TIMEOUT_MS,
        timeout_ms=30_000,
        stall_limit_ms=None,
        sibling=sibling and attrs.evolve(sibling, load_percent=0),
    )
    groups = model_of(Scenario(options=options)).groups
    own_tokens = OWN_TOKENS[1] + QUESTION_TOKENS + traffic.answer_tokens[1]
    longest = blocks_needed(groups, traffic.system_tokens + own_tokens)
    if traffic.room is None:
        blocks = longest * traffic.requests
    else:
        blocks = longest + traffic.room * blocks_needed(groups, own_tokens)
    return model_of(Scenario(options=attrs.evolve(options, num_blocks=1 + blocks, **changes)))


def _store(scenario: Scenario, asks: list[Ask], world: SimWorld) -> None:
    """Lets another engine fill the pool, because that of the scenario may store late or never."""
    eager = {"lazy_offload": False, "kv_role": "kv_both", "max_pinned_percent": 100}
    engine = OfferingEngine(_World(scenario, _model(scenario, **eager)))
    for ask in asks:
        engine.add(ask.conversation, 1, lora_request=adapter_request(ask.adapter))
        try:
            engine.drain()
        except NoProgress as error:
            raise hang_of(engine, "while it fills the pool") from error
    engine.close()
    world.stores, world.oracle = engine.world.stores, engine.world.oracle


def hang_of(engine: OfferingEngine, when: str) -> NoProgress:
    is_vllms = last_chunk_is_empty(engine) and not restore_is_dead_end(engine)
    error = VllmHangs if is_vllms else NoProgress
    return error(f"the engine hangs {when}")


class _World(SimWorld):
    """Lookups are fast, however slow transfers are."""

    def __init__(self, scenario: Scenario, model: SimModel) -> None:
        super().__init__(model, capacity_objects=ROOMY)
        self.faults.plan = FaultPlan(lookup_s=(scenario.lookup_s, scenario.lookup_s))
        self.transfers = FaultSource(scenario.seed)

    def faults_of(self, rank: int) -> FaultSource:
        return self.transfers


class _WatchedEngine(OfferingEngine):
    def __init__(self, scenario: Scenario, world: _World) -> None:
        super().__init__(world)
        self._scenario = scenario
        self._manager = self.scheduler.kv_cache_manager
        self._groups = self.world.model.groups
        self._block_tokens = self._groups[_ATTENTION].block_tokens
        self._record = Record(self._block_tokens)
        self._idle_steps: Counter[Served] = Counter()
        self._stale_steps = 0
        self._has_slow_load = False
        self._gauges: dict[str, int] = {}
        clock = itertools.count(step=INTERVAL_S).__next__
        self._reports = SchedulerReports(self.connector.scheduler_side, "memory", "", clock=clock)

    def serve(self, asks: list[Ask], *, restores: bool) -> Record:
        scenario, traffic, record = self._scenario, self._scenario.traffic, self._record
        longest_s = 0.99 * traffic.load_steps * scenario.step_s
        self.world.transfers.plan = FaultPlan(
            latency_s=(longest_s / 2, longest_s), arrival_s=(0, 0)
        )
        tokens = vain_steps = 0
        while len(record.served) < len(asks) or self.live():
            for ask in asks[len(record.served) :]:
                if ask.step <= record.steps and len(self.live()) != traffic.clients:
                    record.served.append(Served(ask, self._add(ask, restores), record.steps))
            self.turn()
            self.world.clock.advance(scenario.step_s)
            record.steps += 1
            before, tokens = tokens, sum(one.received for one in self.requests)
            vain_steps = vain_steps + 1 if tokens == before and self.live() else 0
            if vain_steps > _PATIENCE_STEPS:
                raise hang_of(self, f"{'with' if restores else 'without'} restores")
        return record

    def _add(self, ask: Ask, restores: bool) -> Any:
        return self.add(
            (*ask.conversation, *range(QUESTION_TOKENS)),
            ask.answer_tokens,
            sampling=None if restores else {"extra_args": {"kv_transfer_params": NO_TRANSFERS}},
            priority=ask.priority,
            lora_request=adapter_request(ask.adapter),
        ).source

    def schedule(self):
        live = [one for one in self._record.served if not one.source.is_finished()]
        cached = {one: self._cached_blocks(one.source) for one in live if not one.is_admitted}
        begun_s = self.world.clock.now()
        slow_s = begun_s - PATIENCE_S
        self._has_slow_load = any(is_loading(x.source) and x.admitted_s < slow_s for x in live)
        batch = super().schedule()
        if live:
            self._watch(batch, live, cached, begun_s)
        return batch

    def _watch(self, batch, live, cached, begun_s):
        record = self._record
        # This sort is stable, so the result has the order of vLLM's queue.
        live.sort(key=lambda one: one.ask.priority)
        tables = {one: self._manager.get_block_ids(one.source.request_id) for one in live}
        holders = [one for one in live if any(tables[one])]
        running = [one for one in live if one.source.status is RequestStatus.RUNNING]
        admitted = [one for one in holders if not one.is_admitted]
        begins = {work.request_id: work.begin for work in batch.work}
        for one in admitted:
            one.admitted_s = begun_s
            end = begins.get(one.source.request_id, one.source.num_computed_tokens)
            one.reloaded_blocks = self._loaded_again(one, cached[one], tables[one][_ATTENTION], end)
        for one in running:
            if one.started is None:
                one.started = record.steps
                one.computed_tokens = one.source.num_tokens - begins[one.source.request_id]
        # Without restores, a loading request would run, so its adapter counts.
        adapters = {one.ask.adapter for one in holders}
        loads = self.connector.scheduler_side.core.loads.values()
        restoring = {load.request.source for load in loads if load.request}
        passing = [one for one in admitted if one.source in restoring or not self._has_slow_load]
        owing = set(self._owing([one for one in live if one not in running], adapters))
        in_line = {x.source for x in self.connector.scheduler_side.delayed if x.wait in _IN_LINE}
        for one in live[: live.index(passing[-1])] if passing else ():
            has_slot = self._may_join(one, adapters) and (one in holders or one not in owing)
            one.passed_steps += one.started is None and has_slot
            one.jumped_steps += one.started is None and has_slot and one.source in in_line
        if self._admits_all(batch):
            fitting = self._could_run(live, running, tables, adapters, owing)
            idle = self._within_step(fitting, batch.output.total_num_scheduled_tokens)
            self._idle_steps = Counter({one: self._idle_steps[one] + 1 for one in idle})
            for one, steps in self._idle_steps.items():
                one.idle_steps = max(one.idle_steps, steps)
        loading = Counter(one.ask.priority for one in holders if one not in running)
        record.most_loading = max([record.most_loading, *loading.values()])
        record.most_holders = max(record.most_holders, len(holders))
        record.most_copies = max(record.most_copies, self._copies(tables))
        self._watch_gauge()

    def _admits_all(self, batch) -> bool:
        """Returns whether only sequence slots, adapters and memory can have limited this step."""
        output = batch.output
        # vLLM keeps a request from a state that the same step computes.
        writes_states = self._groups[0].is_state and any(
            work.begin < self.scheduler.requests[work.request_id].num_prompt_tokens
            for work in batch.work
        )
        is_full = output.total_num_scheduled_tokens + self._block_tokens > self.options.step_tokens
        # With lazy offload, free blocks are no room until they are stored. ``StoreWaitsEnd``
        # checks that wait.
        stores = any(one.wait is Wait.STORE for one in self.connector.scheduler_side.delayed)
        return not (is_full or writes_states or stores or output.preempted_req_ids)

    def _may_join(self, one: Served, adapters: set[int]) -> bool:
        return one.ask.adapter in adapters or len(adapters) < max(1, self.options.max_loras)

    def _owing(self, waiting, held_adapters):
        """Yields the requests whose slot an earlier request would have had without restores."""
        closed = self.connector.scheduler_side._matcher.queue.slots.closed
        # An idle engine has lent the slot of a request that loads.
        is_owed = len(held_adapters) > max(1, self.options.max_loras)
        for one in waiting:
            is_owed |= not self._may_join(one, held_adapters)
            if is_owed and one.ask.adapter in closed:
                yield one

    def _could_run(self, live, running, tables, held_adapters, owing):
        """Yields the requests that vLLM would add to this step if none had to load."""
        in_use = {block for one in running for ids in tables[one] for block in ids}
        held = {block for table in tables.values() for ids in table for block in ids}
        room = self._manager.block_pool.get_num_free_blocks() + len(held - in_use - {0})
        adapters = {one.ask.adapter for one in running}
        places = self.options.max_requests - len(running)
        waiting = [one for one in live if one not in running]
        if any(one.started is not None for one in waiting):
            return  # Preempted requests have an order of their own.
        for one in waiting:
            if not self._may_join(one, adapters) or one in owing:
                continue
            room -= blocks_needed(self._groups, one.source.num_tokens)
            if len(self._groups) == 1:
                room += len(in_use.intersection(self._cached_blocks(one.source)))
            places -= 1
            if room < 0 or places < 0:
                return
            adapters.add(one.ask.adapter)
            if self._may_join(one, held_adapters):
                yield one

    def _within_step(self, waiting, used_tokens: int):
        """Yields the requests that a step has tokens for, if their restores took no time."""
        options, shared = self.options, self._scenario.traffic.system_tokens
        for one in waiting:
            if used_tokens >= options.step_tokens:
                return
            yield one
            own = 0 if one.ask.is_stored else max(0, len(one.ask.conversation) - shared)
            used_tokens += min(own + QUESTION_TOKENS, options.chunk_tokens or options.step_tokens)

    def _cached_blocks(self, request: Any) -> list[int]:
        """Returns the blocks of full attention with which vLLM's cache could begin a request."""
        stride = self._block_tokens // self.world.model.hash_tokens
        find, group = self._manager.block_pool.get_cached_block, len(self._groups) - 1
        found = (find(one, [group]) for one in request.block_hashes[stride - 1 :: stride])
        return [blocks[0].block_id for blocks in itertools.takewhile(bool, found)]

    def _loaded_again(self, one: Served, cached: list[int], table: list[int], end: int) -> int:
        """Returns how many of the blocks that the cache has kept the request does not use."""
        # The same step may have evicted a block, and filled it with another part of this prompt.
        kept = self._cached_blocks(one.source)[: end // self._block_tokens]
        pairs = zip(cached, kept, strict=False)
        usable = [old for old, _ in itertools.takewhile(lambda pair: pair[0] == pair[1], pairs)]
        # With only a sliding window, the request has no blocks before the window, and loads none.
        taken = zip(table, usable, strict=False)
        return sum(ours not in (theirs, NULL_BLOCK) for ours, theirs in taken)

    def _copies(self, tables) -> int:
        """Returns how many blocks hold a part of the system prompt that another one holds, too."""
        count = self._scenario.traffic.system_tokens // self._block_tokens
        blocks, contents = set(), set()
        for one, table in tables.items():
            for position, block in enumerate(table[_ATTENTION][:count]):
                blocks.add(block)
                contents.add((one.ask.adapter, position))
        return len(blocks) - len(contents)

    def _watch_gauge(self):
        stats = self._reports.take()
        for report in stats.data.values() if stats else ():
            for gauge in report["gauges"].values():
                self._gauges.update(gauge["values"])
        blames = any(count for name, count in self._gauges.items() if " lookup" in name)
        asks = any(count for name, count in self._gauges.items() if name.startswith("asking "))
        is_stale = blames and not asks
        self._stale_steps = self._stale_steps + 1 if is_stale else 0
        self._record.stale_steps = max(self._record.stale_steps, self._stale_steps)
