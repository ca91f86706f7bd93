# SPDX-License-Identifier: Apache-2.0
"""One run: each agent sends its next turn after the answer to the last one, and a pause."""

import contextlib
import functools
import heapq
import itertools
import random
from collections.abc import Iterator, Sequence
from unittest import mock

from benchmarks.control_plane.cases import settled_heap
from benchmarks.hits.balancers import BALANCERS
from benchmarks.hits.clock.cases import Contender
from benchmarks.hits.clock.engine import TimedEngine
from benchmarks.hits.clock.jobs import Job
from benchmarks.hits.clock.models import Model
from benchmarks.hits.clock.times import Times
from benchmarks.hits.connectors import open_connectors
from benchmarks.hits.engine import _without_bytes
from benchmarks.hits.trace import Turn
from umbp.connector import connector as umbp_connector
from umbp.connector.setup import open_scheduler_side


class Run:
    """The agents send their first turns at random times within ``spread_s``."""

    def __init__(self, agents: Sequence[Iterator[Turn]], spread_s: float, seed: int) -> None:
        self.now_s = 0.0
        self.jobs: list[Job] = []
        self.engines: list[TimedEngine] = []
        self._agents, rng = agents, random.Random(seed)
        self._order = itertools.count()
        self._arrivals: list[tuple[float, int, int, Turn]] = []
        for agent in range(len(agents)):
            self._expect(agent, rng.uniform(0, spread_s))

    @contextlib.contextmanager
    def started(
        self, model: Model, times: Times, contender: Contender, pool: float, engine_count: int
    ) -> Iterator[None]:
        """Starts the engines, and closes them in the end."""
        self._balancer = BALANCERS[contender.balancer]()
        on_our_time = functools.partial(open_scheduler_side, clock=lambda: self.now_s)
        blocks = int(pool * model.block_count)
        with (
            mock.patch.object(umbp_connector, "open_scheduler_side", on_our_time),
            _without_bytes(),
            open_connectors(contender.connector, blocks, engine_count, model.block_bytes) as opened,
            contextlib.ExitStack() as stack,
        ):
            for connector in opened:
                scheduler = model.start(connector, contender, stack)
                engine = TimedEngine(scheduler, connector, times, model.blocks, self._ended)
                self.engines.append(engine)
            with settled_heap():
                yield

    def play(self, until_s: float) -> None:
        """Lets the time pass."""
        while True:
            engine = min(self.engines, key=lambda one: one.next_s)
            arrival_s = self._arrivals[0][0] if self._arrivals else until_s
            if min(arrival_s, engine.next_s) >= until_s:
                return
            self.now_s = min(arrival_s, engine.next_s)
            if engine.next_s <= arrival_s:
                engine.act(self.now_s)
                continue
            *_, agent, turn = heapq.heappop(self._arrivals)
            self.jobs.append(Job(agent, turn, self.now_s))
            chosen = self._balancer(turn, [len(one.jobs) for one in self.engines])
            self.engines[chosen].add(f"turn-{len(self.jobs)}", self.jobs[-1])

    def _ended(self, job: Job) -> None:
        self._expect(job.agent)

    def _expect(self, agent: int, pause_s: float | None = None) -> None:
        if (turn := next(self._agents[agent], None)) is not None:
            due_s = self.now_s + (turn.pause_s if pause_s is None else pause_s)
            heapq.heappush(self._arrivals, (due_s, next(self._order), agent, turn))
