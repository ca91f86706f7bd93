# SPDX-License-Identifier: Apache-2.0
"""Tells the pool which prefixes requests use, and stores again what it has lost of them.

A *check* is a refresh for which the workers report the blocks that the pool lacks. A *refill*
stores these blocks again from the GPU. A *renewal* repeats the hold of a waiting request.
contributing/internals.md explains the refreshes of a request, and the exclusive mode.
"""

import itertools
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, TypeAlias

import attrs

from umbp.backends.base import PrefixUse
from umbp.connector.kv.groups import GroupRules
from umbp.connector.metadata import (
    DiskSpeed,
    HashRange,
    RankFinds,
    RankLoss,
    RefreshPlan,
    pack_ids,
)
from umbp.connector.scheduler.retention.lazy import LazyStores
from umbp.connector.scheduler.retention.policy import PoolBlocks, RetentionPolicy
from umbp.connector.scheduler.retention.renewals import HeldPrefix
from umbp.connector.scheduler.retention.thrashing import ThrashingGuard
from umbp.connector.scheduler.views import BlockTable, Request
from umbp.fsm import (
    Core,
    HoldNarrowed,
    LeaseKind,
    LeasePart,
    LossFound,
    Occasion,
    RefreshPrefix,
    RequestContext,
    TransferLease,
)
from umbp.fsm.refreshes import KEYS_PER_STEP, PER_STEP
from umbp.retention.learning import Queued

logger = logging.getLogger(__name__)

_CHECK_LIFETIME_S: Final = 5.0
"""For how many seconds after a refresh umbp accepts the workers' reports of its missing blocks. The
next such refresh discards those that are older, and a reset discards all."""

_Blocks: TypeAlias = Sequence[Sequence[Any]]
"""A request's ``KVCacheBlock`` objects, for each group."""


@attrs.define(eq=False)
class _Admitted:
    """What the planner keeps about a request from its start until its last refresh.

    Attributes:
        resumed_tokens: Where the request began to compute.
        queued: When it waited in vLLM's queue.
        priority: The priority of its prompt. None until the request ends.
        number: The value of ``RetentionPolicy.now`` at its end.
        is_evict_first: Whether it ended in the exclusive mode. The GPU then keeps its blocks, and
            the pool evicts its copies of them first.
    """

    resumed_tokens: int
    queued: Queued
    priority: float | None = None
    number: int = 0
    is_evict_first: bool = False


@attrs.define(eq=False)
class _CheckedRefresh:
    """An open check: a refresh for which workers may report blocks that the pool lacks.

    Only losses within the request's first ``end_tokens`` count. umbp stores them again from
    ``blocks``, the request's GPU blocks, unless that is None. The check may be discarded after
    ``deadline_s``.
    """

    context: RequestContext
    admitted: _Admitted
    plan: RefreshPlan
    blocks: _Blocks | None
    end_tokens: int
    deadline_s: float


