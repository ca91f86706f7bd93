# SPDX-License-Identifier: Apache-2.0
"""Keeps the stores that run below the limit on pins, without losing those that must wait.

A store takes several steps from its plan to its result, however fast it copies. If the GPU KV cache
holds only a few steps, stores then need more pins than the limit allows. So the limit counts only
stores that the workers have, and the others keep their pins while they wait. That is safe, because
the scheduler can take these back. It does so when **copies lag behind computing**: the engine must
not wait for a pool that is slower than itself.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from umbp.fsm.events import StoreWithdrawn
from umbp.fsm.lease import LeaseKind, LeaseState, TransferLease
from umbp.fsm.limits import PATIENCE_S

if TYPE_CHECKING:
    from umbp.fsm.core import Core

_STORE: Final = LeaseKind.STORE
_SUBMITTED: Final = LeaseState.SUBMITTED


class StoreQueue:
    """Limits the blocks that running stores pin, and withdraws waiting stores while copies lag.

    It times the oldest running store, and sets ``Core.stores_keep_up``. The limit rests while a
    pause waits for all stores (``is_flushing``).

    Attributes:
        is_limited: False at a shutdown, when no request needs the blocks.
    """

    def __init__(self, core: "Core") -> None:
        self._core, self._steps = core, core.steps
        self._oldest: TransferLease | None = None
        self._is_late = False
        self.is_limited = True

    def lift_limit(self) -> None:
        self.is_limited = False

    def watch(self, *, is_flushing: bool) -> Iterator[StoreWithdrawn]:
        """Sets ``Core.stores_keep_up``. If copies lag, yields events that postpone unsent stores.

        It takes the newest stores first, until the pinned blocks fit the limit. Call this before a
        step's stores are planned. Give the core each event before the next.
        """
        core, steps, limits = self._core, self._steps, self._core.limits
        oldest = self._oldest
        if oldest is None or not oldest.is_open:
            if oldest is not None:
                core.stores_keep_up = not self._is_late
            self._oldest = oldest = self._running()
            self._is_late = False
        if oldest is not None:
            units = min(core.pinned_blocks, limits.pinned_blocks_max) / limits.blocks_per_unit
            computing_s = min(units * limits.hash_tokens * steps.token_s, limits.store_wait_s)
            if steps.heard_s > oldest.delivered_s + PATIENCE_S + computing_s:
                self._is_late, core.stores_keep_up = True, False
        if not core.stores_keep_up and self._excess(is_flushing) > 0:
            # The engine reuses blocks in this order, and the end of a prefix is worth the least.
            for lease in reversed(self._waiting()):
                if self._excess(is_flushing) > 0:
                    yield StoreWithdrawn(lease.job_id, is_postponed=True)

    def sendable_blocks(self, *, is_flushing: bool) -> int | None:
        """Returns how many blocks of waiting stores the pin limit lets a step send. None: all."""
        if (excess := self._excess(is_flushing)) <= 0:
            return None
        counts = [lease.block_count for lease in self._waiting()]
        # One store may always run, because loads may pin blocks for long.
        return max(sum(counts) - excess, 0 if self._running() else sum(counts[:1]))

    def _excess(self, is_flushing: bool) -> int:
        core, is_limited = self._core, self.is_limited and not is_flushing
        return core.pinned_blocks - core.limits.pinned_blocks_max if is_limited else 0

    def _waiting(self) -> list[TransferLease]:
        return [one for one in self._steps.unsent if one.kind is _STORE and one.is_open]

    def _running(self) -> TransferLease | None:
        for lease in self._core.leases.values():
            if lease.kind is _STORE and lease.state is not _SUBMITTED:
                return lease
        return None
