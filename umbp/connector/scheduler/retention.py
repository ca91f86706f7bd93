# SPDX-License-Identifier: Apache-2.0
"""Passes the engine's facts to ``umbp.retention``, and its proposals to the core and the workers.

No rule for eviction belongs here.
"""

import functools
import logging
import math
from collections.abc import Callable
from typing import Final, TypeVar, cast

import attrs

from umbp.connector.metadata import RankFinds, RankLoss, RefreshPlan, StepMetadata, pack_ids
from umbp.connector.scheduler.facts import limits_loads
from umbp.connector.scheduler.gpu_cache import VllmCache
from umbp.connector.scheduler.refresh_timing import RefreshTiming
from umbp.connector.scheduler.views import BlockTable
from umbp.fsm import Core, LeaseKind, LossFound, NotePhase, Phase, RequestContext, TransferLease
from umbp.retention.engine import Ending
from umbp.retention.planner import Retention
from umbp.retention.proposals import Refresh
from umbp.utils.failure_log import FailureLog

logger = logging.getLogger(__name__)

# Before Python 3.12, access to the members of an enum is slow.
_WAITING: Final = Phase.WAITING
_ADMITTED: Final = Phase.ADMITTED
_STARTED: Final = Phase.STARTED
_ENDED: Final = Phase.ENDED
_DRAINED: Final = Phase.DRAINED
_STORE: Final = LeaseKind.STORE

_Method = TypeVar("_Method", bound=Callable[..., object])


def _costs_only_hits(method: _Method) -> _Method:
    """Makes a method of ``RetentionLink`` log an error and return None, instead of raising it."""

    @functools.wraps(method)
    def contained(link: "RetentionLink", *arguments: object) -> object:
        try:
            return method(link, *arguments)
        except Exception as error:
            link.note_error(error)
            return None

    return cast("_Method", contained)


@attrs.define(eq=False)
class RetentionLink:
    """Translates between an engine and its ``Retention``.

    An error in retention stops the engine only if it is ``strict``, as in tests.
    """

    _core: Core
    _retention: Retention
    _gpu: VllmCache
    _timing: RefreshTiming
    _strict: bool
    _failures: FailureLog = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._failures = FailureLog(logger, "the pool may evict useful KV; report this error")

    def note_error(self, error: Exception) -> None:
        if self._strict:
            raise error
        self._failures.note(repr(error))

    @_costs_only_hits
    def note_phase(self, notice: NotePhase) -> None:
        retention, request, phase = self._retention, notice.request, notice.phase
        if phase is _WAITING:
            retention.queued(request, notice.tokens, notice.priority)
        elif phase is _ADMITTED:
            retention.admitted(request)
        elif phase is _STARTED:
            retention.started(request, _gpu_tokens(request))
        elif phase is _DRAINED:
            retention.drained(request)
        elif phase is _ENDED or phase is Phase.ABORTED:
            retention.ended(request, has_blocks=phase is _ENDED)
        elif phase is Phase.SET_ASIDE:
            retention.set_aside(request)
        else:
            retention.outdated(request)

    @_costs_only_hits
    def note_store(self, lease: TransferLease) -> None:
        """Tells of a store that begins."""
        self._retention.policy.count_store(lease.parts)

    @_costs_only_hits
    def note_transfer(self, lease: TransferLease) -> None:
        """Tells of a load or store that has ended."""
        retention, is_store = self._retention, lease.kind is _STORE
        retention.refreshes.count_transfer(
            lease.block_count, is_store=is_store, is_refill=lease.is_refill
        )
        if lease.is_refill:
            retention.refilled(lease.source)
        elif lease.request is None:
            if lease.epoch == self._core.epoch:
                retention.offloaded(lease.parts)
        elif is_store and not lease.failed:
            retention.stored(lease.request, lease.parts)

    @_costs_only_hits
    def stores_decode_kv(self) -> bool:
        return self._retention.policy.stores_decode_kv()

    @_costs_only_hits
    def note_disk(self, rank: int, size_ratio: float) -> None:
        self._retention.policy.note_disk(rank, size_ratio)

    @_costs_only_hits
    def note_reset(self) -> None:
        self._retention.pool_emptied()

    @_costs_only_hits
    def note_gpu_reset(self) -> None:
        self._retention.gpu_emptied()

    @_costs_only_hits
    def finished(
        self, context: RequestContext, table: BlockTable, is_reusable: bool
    ) -> LossFound | None:
        """Tells of a request whose last store is planned, and returns a refill, if one is due.

        Without ``is_reusable``, none of its KV could have been restored.
        """
        if context.epoch != self._core.epoch:
            return None
        request = context.source
        # A hybrid's pool may have had the prompt, but no state where the next one leaves it.
        found: float = max(request.shared_prefix_boundary, 0 if is_reusable else request.num_tokens)
        if limits_loads(request):
            found = math.inf
        ending = Ending(
            table,
            request.num_prompt_tokens,
            request.num_computed_tokens,
            request.num_preemptions > 0,
            found,
            context.is_admitted,
        )
        return self._gpu.refill(self._retention.finished(context, ending))

    @_costs_only_hits
    def lost(self, loss: RankLoss) -> LossFound | None:
        """Returns an event that stores again what a rank has reported missing, if any."""
        proposal = self._retention.lost(loss.check_id, loss.hash_indexes)
        return self._gpu.refill(proposal, may_defer=True)

    @_costs_only_hits
    def found(self, finds: RankFinds) -> None:
        if (context := self._core.requests.get(finds.request_id)) is not None:
            self._retention.found(context, finds.rank, finds.hash_indexes, finds.end)

    @_costs_only_hits
    def add_refreshes(self, message: StepMetadata, computes: bool, starts_requests: bool) -> None:
        """Adds the refreshes that go with a message's transfers. Call it once per step."""
        self._retention.step(has_transfers=bool(self._core.leases))
        waits = self._timing.puts_off(message, computes=computes, starts_requests=starts_requests)
        if not waits and (refreshes := self._retention.take_refreshes()):
            message.refreshes = [*map(_plan_of, refreshes)]


def _gpu_tokens(request: RequestContext) -> int:
    """Returns the end of the blocks that a starting request may have got from the GPU."""
    # A load that began after the lookup's first token has left out blocks of the GPU, too.
    has_more = request.load_begin_tokens > request.local_tokens
    # vLLM does not tell the lookup of a hit's end inside a block.
    has_more |= request.hit_end_tokens < request.planned_tokens
    return request.planned_tokens if has_more else request.local_tokens


def _plan_of(refresh: Refresh) -> RefreshPlan:
    hashes = refresh.hashes
    return RefreshPlan(
        refresh.request_id,
        refresh.use.value,
        len(hashes[0]) if hashes else 0,
        b"".join(hashes),
        refresh.ranges if hashes else [],
        refresh.priority,
        refresh.check_id,
        refresh.tail_counts,
        refresh.is_renewal,
        pack_ids(refresh.hash_indexes) if refresh.hash_indexes else b"",
        refresh.ignores_disk,
    )