class RefreshPlanner:
    """Builds each step's refreshes, which tell the pool in which order to evict prefixes.

    The core says when a request needs a refresh, and ``RetentionPolicy`` gives the priorities. The
    planner chooses the hashes, and plans a store of the blocks that workers then find missing.

    Attributes:
        is_exclusive: Whether the pool evicts its copies of GPU blocks first.
        has_skipped_decode_kv: Whether ``stores_decode_kv`` has ever returned False.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        core: Core,
        rules: GroupRules,
        block_pool: Any,
        *,
        lazy: LazyStores | None,
        pool_blocks: PoolBlocks,
        clock: Callable[[], float],
    ) -> None:
        self._core = core
        self._rules = rules
        self._pool = block_pool
        self._lazy = lazy
        self._clock = clock
        self._epoch = core.epoch
        per_unit = core.limits.blocks_per_unit
        self._policy = RetentionPolicy(rules, block_pool, lazy, pool_blocks, per_unit)
        self.is_exclusive = self.has_skipped_decode_kv = False
        self._full = [group for group in rules.groups if group.needs_all_blocks]
        self._tail_counts = rules.tail_counts()
        self._plans: list[RefreshPlan] = []
        self._admitted: dict[RequestContext, _Admitted] = {}
        # The numbers of the requests that have ended, but still wait for their last refresh.
        self._ending: set[int] = set()
        # ``RetentionPolicy.now`` when each hold began.
        self._arrivals: dict[RequestContext, int] = {}
        # The generation and the beginning of the last hold that ended. A request's hold ends just
        # before the request starts, so ``_admit`` finds its time in the queue here.
        self._released = -1, 0
        self._checks: dict[int, _CheckedRefresh] = {}
        self._new_checks: list[_CheckedRefresh] = []
        self._thrashing = ThrashingGuard(core, rules, self._policy, self._defers)
        # What the pool has of each held prefix. Empty unless hits may end inside blocks.
        self._held: dict[RequestContext, HeldPrefix] = {}
        # The holds that lack objects which were stored since the last step.
        self._outdated: dict[RequestContext, None] = {}

    # ------------------------------------------------------------ from a request's wait to its end

    def stores_decode_kv(self) -> bool:
        """Returns whether to store the decode KV of a new request. Logs the first refusal."""
        self._follow_epoch()
        keeps = self._policy.stores_decode_kv()
        if not (keeps or self.has_skipped_decode_kv):
            self.has_skipped_decode_kv = True
            logger.info(
                "decode KV is reused too rarely for its room in the pool, as with reasoning models "
                "or documents, so umbp stores it only while it is reused enough"
            )
        return keeps

    def finished(
        self, context: RequestContext, table: BlockTable, *, is_reusable: bool = True
    ) -> None:
        """Gives a finished request its priority, and updates the exclusive mode.

        The priority is sent later, with the request's last refresh. In the exclusive mode, the
        request's blocks also get deferred stores. Without ``is_reusable``, none of its KV could
        have been restored, so its miss does not count against the pool. Call this after the
        request's last store is planned.
        """
        self._follow_epoch()
        request = context.source
        if not self._core.limits.refreshes or context.epoch != self._epoch:
            return
        if context not in self._admitted and not context.is_admitted:
            return
        # A request with a synchronous load may end before the core hears of the load's end.
        admitted = self._admitted.get(context) or self._admit(context)
        found = admitted.resumed_tokens if is_reusable else request.num_tokens
        admitted.priority = self._policy.observe(context, table, admitted.queued, found)
        if self._core.refreshes.queue.is_urgent(context):
            # However much the others reuse, LRU would keep this prompt longer than theirs.
            admitted.priority = self._policy.now
        self._ending.discard(admitted.number)
        admitted.number = self._policy.now
        self._ending.add(admitted.number)
        self._choose_mode()
        admitted.is_evict_first = self._defer_again(context, table)
        self._policy.rank_blocks(table, context.local_tokens, admitted.priority)

    def refresh(self, command: RefreshPrefix) -> None:
        """Plans the refresh that the core asks for when a request waits, starts, runs or ends.

        ``take_plans`` returns it later. ``RELEASED`` plans a refresh without keys, which ends a
        hold.
        """
        self._follow_epoch()
        context = command.request
        match command.occasion:
            case Occasion.STARTED:
                self._start(context)
            case Occasion.ENDED if context in self._admitted:
                admitted, was_given_up = (
                    self._admitted.pop(context),
                    self._thrashing.forget(context),
                )
                plan = self._end(context, admitted)
                if plan and self._thrashing.competes_with_holds() and not was_given_up:
                    blocks = self._rules.blocks_of(context.request_id)
                    self._watch(context, admitted, plan, context.planned_tokens, blocks)
            case Occasion.WAITING:
                self._begin_hold(context)
            case Occasion.RENEWED:
                self._renew_hold(context)
            case Occasion.ADVANCED:
                hold = self._renew_hold if context in self._arrivals else self._begin_hold
                hold(context).priority = 1
            case Occasion.RELEASED:
                self._held.pop(context, None)
                self._outdated.pop(context, None)
                self._released = context.generation, self._arrivals.pop(context, self._policy.now)
                self._plan(context.source, PrefixUse.RUNNING, [])
            case Occasion.RUNNING:
                self._refresh_running(context, self._admitted[context])

    def take_plans(self) -> list[RefreshPlan]:
        """Returns and clears the planned refreshes. Call this after a step's stores are planned.

        First repeats the holds of waiting requests whose prefixes have just got new objects.
        """
        self._follow_epoch()
        while self._new_checks:
            self._skip_open_stores(self._new_checks.pop())
        if self._outdated:
            self._hold_outdated()
        plans, self._plans = self._plans, []
        return plans + self._policy.take_plans(self._ending)

    def stored(self, lease: TransferLease) -> None:
        """Has the policy count a new store's blocks of recurrent state and of sliding windows."""
        self._policy.count_store(lease.parts)

    def found(self, finds: RankFinds) -> HoldNarrowed | None:
        """Records which objects a worker has found of a waiting request's prefix.

        Returns an event for the core if that changes how many keys the hold's next renewal names.
        """
        context = self._core.requests.get(finds.request_id)
        if context is None or (held := self._held.get(context)) is None:
            return None
        held.note(finds)
        if (keys := held.key_count()) == self._core.refreshes.held[context].keys:
            return None
        return HoldNarrowed(finds.request_id, keys)

    def _admit(self, context: RequestContext) -> _Admitted:
        """Creates and returns the record of a request that begins to compute."""
        now, (generation, arrived) = self._policy.now, self._released
        queued = Queued(arrived if generation == context.generation else now, now)
        admitted = self._admitted[context] = _Admitted(context.planned_tokens, queued)
        self._thrashing.forget(context)
        return admitted

    def _start(self, context: RequestContext) -> None:
        """Records that a request starts, and plans a refresh of its hit on the GPU, if any.

        Usually the workers then report which of these blocks the pool lacks. If the pool is
        exclusive, the hit's blocks get deferred stores instead, and the pool evicts its copies
        first.
        """
        admitted = self._admit(context)
        if self.is_exclusive or context.planned_tokens:
            self._choose_mode()
        if self.is_exclusive and context.planned_tokens:
            blocks = self._rules.blocks_of(context.request_id)
            if self._defer_again(context, [[one.block_id for one in row] for row in blocks]):
                self._plan_evict_first(context)
                return
        # A load that began after the lookup's first token has left out blocks of the GPU, too.
        has_more = context.load_begin_tokens > context.local_tokens
        # vLLM does not tell the lookup of a hit's end inside a block.
        has_more |= context.hit_end_tokens < context.planned_tokens
        on_gpu = context.planned_tokens if has_more else context.local_tokens
        end = min(on_gpu, context.planned_tokens)
        if end:
            ranges = self._rules.used_ranges(end, end)
            plan = self._plan(context.source, PrefixUse.RUNNING, ranges)
            self._check(context, admitted, plan, on_gpu, self._rules.blocks_of(context.request_id))

    def _refresh_running(self, context: RequestContext, admitted: _Admitted) -> None:
        """Refreshes the blocks of a long-running request, and has workers report the missing ones.

        Leaves out full attention if the pool is exclusive or thrashing.
        """
        hashed = len(context.source.block_hashes) * self._rules.hash_tokens
        end = min(context.planned_tokens, hashed)
        ranges = self._rules.used_ranges(min(admitted.resumed_tokens, end), end)
        if self._thrashing.gives_up(context) or self.is_exclusive:
            # Blocks of full attention are stored again after the request's end.
            ranges = [one for one in ranges if all(one[0] != full.index for full in self._full)]
        if end and ranges:
            plan = self._plan(context.source, PrefixUse.RUNNING, ranges)
            self._watch(context, admitted, plan, end, self._rules.blocks_of(context.request_id))

    def _end(self, context: RequestContext, admitted: _Admitted) -> RefreshPlan | None:
        """Plans a finished request's last refreshes, which give its blocks their priority.

        If it ended in the exclusive mode, the pool will evict its blocks of full attention first.
        Returns the refresh with the priority, or None if there is none.
        """
        if admitted.priority is None:
            return None
        self._ending.discard(admitted.number)
        request, rules, plan = context.source, self._rules, None
        if not (admitted.is_evict_first and rules.is_simple):
            end = len(request.block_hashes) * rules.hash_tokens
            ranges = rules.used_ranges(admitted.resumed_tokens, end)
            plan = self._plan(request, PrefixUse.IDLE, ranges)
            plan.priority = admitted.priority
        if admitted.is_evict_first:
            self._plan_still_evict_first(context)
        return plan

    def _hold(self, request: Request) -> RefreshPlan:
        """Plans and returns a hold, which has the pool evict a waiting request's prefix last."""
        end = len(request.block_hashes) * self._rules.hash_tokens
        plan = self._plan(request, PrefixUse.WAITING, self._rules.used_ranges(0, end))
        if self._rules.is_fine:
            plan.hash_indexes = pack_ids(range(len(request.block_hashes)))
        return plan

    def _begin_hold(self, context: RequestContext) -> RefreshPlan:
        """Plans and returns a waiting request's first hold, and records when its wait began."""
        self._arrivals[context] = self._policy.now
        if self._rules.is_fine:
            others = (one.source.block_hashes for one in self._admitted)
            self._held[context] = HeldPrefix(self._rules, context.source.block_hashes, others)
        return self._hold(context.source)

    def _renew_hold(self, context: RequestContext) -> RefreshPlan:
        """Plans and returns a repeat of a hold, with fewer hashes if ``HeldPrefix`` allows."""
        held, hashes = self._held.get(context), context.source.block_hashes
        if held is None or not held.is_known(len(hashes)):
            plan = self._hold(context.source)
        else:
            hash_indexes, ranges = held.renew()
            named = [hashes[at] for at in hash_indexes]
            plan = RefreshPlan.of(context.request_id, PrefixUse.WAITING, named, ranges)
            plan.tail_counts, plan.hash_indexes = self._tail_counts, pack_ids(hash_indexes)
            self._plans.append(plan)
        plan.is_renewal = True
        return plan

    def _hold_outdated(self) -> None:
        """Repeats the holds whose prefixes have got new objects from deferred stores.

        Repeats the first, and up to ``PER_STEP`` in all while the step stays below
        ``KEYS_PER_STEP`` keys. The others are left to their regular renewals.
        """
        ranges = (one for plan in self._plans for one in plan.ranges)
        room_keys = KEYS_PER_STEP - sum(len(range(*bounds)) for _, *bounds in ranges)
        for turn, context in enumerate(itertools.islice(self._outdated, PER_STEP)):
            room_keys -= math.ceil(len(context.source.block_hashes) * self._rules.keys_per_unit)
            if not turn or room_keys > 0:
                self._hold(context.source)
        self._outdated.clear()

    def _plan(self, request: Request, use: PrefixUse, ranges: list[HashRange]) -> RefreshPlan:
        """Adds a refresh of ranges of a request's hashes to the step's plans, and returns it."""
        hashes = request.block_hashes[: max((stop for _, _, stop, _ in ranges), default=0)]
        plan = RefreshPlan.of(request.request_id, use, hashes, ranges)
        plan.tail_counts = self._tail_counts
        self._plans.append(plan)
        return plan

    def _follow_epoch(self) -> None:
        """After a reset of the pool, forgets requests, checks and unsent refreshes of keys."""
        if self._epoch == self._core.epoch:
            return
        self._epoch = self._core.epoch
        for outdated in (self._admitted, self._checks, self._ending, self._outdated):
            outdated.clear()
        self._thrashing.end_epoch()
        # Plans without keys end a hold.
        self._plans = [plan for plan in self._plans if not plan.ranges]
        self._policy.reset()
        self._choose_mode()

    # ------------------------------------------------------------ blocks that the pool has lost

    def _check(
        self,
        context: RequestContext,
        admitted: _Admitted,
        plan: RefreshPlan,
        end_tokens: int,
        blocks: _Blocks | None,
    ) -> None:
        """Makes ``plan`` a check: asks the workers to report which of its blocks the pool lacks.

        ``lost`` stores those within the first ``end_tokens`` again, from ``blocks``. A request that
        may store nothing gets no check. Also discards expired checks, and cancels the prefix's
        deferred stores if umbp no longer defers.
        """
        now_s = self._clock()
        late = itertools.takewhile(lambda one: one.deadline_s < now_s, self._checks.values())
        for check in list(late):
            del self._checks[check.plan.check_id]
            self._thrashing.unwatch(check.plan.check_id)
        end = min(end_tokens, context.store_end_tokens)
        if end and not context.skips_stores:
            plan.check_id, plan.ignores_disk = context.generation, self._policy.is_disk_slow
            check = _CheckedRefresh(context, admitted, plan, blocks, end, now_s + _CHECK_LIFETIME_S)
            self._checks.pop(plan.check_id, None)  # The earliest deadline comes first.
            self._checks[plan.check_id] = check
            self._new_checks.append(check)
            if (
                self._lazy is not None
                and self._lazy.has_deferred
                and not (self._lazy.defers or self.is_exclusive)
            ):
                # The refill takes over. A hot prefix would otherwise stay deferred for ever.
                hashes = context.source.block_hashes[: end // self._rules.hash_tokens]
                self._lazy.cancel(hashes, self._full)

    def _skip_open_stores(self, check: _CheckedRefresh) -> None:
        """Keeps blocks whose store is still open from counting as lost when workers report them.

        It lowers ``check.end_tokens`` to where an open store of the same prefix begins.
        """
        hashes = check.context.source.block_hashes
        for lease in self._core.leases.values():
            # A refill has no range of tokens. ``_refill_parts`` leaves out its blocks.
            if lease.kind is LeaseKind.STORE and lease.request is not None:
                begin = lease.begin_tokens
                at = slice(begin // self._rules.hash_tokens, begin // self._rules.hash_tokens + 1)
                if begin < check.end_tokens and hashes[at] == lease.source.block_hashes[at]:
                    check.end_tokens = begin

    def lost(self, loss: RankLoss) -> LossFound | None:
        """Returns an event that makes the core store the blocks which a rank has reported missing.

        Only blocks that vLLM still caches are stored. Returns None if there are none, or if umbp
        defers their stores instead. The loss may also show that the pool is thrashing.
        """
        self._follow_epoch()
        check = self._checks.get(loss.check_id)
        if check is None or check.context.skips_stores:
            return None
        self._thrashing.note_loss(loss, check.end_tokens)
        if check.blocks is None:
            return None
        if self._lazy is not None and self._lazy.defers:
            room = self._pool.num_gpu_blocks
            self._lazy.defer(self._refill_parts(check, check.blocks, loss.hash_indexes, room))
            return None
        room = self._core.refill_room()
        parts = tuple(self._refill_parts(check, check.blocks, loss.hash_indexes, room))
        return LossFound(parts, check.context.source) if parts else None

    def _refill_parts(
        self,
        check: _CheckedRefresh,
        blocks: _Blocks,
        wanted: Mapping[int, Sequence[int]],
        room: int,
    ) -> Iterator[LeasePart]:
        """Yields, by group, up to ``room`` of the missing blocks that can be stored from the GPU.

        ``wanted`` has the hash indexes of the missing blocks, by group. Leaves out the blocks
        beyond the check's end, those that vLLM no longer caches, and those that a refill or a
        deferred store is copying.
        """
        # Several ranks and requests may report the same loss.
        storing = {
            block_id
            for lease in self._core.leases.values()
            if lease.request is None
            for part in lease.parts
            for block_id in part.block_ids
        }
        hashes, end = check.context.source.block_hashes, check.end_tokens // self._rules.hash_tokens
        for group in self._rules.groups:
            hash_indexes = [at for at in wanted.get(group.index, ()) if at < end]
            cached = [*self._rules.cached_blocks(group, hashes, blocks[group.index], hash_indexes)]
            if end - 1 in hash_indexes and (
                tail := self._rules.cached_tail(group, hashes, end - 1)
            ):
                cached.append((end - 1, tail))
            found = [(at, block_id) for at, block_id in cached if block_id not in storing][:room]
            if found:
                room -= len(found)
                yield LeasePart(
                    group.index,
                    [hashes[at] for at, _ in found],
                    [block_id for _, block_id in found],
                    self._rules.parent_hash(group, hashes, found[0][0]),
                )

    def refilled(self, lease: TransferLease) -> None:
        """Repeats a request's last refresh after a store of its lost blocks has ended.

        That gives the new objects the request's priority. Does nothing if the last refresh is still
        to come.
        """
        self._follow_epoch()
        for check in self._checks.values():
            if check.context.source is lease.source and check.context not in self._admitted:
                self._end(check.context, check.admitted)

    # ------------------------------------------------------------ a thrashing pool

    def store_again(self, context: RequestContext) -> LossFound | None:
        """Returns an event that stores a finished request's whole prompt, if the pool is thrashing.

        Such a pool was allowed to evict the prompt while the request ran. It copies only the blocks
        that it lacks. Returns None if there is nothing to store. Call this after ``finished``.
        """
        admitted = self._admitted.get(context)
        if admitted is None or admitted.is_evict_first or not self._thrashing.gives_up(context):
            return None
        if not self._core.may_store_again(context):
            return None
        end = context.planned_tokens
        ranges = [self._rules.block_ends(group, end) for group in self._full]
        # The last window may begin in an earlier turn, and then no other store has all of it.
        last = end - end % max(group.block_tokens for group in self._rules.groups)
        windows = {
            one.index for one in self._rules.groups if not (one.needs_all_blocks or one.is_state)
        }
        ranges += (one for one in self._rules.used_ranges(last, last) if one[0] in windows)
        plan = self._plan(context.source, PrefixUse.RUNNING, ranges)
        # All blocks are stored now, so this check only says whether the pool is still thrashing.
        if (check := self._watch(context, admitted, plan, end, None)) is None:
            return None
        hash_indexes = {index: range(*bounds) for index, *bounds in ranges}
        blocks = self._rules.blocks_of(context.request_id)
        parts = tuple(self._refill_parts(check, blocks, hash_indexes, self._core.refill_room()))
        return LossFound(parts, context.source) if parts else None

    def _watch(
        self,
        context: RequestContext,
        admitted: _Admitted,
        plan: RefreshPlan,
        end_tokens: int,
        blocks: _Blocks | None,
    ) -> _CheckedRefresh | None:
        """Asks workers which blocks of ``plan`` the pool lacks. A loss may then count as thrashing.

        Otherwise acts like ``_check``. Returns the record of this question, or None if the request
        may store nothing.
        """
        self._check(context, admitted, plan, end_tokens, blocks)
        if not plan.check_id:
            return None
        self._thrashing.watch(plan.check_id)
        return self._checks[plan.check_id]

    def _defers(self) -> bool:
        """Returns whether blocks get deferred stores: with lazy offload, or while exclusive."""
        return self.is_exclusive or (self._lazy is not None and self._lazy.defers)

    # ------------------------------------------------------------ the exclusive mode

    def cache_emptied(self) -> None:
        """Stops the pool from evicting its copies of GPU blocks first.

        Call this after a reset of vLLM's cache. They are now the only copies, so this ends the
        exclusive mode and gives their priorities back.
        """
        self._follow_epoch()
        self._policy.reset_gpu()
        self._choose_mode()
        for admitted in self._admitted.values():
            admitted.is_evict_first = False

    def note_disk(self, speed: DiskSpeed) -> None:
        """Passes a worker's report on its disk to the policy, which counts the disk's capacity."""
        self._policy.note_disk(speed)

    def note_disk_reads(self, *, are_slow: bool) -> None:
        """Sets whether the disk is too slow to read, so that host memory must keep prompts, too."""
        self._policy.is_disk_slow = are_slow

    def _choose_mode(self) -> None:
        self.is_exclusive = self._policy.choose()

    def _defer_again(self, context: RequestContext, table: Sequence[Sequence[int]]) -> bool:
        """Defers new stores of a request's blocks of full attention, if the pool is exclusive.

        Such a pool evicts its copies of GPU blocks first, so umbp stores the blocks again before
        vLLM reuses them. Returns whether any store was deferred.
        """
        if self._lazy is None or not self.is_exclusive or not self._core.may_store_again(context):
            return False
        parts = self._rules.filled_parts(
            context.source.block_hashes, table, 0, context.planned_tokens, self._full
        )
        self._lazy.defer(parts)
        return bool(parts)

    def _plan_evict_first(self, context: RequestContext) -> None:
        """Plans a refresh that has the pool evict a request's blocks of full attention first."""
        ranges = [self._rules.block_ends(group, context.planned_tokens) for group in self._full]
        self._plan(context.source, PrefixUse.SPARE, ranges)

    def _plan_still_evict_first(self, context: RequestContext) -> None:
        """Like ``_plan_evict_first``, but only for the blocks whose deferred store has not begun.

        The others were stored again since the request's end, and the GPU may have lost them.
        """
        assert self._lazy is not None
        for group in self._full:
            index, *bounds = self._rules.block_ends(group, context.planned_tokens)
            hashes = self._lazy.still_deferred(context.source.block_hashes[slice(*bounds)], group)
            ranges = [(index, 0, len(hashes), 1)]
            self._plans.append(RefreshPlan.of(context.request_id, PrefixUse.SPARE, hashes, ranges))

    def store_ended(self, lease: TransferLease) -> None:
        """Has an undersized pool evict a running request's new blocks first, after their store.

        They were stored only for the disk, and stay until it has them. Like all other blocks on
        the GPU, they get deferred stores.
        """
        self._follow_epoch()
        context = lease.request
        if self._lazy is None or context is None or lease.failed or not self._policy.is_undersized:
            return
        admitted = self._admitted.get(context)
        if admitted and admitted.priority is None and self._core.may_store_again(context):
            self._lazy.defer(lease.parts)
            for part in lease.parts:
                hashes = part.block_hashes
                ranges = [(part.group_index, 0, len(hashes), 1)]
                self._plans.append(
                    RefreshPlan.of(context.request_id, PrefixUse.SPARE, hashes, ranges)
                )

    def offloaded(self, lease: TransferLease) -> None:
        """Gives blocks the priority of their last request, after their deferred store has ended.

        If a waiting request needs these blocks, its hold is repeated, so that it covers them, too.
        """
        self._follow_epoch()
        if lease.epoch != self._epoch or not self._core.limits.refreshes:
            return
        for part in lease.parts:
            for plan, first_hash, hash_index in self._policy.refreshes(part):
                self._plans.append(plan)
                for context in self._core.refreshes.held:
                    if first_hash in context.source.block_hashes[hash_index : hash_index + 1]:
                        # A hold covers only the objects that the pool had at the time.
                        self._outdated[context] = None
