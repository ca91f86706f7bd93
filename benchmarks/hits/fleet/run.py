# SPDX-License-Identifier: Apache-2.0
"""One run: two overloaded replicas become four, cold ones replace them, and routing turns blind."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from benchmarks.control_plane.cases import settled_heap
from benchmarks.hits.balancers import Blind
from benchmarks.hits.clock.cases import Contender, Disk
from benchmarks.hits.clock.jobs import Figures
from benchmarks.hits.clock.models import Model
from benchmarks.hits.clock.run import AgentRun
from benchmarks.hits.clock.times import Times
from benchmarks.hits.connectors import CONNECTORS, Counted
from benchmarks.hits.fleet.cases import BLIND_S, JOINS_S, PEER, PHASES, POOL, REPLICAS, STORE, Entry
from benchmarks.hits.fleet.store import Storage, TimedStore, without_threads
from benchmarks.hits.trace import Turn
from umbp.backends.cache.store.epochs import POLL_S

_STORE_POOLS: Final = 20
"""The store's size, in pools of one replica."""


class FleetRun(AgentRun):
    """Agents on replicas that come and go. A replica that is replaced ends its requests."""

    def __init__(self, agents: Sequence[Iterator[Turn]], seed: int) -> None:
        super().__init__(agents, PHASES["scale-up"][0] / 2, seed)
        self._active: list[int] = []
        self._balancer = self._route
        self._blind = Blind()

    def measure(self, entry: Entry, model: Model, times: Times) -> dict[str, Figures]:
        """Plays all phases, and returns the figures of each, for the whole fleet."""
        with self._connectors(entry, model, times) as make, self.engines_on_clock() as stack:

            def join() -> None:
                place = len(self.engines) % REPLICAS
                self._active[place : place + 1] = [len(self.engines)]
                self.start_engine(make(), model, times, Contender("umbp"), stack)
                # A real engine's workers greet its scheduler. Here, an empty step does that.
                self.engines[-1].act(self.now_s)
                self.engines[-1].act(self.now_s)

            for at_s in JOINS_S:
                if at_s:
                    self.after(at_s, join)
                else:
                    join()
            self._tick()
            figures = {}
            with settled_heap():
                for name, (begin_s, end_s) in PHASES.items():
                    self.play(end_s)
                    figures[name] = Figures.of(self.jobs, begin_s, end_s, 1)
        return figures

    @contextlib.contextmanager
    def _connectors(
        self, entry: Entry, model: Model, times: Times
    ) -> Iterator[Callable[[], Counted]]:
        blocks, block_bytes = int(POOL * model.block_count), model.block_bytes
        real_bytes = model.blocks.tokens * times.token_bytes
        if entry.kind == STORE:
            store = Disk(_STORE_POOLS, entry.gb_per_s, entry.gb_per_s)
            storage, scale = Storage(self._clock), real_bytes / block_bytes
            with without_threads(scale):
                yield partial(TimedStore, storage, blocks, block_bytes, scale, store)
        elif entry.kind == PEER:
            from benchmarks.hits.fleet.peer import tiered

            with tiered(self, blocks, block_bytes, real_bytes / 1e9 / entry.gb_per_s) as make:
                yield make
        else:
            yield partial(CONNECTORS[entry.kind], blocks, block_bytes)

    def _route(self, turn: Turn, open_counts: Sequence[int]) -> int:
        active = self._active
        if self.now_s > BLIND_S:
            return active[self._blind(turn, [open_counts[one] for one in active])]
        return active[turn.conversation % len(active)]

    def _tick(self) -> None:
        """Lets the stores work while their engines are idle."""
        for engine in self.engines:
            if engine.disk is not None:
                engine.disk.pass_time(self.now_s)
        self.after(POLL_S, self._tick)
