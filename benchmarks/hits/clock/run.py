# SPDX-License-Identifier: Apache-2.0
"""One run: lets the steps of engines and the actions of clients happen in the order of time."""

import contextlib
import functools
import heapq
import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from unittest import mock

from benchmarks.hits.balancers import BALANCERS
from benchmarks.hits.clock.cases import LMCACHE, ON_MORI, Contender
from benchmarks.hits.clock.disk import open_disks
from benchmarks.hits.clock.engine import TimedEngine
from benchmarks.hits.clock.jobs import Job
from benchmarks.hits.clock.models import Model
from benchmarks.hits.clock.times import Times
from benchmarks.hits.connectors import Counted, open_connectors
from benchmarks.hits.engine import _without_bytes
from benchmarks.hits.trace import Turn
from umbp.connector import connector as umbp_connector
from umbp.connector.setup import open_scheduler_side


class Run:
    """Engines on a simulated clock. ``on_end`` gets each job whose answer has ended."""

    def __init__(self, on_end: Callable[[Job], None]) -> None:
        self.now_s = 0.0
        self.jobs: list[Job] = []
        self.engines: list[TimedEngine] = []
        self.engine_of: dict[Job, TimedEngine] = {}
        self._on_end = on_end
        self._order = itertools.count()
        self._actions: list[tuple[float, int, Callable[[], object]]] = []

    @contextlib.contextmanager
    def started(
        self, model: Model, times: Times, contender: Contender, pool: float, engine_count: int
    ) -> Iterator[None]:
        """Starts the engines, and closes them in the end."""
        self._balancer = BALANCERS[contender.balancer]()
        name, blocks = contender.connector, int(pool * model.block_count)
        connectors: contextlib.AbstractContextManager[Sequence[Counted]]
        if contender.disk is not None:
            connectors = open_disks(contender.disk, pool, model, times, engine_count)
        elif name in LMCACHE:
            from benchmarks.hits.clock.lmcache_peer import open_lmcache

            connectors = open_lmcache(name, blocks, engine_count, self._clock)
        elif name in ON_MORI:
            from benchmarks.hits.clock.mori_pools import open_on_mori

            connectors = open_on_mori(name, blocks, engine_count, model.block_bytes, self._clock)
        else:
            connectors = open_connectors(name, blocks, engine_count, model.block_bytes)
        with connectors as opened, self.engines_on_clock() as stack:
            for connector in opened:
                self.start_engine(connector, model, times, contender, stack)
            yield

    @contextlib.contextmanager
    def engines_on_clock(self) -> Iterator[contextlib.ExitStack]:
        """Gives the stack for ``start_engine``, which closes the engines in the end."""
        on_our_time = functools.partial(open_scheduler_side, clock=self._clock)
        with (
            mock.patch.object(umbp_connector, "open_scheduler_side", on_our_time),
            _without_bytes(),
            contextlib.ExitStack() as stack,
        ):
            yield stack

    def start_engine(
        self,
        connector: Counted,
        model: Model,
        times: Times,
        contender: Contender,
        stack: contextlib.ExitStack,
    ) -> None:
        scheduler = model.start(connector, contender, stack)
        self.engines.append(TimedEngine(scheduler, connector, times, model.blocks, self._on_end))

    def _clock(self) -> float:
        return self.now_s

    def after(self, pause_s: float, action: Callable[[], object]) -> None:
        """Plans an action of a client."""
        heapq.heappush(self._actions, (self.now_s + pause_s, next(self._order), action))

    def send(self, job: Job) -> Callable[[], None]:
        """Gives a job to the balancer's engine. Returns a function that aborts it."""
        self.jobs.append(job)
        engine = self.engines[self._balancer(job.turn, [len(one.jobs) for one in self.engines])]
        self.engine_of[job] = engine
        engine.add(request_id := f"turn-{len(self.jobs)}", job)
        return lambda: engine.abort(request_id, self.now_s)

    def advance(self, until_s: float) -> bool:
        """Runs the next step or action. Returns False if none comes before this time."""
        engine = min(self.engines, key=lambda one: one.next_s)
        action_s = self._actions[0][0] if self._actions else until_s
        if min(action_s, engine.next_s) >= until_s:
            return False
        self.now_s = min(action_s, engine.next_s)
        if engine.next_s <= action_s:
            engine.act(self.now_s)
        else:
            heapq.heappop(self._actions)[-1]()
        return True


class AgentRun(Run):
    """Each agent sends its next turn after the answer to the last one, and a pause.

    The agents send their first turns at random times within ``spread_s``.
    """

    def __init__(self, agents: Sequence[Iterator[Turn]], spread_s: float, seed: int) -> None:
        super().__init__(lambda job: self._expect(job.agent))
        self._agents, rng = agents, random.Random(seed)
        for agent in range(len(agents)):
            self._expect(agent, rng.uniform(0, spread_s))

    def play(self, until_s: float) -> None:
        """Lets the time pass."""
        while self.advance(until_s):
            pass

    def _expect(self, agent: int, pause_s: float | None = None) -> None:
        if (turn := next(self._agents[agent], None)) is not None:
            pause_s = turn.pause_s if pause_s is None else pause_s
            self.after(pause_s, lambda: self.send(Job(agent, turn, self.now_s)))
