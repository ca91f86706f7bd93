# SPDX-License-Identifier: Apache-2.0
"""Waves of agents on vLLM's scheduler with the real pool. Steps and stores take simulated time.

The sizes and speeds are those of the loads with agents in ``benchmarks/serve`` on an H200. One
token here stands for 64. Each wave sends its first turns at once, and never comes back.
"""

import contextlib
import heapq
import random
import time
from collections import deque
from unittest import mock

import attrs

from lab.sim.engine import SimEngine
from lab.sim.memory import PAGE_BYTES
from lab.sim.models import EngineOptions, ModelKind, sim_model
from lab.sim.site import SimWorld
from umbp.connector import setup
from umbp.connector.metadata import WorkerMetadata

_STEP_S = 0.02
_PATIENCE_S = 60


@attrs.frozen(kw_only=True)
class Wave:
    """The agents of a wave. ``strangers`` are prompts after each turn that never come back."""

    agents: int = 11
    turns: int = 4
    system_tokens: int = 16
    first_tokens: tuple[int, int] = (188, 280)
    pause_s: float = 2.6
    strangers: int = 0


@attrs.frozen(kw_only=True)
class Machine:
    """An engine, and how long it takes to compute a token, and to store a block."""

    kind: ModelKind = ModelKind.DENSE
    gpu_blocks: int = 452
    pool_blocks: int = 904
    step_tokens: int = 128
    token_s: float = 0.0018
    block_s: float = 0.0006


@attrs.frozen
class Outcome:
    """Of a wave: the tokens computed for later turns, and the blocks stored for all."""

    computed: int
    stored: int


class Agents:
    def __init__(self, machine, folder, seed=0, **options):
        self.machine, self._random, self._now_s = machine, random.Random(seed), 0.0
        pool = {"total_capacity_bytes": machine.pool_blocks * PAGE_BYTES, "socket_dir": str(folder)}
        engine_options = EngineOptions(
            kind=machine.kind,
            num_blocks=machine.gpu_blocks,
            max_tokens=640,
            step_tokens=machine.step_tokens,
            max_requests=32,
            async_scheduling=True,
            match_unit=None,
            save_decode_cache=True,
            lookup_timeout_ms=_PATIENCE_S * 1000,
            timeout_ms=_PATIENCE_S * 1000,
            real_pool=tuple((pool | options).items()),
        )
        # A simulated worker's pages are larger than those that its model declares.
        with mock.patch.object(setup, "_block_bytes", return_value=PAGE_BYTES):
            self.engine = SimEngine(SimWorld(sim_model(engine_options)))
        self._stores = SlowStores(self.engine.workers.connectors[0], machine, lambda: self._now_s)

    def play(self, wave):
        system, stored = self._words(wave.system_tokens), self._stores.stored
        self._run([(system, 1)])
        prompts = [
            system + self._words(self._random.randint(*wave.first_tokens))
            for _ in range(wave.agents)
        ]
        self._run([(prompt, 1) for prompt in prompts])
        return Outcome(self._converse(wave, prompts), self._stores.stored - stored)

    def close(self):
        self.engine.close()

    def _converse(self, wave, prompts):
        # Each agent draws for itself, so that all policies get the same traffic.
        chances = [random.Random(self._random.random()) for _ in prompts]
        due = [(self._now_s + wave.pause_s * one.random(), at, 1) for at, one in enumerate(chances)]
        heapq.heapify(due)
        running, computed = {}, 0
        while due or running or self.engine.has_work():
            if not self.engine.has_work() and not running:
                self._now_s = max(self._now_s, due[0][0])
            while due and due[0][0] <= self._now_s:
                _, at, turn = heapq.heappop(due)
                prompts[at] += self._words(chances[at].randint(2, 6), chances[at])
                running[self.engine.add(prompts[at], chances[at].randint(6, 10))] = at, turn
                for _ in range(wave.strangers):
                    self.engine.add(self._words(wave.first_tokens[0], chances[at]), 1)
            work = self._step()
            for request in [*running]:
                at, turn = running[request]
                for one in work:
                    if one.request_id == request.request_id:
                        computed += max(0, min(one.end, len(prompts[at])) - one.begin)
                if request.finished:
                    del running[request]
                    prompts[at] += request.source.output_token_ids
                    if turn + 1 < wave.turns:
                        pause_s = wave.pause_s * chances[at].uniform(0.5, 1.5)
                        heapq.heappush(due, (self._now_s + pause_s, at, turn + 1))
        return computed

    def _run(self, requests):
        for request in requests:
            self.engine.add(*request)
        while self.engine.has_work():
            self._step()

    def _step(self):
        engine, work = self.engine, []
        while engine.may_schedule() and (planned := engine.schedule().work):
            work += planned
        if engine.pending:
            engine.complete()
        took_s = _STEP_S + self.machine.token_s * sum(one.end - one.begin for one in work)
        self._now_s += took_s
        engine.world.clock.advance(took_s)
        return work

    def _words(self, count, chance=None):
        return (chance or self._random).choices(range(3, 500), k=count)


class SlowStores:
    """Waits for a worker's real copies, and reports each store only when a link would be done."""

    def __init__(self, worker, machine, clock):
        self.stored = 0
        self._worker, self._block_s, self._clock = worker, machine.block_s, clock
        self._open, self._loads, self._held, self._free_s = set(), set(), deque(), 0.0
        self._bind, self._report = (
            worker.bind_connector_metadata,
            worker.build_connector_worker_meta,
        )
        self._results = worker.get_transfer_results
        worker.bind_connector_metadata = self._note
        worker.get_transfer_results = self._wait
        worker.build_connector_worker_meta = self._release
        self._message = WorkerMetadata([])

    def _note(self, metadata):
        self._loads |= {plan.job_id for plan in metadata.loads}
        self._open |= {plan.job_id for plan in (*metadata.loads, *metadata.stores)}
        self._bind(metadata)

    def _wait(self, finished):
        give_up_s, received, failed = time.monotonic() + _PATIENCE_S, set(), set()
        while True:
            results = self._results(finished)
            received |= results.finished_recving or set()
            failed |= results.failed_recving or set()
            if (more := self._report()) is not None:
                self._message = self._message.aggregate(more)
                self._open -= {one.job_id for one in more.results if not one.arriving}
            if not self._open:
                results.finished_recving, results.failed_recving = received, failed
                return results
            assert time.monotonic() < give_up_s, "a copy has not ended"
            time.sleep(0.0001)

    def _release(self):
        message, self._message = self._message, WorkerMetadata([])
        now_s, results = self._clock(), []
        for result in sorted(message.results, key=lambda one: one.job_id):
            if result.job_id in self._loads:
                results.append(result)
                continue
            blocks = result.bytes_moved // PAGE_BYTES
            self.stored += blocks
            self._free_s = max(self._free_s, now_s) + blocks * self._block_s
            self._held.append((self._free_s, result))
        while self._held and self._held[0][0] <= now_s:
            results.append(self._held.popleft()[1])
        return attrs.evolve(message, results=results)


def play(machine, waves, folder, seed=0, **options):
    """Returns the outcome of each wave, on one engine with these options of umbp."""
    with contextlib.closing(Agents(machine, folder, seed, **options)) as agents:
        return [agents.play(wave) for wave in waves]
