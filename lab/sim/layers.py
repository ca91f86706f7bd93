# SPDX-License-Identifier: Apache-2.0
"""Simulated loads whose layers arrive late, and a forward pass that checks each layer's reads.

Every group has four layers, of one byte each. A page gets its content with its last byte, from
whatever the store holds then. So an object that was not pinned makes a wrong page.
"""

from collections.abc import Callable, Sequence
from typing import Final

import attrs

from lab.sim.clock import VirtualClock
from lab.sim.faults import FaultSource, LookupFault
from lab.sim.memory import OracleError, RankMemory, Work
from lab.sim.models import SimGroup
from lab.sim.pauses import GpuPause
from lab.sim.store import SimStore
from umbp.backends.base import Int64Array, LookupQuestion
from umbp.backends.layered import GroupKeys, LayeredLoad, PinnedObjects, Stage
from umbp.backends.lookup.pins import PinTable
from umbp.connector.kv.layout import LayerSpan
from umbp.connector.worker.stages import LayerStages

INDEXER, FIRST, SECOND, DRAFTER = LAYERS = range(4)
"""The indexer reads before it calls the hook. The drafter runs after the forward pass."""

PASS_KINDS: Final = ("eager", "eager", "eager", "no hooks", None)
"""None is a full graph. The kind "no hooks" looks like any other, but calls no hook."""


@attrs.define(eq=False)
class SimLayers:
    """The layers of one rank. Implements ``PinObjects``.

    Attributes:
        kind: The kind of the current forward pass.
        missing: For each block under a load, the layers that have not arrived.
    """

    groups: Sequence[SimGroup]
    memory: RankMemory
    store: SimStore
    clock: VirtualClock
    faults: FaultSource
    pause: GpuPause
    kind: str | None = None
    missing: dict[int, set[int]] = attrs.field(factory=dict)
    open_pins: int = 0
    table: PinTable | None = None

    def __call__(self, parts: GroupKeys) -> PinnedObjects | None:
        keys = [key for _, of_part in parts for key in of_part]
        if not all(key in self.store for key in keys):
            return None
        self.store.pins.update(keys)
        self.open_pins += 1
        return _SimLoad(self, parts)

    def stages(self) -> LayerStages:
        spans: dict[str, LayerSpan] = {}
        known = []
        for index, group in enumerate(self.groups):
            spans |= {f"{index}.{at}": LayerSpan(index, at, at + 1) for at in LAYERS}
            if not group.is_state:
                known += [f"{index}.{at}" for at in (FIRST, SECOND, DRAFTER)]
        return LayerStages(spans, known, tails_first=any(one.is_state for one in self.groups))

    def run(self, layer: int, works: Sequence[Work], hook: Callable[[str], None]) -> None:
        """Runs one layer of each attention group."""
        for index, group in enumerate(self.groups):
            if group.is_state or group.is_scratch:
                continue
            # Below a window, a worker's table still names blocks that others have by now.
            size = group.block_tokens
            tables = [(work, work.table[index][work.first_block_index(group) :]) for work in works]
            # A layer writes the new KV before it calls the hook.
            for work, table in tables:
                written = work.table[index][work.begin // size :]
                self._check(layer, work, table if layer == INDEXER else written)
            if self.kind == "eager":
                hook(f"{index}.{layer}")
            for work, table in tables:
                self._check(layer, work, table)

    def _check(self, layer: int, work: Work, block_ids: Sequence[int]) -> None:
        for block_id in self.missing.keys() & block_ids:
            if layer in self.missing[block_id]:
                raise OracleError(
                    f"{work.request_id} uses layer {layer} of block {block_id} before it arrives"
                )


@attrs.define(eq=False)
class _SimLoad:
    """``PinnedObjects`` and their ``LayeredLoad``."""

    _rank: SimLayers
    _parts: GroupKeys
    _block_ids: Sequence[Sequence[int]] = ()
    _stages: Sequence[Stage] = ()
    _done: int = 0

    def load(
        self,
        block_ids: Sequence[Int64Array],
        stages: Sequence[Stage],
        *,
        is_urgent: bool,
        is_fenced: bool,
    ) -> LayeredLoad:
        self._block_ids, self._stages = [ids.tolist() for ids in block_ids], stages
        for ids in self._block_ids:
            for block_id in ids:
                if not is_fenced and block_id in self._rank.memory.zeroed:
                    raise OracleError(f"a load of block {block_id} may overtake its zeroing")
                self._rank.memory.begin_load(block_id, is_queued=is_fenced)
                self._rank.missing[block_id] = set(LAYERS)
        self._plan_next()
        return self

    def release(self, *, was_loaded: bool) -> None:
        if self._done < len(self._stages):
            raise OracleError("objects are unpinned while a load reads them")
        self._rank.store.pins.subtract(key for _, keys in self._parts for key in keys)
        self._rank.open_pins -= 1

    def wait_for(self, stage: int) -> None:
        for cuts in self._stages[self._done : stage + 1]:
            self._done += 1
            for cut in cuts:
                layers = {layer for span in cut.spans for layer in range(*span)}
                for at in range(cut.first, cut.end):
                    self._copy(self._parts[cut.part][1][at], self._block_ids[cut.part][at], layers)

    def stages_done(self) -> int:
        return self._done

    def seconds(self) -> float:
        """Has no relation to when the layers arrive, because correctness must not rely on it."""
        return self._rank.faults.latency_s() / 2

    def _plan_next(self) -> None:
        def go_on() -> None:
            if not self._rank.pause.holds(go_on):
                self.wait_for(self._done)
                self._plan_next()

        if self._done < len(self._stages):
            self._rank.clock.call_in(self._rank.faults.arrival_s() / 2, go_on)

    def _copy(self, key: bytes, block_id: int, layers: set[int]) -> None:
        rank = self._rank
        rank.missing[block_id] -= layers
        if not rank.missing[block_id]:
            del rank.missing[block_id]
            rank.memory.end_load(block_id)
            if (content := rank.store.get(key)) is not None:
                rank.memory.write(block_id, content)


@attrs.frozen(eq=False)
class SimPinner:
    """A ``Pinner`` whose questions may come late, and whose replies may get lost."""

    _ranks: Sequence[SimLayers]

    def pin(self, question: LookupQuestion, wait_s: float) -> bool:
        replies = [self._ask(rank, question) for rank in self._ranks]
        return all(replies)

    @staticmethod
    def _ask(rank: SimLayers, question: LookupQuestion) -> bool:
        table, fault = rank.table, rank.faults.lookup()
        assert table is not None

        def pin_late() -> None:
            table.pin(question)

        if fault is LookupFault.SLOW:
            rank.clock.call_in(rank.faults.latency_s(), pin_late)
            return False
        return table.pin(question) and fault is LookupFault.NONE

    def close(self) -> None:
        """Nothing to do: there is no connection."""
