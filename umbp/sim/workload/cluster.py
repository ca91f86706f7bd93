# SPDX-License-Identifier: Apache-2.0
"""Several engines that share a clock, and perhaps a pool."""

import random
from collections.abc import Sequence

from umbp.fsm import Core, CoreLimits
from umbp.sim.clock import VirtualClock
from umbp.sim.faults import FaultSource, LookupFault, TransferFault
from umbp.sim.models import SimModel
from umbp.sim.site import SimWorld
from umbp.sim.workload.journal import Journal, WatchedCore
from umbp.sim.workload.schedule import Effect, EffectKind, Fault
from umbp.trace.recorder import TraceFile


class ScheduledFaults(FaultSource):
    """Draws faults from those that are active at the present time."""

    def __init__(self, seed: int, clock: VirtualClock, faults: Sequence[Fault]) -> None:
        super().__init__(seed)
        self._clock = clock
        self._scheduled = faults
        self._share = random.Random(seed)
        self._over = False

    def end(self) -> None:
        """Ends all faults."""
        self._over = True

    def stops_transfers(self) -> bool:
        """Returns whether a fault keeps jobs from ending."""
        return any(effect.stops_transfers for effect in self._effects())

    def load(self) -> TransferFault:
        """Draws the fault of a load."""
        return self._transfer(EffectKind.LOADS)

    def store(self) -> TransferFault:
        """Draws the fault of a store."""
        return self._transfer(EffectKind.STORES)

    def lookup(self) -> LookupFault:
        """Draws the fault of a lookup."""
        effect = self._draw(EffectKind.LOOKUPS)
        if effect is None:
            return LookupFault.NONE
        return effect.fault if isinstance(effect.fault, LookupFault) else LookupFault.SILENT

    def evicts(self) -> bool:
        """Draws whether an object of a hit is evicted."""
        return self._draw(EffectKind.VANISH, or_dead=False) is not None

    def _transfer(self, kind: EffectKind) -> TransferFault:
        effect = self._draw(kind)
        if effect is None:
            return TransferFault.NONE
        return effect.fault if isinstance(effect.fault, TransferFault) else TransferFault.HELD

    def _effects(self) -> list[Effect]:
        if self._over:
            return []
        now_s = self._clock.now()
        return [
            effect for fault in self._scheduled if fault.lasts_at(now_s) for effect in fault.effects
        ]

    def _draw(self, kind: EffectKind, *, or_dead: bool = True) -> Effect | None:
        for effect in self._effects():
            dead = or_dead and effect.kind is EffectKind.DEAD
            if (dead or effect.kind is kind) and self._share.random() < effect.share:
                return effect
        return None


class ClusterWorld(SimWorld):
    """The world of engine ``index``. It shares the clock of ``beside``, the previous engine."""

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        model: SimModel,
        *,
        index: int,
        faults: Sequence[Fault],
        journal: Journal,
        seed: int,
        capacity_objects: int,
        beside: "ClusterWorld | None",
        shared_store: bool,
        trace: TraceFile | None = None,
    ) -> None:
        super().__init__(model, capacity_objects=capacity_objects)
        if beside is not None:
            self.clock = beside.clock
            self.request_numbers = beside.request_numbers
            if shared_store:
                self.oracle, self.stores = beside.oracle, beside.stores
        self._journal = journal
        self._trace = trace
        own = [fault for fault in faults if fault.concerns(index)]
        # Numbers apart enough that no two sources draw alike.
        first = (seed * 1000 + index) * 100
        self.engine_faults = ScheduledFaults(first, self.clock, own)
        self.faults = self.engine_faults
        self.rank_faults = [
            ScheduledFaults(
                first + 1 + rank,
                self.clock,
                [fault for fault in own if fault.concerns(index, rank)],
            )
            for rank in range(model.options.rank_count)
        ]

    def faults_of(self, rank: int) -> FaultSource:
        """Returns what goes wrong in the pool of a rank."""
        return self.rank_faults[rank]

    def make_core(self, limits: CoreLimits, epoch: int) -> Core:
        """Makes a core that writes to the journal. All engines start in the same epoch."""
        return WatchedCore(limits, self._journal, self._trace)

    def end_faults(self) -> None:
        """Ends all faults of the engine."""
        for source in (self.engine_faults, *self.rank_faults):
            source.end()
