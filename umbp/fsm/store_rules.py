# SPDX-License-Identifier: Apache-2.0
"""Decides which tokens may be stored now. These rules change no request and no transfer.

A store pins its GPU blocks, so most rules keep the pinned blocks below a limit. A *postponed* store
is throttled by such a limit. A *deferred* store waits until vLLM is about to reuse its blocks.
"""

import math
from collections import deque
from typing import Final

from umbp.fsm.counters import CoreCounters, Decline
from umbp.fsm.lease import PostponedStore, TransferLease
from umbp.fsm.limits import CoreLimits
from umbp.fsm.request import RequestContext, RequestState

_RUNNING: Final = RequestState.RUNNING

POSTPONED_MAX: Final = 256
"""The most stores that wait for room below the limits. Each keeps its request's context, so this
also bounds the ended requests that the core keeps while stores hang."""


class StoreRules:
    """The part of ``Core`` that tells the connector whether a store may begin, and how large."""

    limits: CoreLimits
    epoch: int
    leases: dict[int, TransferLease]
    postponed: deque[PostponedStore]
    filling: dict[str, RequestContext]
    counters: CoreCounters
    pinned_blocks: int
    stores_keep_up: bool
    sync_loads: int
    local_cache_is_stale: bool

    def storable(self, request: RequestContext, computed_tokens: int) -> tuple[int, int] | None:
        """Returns the token range ``(begin, end)`` of a request to store now, or None.

        ``computed_tokens`` is how many of the request's tokens have KV after the current step. The
        range is cut to fit the pin limit. If a limit allows no store, this counts the reason.
        """
        span = self.filled_span(request, computed_tokens)
        if span is None:
            return None
        decline = self.decline(span)
        if decline == "declined_pin_limit":
            # Store what fits. The rest follows in another store.
            shorter = self._within_pin_limit(span)
            if shorter is not None:
                return shorter
        if decline is not None:
            self.counters.count(decline)
            return None
        return span

    def _within_pin_limit(self, span: tuple[int, int]) -> tuple[int, int] | None:
        """Returns the first hash blocks of a token range that fit below the pin limit, or None."""
        begin, end = span
        room = self._pins_max() - self.pinned_blocks
        units = math.floor(room / self.limits.blocks_per_unit)
        end = min(end, begin + units * self.limits.hash_tokens)
        return (begin, end) if end > begin else None

    def filled_span(self, request: RequestContext, computed_tokens: int) -> tuple[int, int] | None:
        """Returns a running request's token range that is computed and has no store yet, or None.

        The range has whole hash blocks. A request from before the last reset gets None.
        """
        if request.state is not _RUNNING or request.epoch != self.epoch:
            return None
        return self.unstored_span(request, computed_tokens)

    def unstored_span(
        self, request: RequestContext, computed_tokens: int
    ) -> tuple[int, int] | None:
        """Returns a request's token range that is computed and has no store yet, or None.

        Unlike ``filled_span``, this ignores the state and the epoch, so also ask ``may_postpone``.
        """
        end = min(computed_tokens, request.store_end_tokens)
        end -= end % self.limits.hash_tokens
        if end <= request.planned_tokens or request.skips_stores:
            return None
        return request.planned_tokens, end

    def decline(self, span: tuple[int, int]) -> Decline | None:
        """Returns why the tokens ``(begin, end)`` cannot be stored now, or None if they can."""
        units = (span[1] - span[0]) // self.limits.hash_tokens
        block_count = math.ceil(units * self.limits.blocks_per_unit)
        return self._decline(block_count, self._pins_max())

    def decline_boundary(self, request: RequestContext, block_count: int) -> Decline | None:
        """Returns why a request's recurrent state cannot be stored now, or None if it can."""
        if request.state is not _RUNNING or request.epoch != self.epoch or request.skips_stores:
            return "declined_boundary"
        return self._decline(block_count, self._pins_max())

    def may_store_boundary(self, request: RequestContext, block_count: int) -> bool:
        """Returns whether a request's recurrent state may be stored now. If not, counts why."""
        decline = self.decline_boundary(request, block_count)
        if decline is not None:
            self.counters.count(decline)
        return decline is None

    def may_defer(self) -> bool:
        """Returns whether a store may wait until the engine is about to reuse the blocks.

        Returns False if lazy offload is off, while a synchronous load is open, or while the
        engine's own cache may hold KV from before a reset.
        """
        lazy = self.limits.lazy_blocks_max > 0
        return lazy and not self.local_cache_is_stale and not self.sync_loads

    def lazy_room(self) -> int:
        """Returns how many blocks a store of lazy offload may pin now. If 0, counts the reason."""
        decline = self.decline_lazy(1)
        if decline is not None:
            self.counters.count(decline)
            return 0
        return self._lazy_pins_max() - self.pinned_blocks

    def decline_lazy(self, block_count: int) -> Decline | None:
        """Returns why a store of lazy offload cannot begin now, or None if it can."""
        if self.local_cache_is_stale:
            return "declined_stale_epoch"
        return self._decline(block_count, self._lazy_pins_max())

    def refill_room(self) -> int:
        """Returns how many GPU blocks may be stored again now, after the pool has lost their KV."""
        return 0 if self.local_cache_is_stale else self.store_room()

    def store_room(self) -> int:
        """Returns how many blocks a store may pin now."""
        most = self._pins_max()
        return most - self.pinned_blocks if self._decline(1, most) is None else 0

    def may_postpone(self, request: RequestContext) -> bool:
        """Returns whether a request's store that a limit throttles may wait for room.

        A request with an open synchronous load qualifies, too. If that load fails, the core drops
        the waiting store.
        """
        return (
            len(self.postponed) < POSTPONED_MAX
            and not self.local_cache_is_stale
            and (request.state is _RUNNING or request.request_id in self.filling)
            and request.epoch == self.epoch
            and not request.skips_stores
        )

    def may_store_again(self, request: RequestContext) -> bool:
        """Returns whether a running request's first ``planned_tokens`` may be stored anew.

        They may not if it began before a reset, skips stores or may not store that far, or if
        vLLM's own cache may have KV from before a reset.
        """
        return (
            request.state is _RUNNING
            and request.epoch == self.epoch
            and not (request.skips_stores or self.local_cache_is_stale)
            and request.planned_tokens <= request.store_end_tokens
        )

    def refill_tokens(self, request: RequestContext) -> int:
        """Returns how many first tokens of a request may be stored again, even after its end."""
        is_barred = request.skips_stores or request.epoch != self.epoch
        return 0 if is_barred else request.store_end_tokens

    def _pins_max(self) -> int:
        """Returns how many blocks may be pinned in all, with those of a new store.

        While ``stores_keep_up``, stores wait with their pins, so the limit bounds only each store.
        """
        return self.limits.pinned_blocks_max + (self.pinned_blocks if self.stores_keep_up else 0)

    def _lazy_pins_max(self) -> int:
        return min(self.limits.lazy_blocks_max, self.limits.pinned_blocks_max)

    def _decline(self, block_count: int, pinned_blocks_max: int) -> Decline | None:
        if self.sync_loads:
            return "declined_sync_load"
        if len(self.leases) >= self.limits.open_leases_max:
            return "declined_lease_limit"
        if self.pinned_blocks + block_count > pinned_blocks_max:
            return "declined_pin_limit"
        return None
