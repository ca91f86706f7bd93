# SPDX-License-Identifier: Apache-2.0
"""Finds out why a request gets no more tokens from umbp, and writes that to the lookup log.

This module decides nothing, and exists only with option ``explain_lookups``.
"""

import functools
import math
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, get_args

import attrs
import numpy as np

from umbp.backends.base import LookupAnswer, LookupQuestion
from umbp.connector.kv.groups import BoolArray, GroupRules
from umbp.connector.kv.hits import GroupsHit, Hit
from umbp.connector.metadata import RankResult, TransferPlan
from umbp.connector.reporting.lookup_log import LookupLog
from umbp.connector.reporting.miss_cause import MissCause
from umbp.connector.reporting.recent_prompts import RecentPrompts, SeenPrompt
from umbp.connector.scheduler.admission_options import AdmissionOptions
from umbp.connector.scheduler.capacity_misses import CapacityMisses
from umbp.connector.vllm_compat.scheduler import Scheduler
from umbp.fsm import Core, LeaseState, RequestContext, RequestState
from umbp.fsm.counters import Decline

_EPOCHS_KEPT: Final = 8
"""How many recent epochs are searched for a prefix. An older prefix counts as never stored."""

_DROPPED_STORES: Final = ("stores_failed", "tokens_deferred", *get_args(Decline))
"""The core's counters of KV that may not have reached the pool. While all are 0, the pool has got
all KV that the history knows."""


@attrs.frozen(eq=False, kw_only=True)
class LookupResult:
    """What a lookup has found, at each stage from the pool's reply to the hit.

    Attributes:
        limit_tokens: The hit may not end after this position.
        on_gpu: How many first blocks of full attention need no load, by group.
        in_pool: The blocks that the pool has.
        visible: The reply without the blocks that a missed reset may have outdated.
        usable: The visible blocks that have not recently failed to load.
        whole: The hit that the usable blocks give.
        end_tokens: Where the hit ends, without the part that is slow to read from disk.
    """

    question: LookupQuestion
    limit_tokens: int
    on_gpu: Mapping[int, int]
    in_pool: Sequence[BoolArray]
    visible: LookupAnswer
    usable: Sequence[BoolArray]
    whole: Hit
    end_tokens: int


@attrs.define(eq=False, kw_only=True)
class MissExplainer:
    """Logs each lookup with the cause of its miss, and amends the line if the hit goes unused."""

    _log: LookupLog
    _core: Core
    _rules: GroupRules
    _options: AdmissionOptions
    _capacity_misses: CapacityMisses
    _scheduler: Scheduler
    _epochs: deque[int] = attrs.field(factory=lambda: deque(maxlen=_EPOCHS_KEPT), init=False)
    _recent: RecentPrompts = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._recent = RecentPrompts(self._rules.hash_tokens)

    # ------------------------------------------------------------ the lookup

    def skipped(self, context: RequestContext, cause: MissCause) -> None:
        """Logs a request for which umbp does not ask the pool."""
        self._follow_epoch(context)
        if cause is MissCause.GPU_HIT:
            self._compare(context, context.local_tokens)
        self._log.note_skipped(context, _unless_short(cause, context))

    def failed(self, context: RequestContext, reason: str, *, is_screened: bool) -> None:
        """Logs a failed lookup. With ``is_screened``, the cause is that the epoch was unknown."""
        self._follow_epoch(context)
        cause = MissCause.EPOCH_UNKNOWN if is_screened else MissCause.LOOKUP_FAILED
        self._log.note_failed(context, context.local_tokens, cause, reason)

    def dropped(self, context: RequestContext, local_tokens: int) -> None:
        """Logs a lookup that the core has given up."""
        self._follow_epoch(context)
        # A deadline or a skip replaces the answer with a miss. A skip leaves ``answered_s`` at inf.
        is_late = context.state is RequestState.ANSWERED and context.answered_s < math.inf
        cause = MissCause.LOOKUP_TIMEOUT if is_late else MissCause.LOOKUP_CANCELLED
        self._log.note_failed(context, local_tokens, cause, "cancelled before the answer came")

    def found(self, context: RequestContext, result: LookupResult) -> None:
        """Logs a lookup that the pool has answered, with the reason why its hit is not longer."""
        self._follow_epoch(context)
        prompt = self._compare(context, max(context.local_tokens, result.whole.end_tokens))
        self._log.note_found(
            context,
            result.question,
            result.visible,
            rules=self._rules,
            usable=result.usable,
            local_tokens=context.local_tokens,
            end_tokens=result.end_tokens,
            cause=_unless_short(self._why_not_further(context, result, prompt), context),
            left_tokens=max(0, result.whole.end_tokens - result.end_tokens),
            parting=prompt.parting,
        )

    def _compare(self, context: RequestContext, hit_tokens: int) -> SeenPrompt:
        request = context.source
        tokens = request.prompt_token_ids or ()  # Embeddings have none.
        return self._recent.note(context.request_id, tokens, request.block_hashes, hit_tokens)

    def _follow_epoch(self, context: RequestContext) -> None:
        if context.epoch not in self._epochs:
            self._epochs.append(context.epoch)

    def _why_not_further(
        self, context: RequestContext, result: LookupResult, prompt: SeenPrompt
    ) -> MissCause:
        """Returns why a hit is not longer.

        Undoes the filters of ``result`` from the last to the first, until the hit would be longer.
        """
        request, end = context.source, result.end_tokens
        if result.whole.end_tokens > end:
            return MissCause.SLOW_DISK
        search = functools.partial(
            self._rules.hit,
            block_hashes=request.block_hashes,
            local_tokens=context.local_tokens,
            limit_tokens=result.limit_tokens,
            request_tokens=request.num_tokens,
            on_gpu=result.on_gpu,
        )
        if self._options.reusable.fatal_tokens(request) and search(result.usable).end_tokens > end:
            return MissCause.NOT_REUSABLE
        visible = result.visible.present or ()
        for cause, more, fewer in (
            (MissCause.QUARANTINED, visible, result.usable),
            (MissCause.EPOCH_UNKNOWN, result.in_pool, visible),
        ):
            if not all(map(np.array_equal, more, fewer)) and search(more).end_tokens > end:
                return cause
        if search([np.ones_like(mask) for mask in visible]).end_tokens > end:
            return self._why_missing(context, result) or self._why_unknown(context, result, prompt)
        _, cause = self._options.load_limit(self._rules, request, context.local_tokens)
        is_full = cause is MissCause.GPU_HIT and end > context.local_tokens
        return MissCause.FULL_HIT if is_full else cause

    def _why_missing(self, context: RequestContext, result: LookupResult) -> MissCause | None:
        """Returns why the pool lacks the block after a hit, if the history knows that block."""
        capacity_misses, end, limit = self._capacity_misses, result.end_tokens, result.limit_tokens
        resumable, seen = capacity_misses.known_tokens(context, context.epoch, end, limit)
        if resumable > end:
            has_dropped = any(getattr(self._core.counters, name) for name in _DROPPED_STORES)
            is_sure = capacity_misses.sees_all_stores and not has_dropped
            return MissCause.EVICTED if is_sure else MissCause.EVICTED_OR_DROPPED
        for epoch in self._epochs:
            if (
                epoch != context.epoch
                and capacity_misses.known_tokens(context, epoch, end, limit)[0] > end
            ):
                return MissCause.RESET
        if seen > end or (isinstance(result.whole, GroupsHit) and result.whole.shared_tokens > end):
            return MissCause.NO_CHECKPOINT
        return None

    def _why_unknown(
        self, context: RequestContext, result: LookupResult, prompt: SeenPrompt
    ) -> MissCause:
        """Returns why the pool lacks a block that the history lacks, too."""
        capacity_misses, end, limit = self._capacity_misses, result.end_tokens, result.limit_tokens
        # The history learns of a request only when it and its stores have ended.
        next_tokens = min(limit, end + max(group.block_tokens for group in self._rules.groups))
        index = next_tokens // self._rules.hash_tokens - 1
        next_hash = context.source.block_hashes[index : index + 1]
        sharers = [
            one
            for one in (*self._core.requests.values(), *capacity_misses.storing)
            if one.source.block_hashes[index : index + 1] == next_hash
        ]
        if any(one.is_admitted or one.state is RequestState.STORING for one in sharers):
            return MissCause.NOT_STORED_YET
        if prompt.parting is not None:
            return MissCause.PREFIX_CHANGED
        if capacity_misses.lacks_disk:
            return MissCause.DISK_UNAVAILABLE
        is_first = not any(one.source.num_preemptions for one in sharers)
        if is_first and end and 0 < prompt.continued_tokens <= next_tokens:
            return MissCause.NEW_TURN
        is_new = capacity_misses.sees_all() and is_first
        return MissCause.NEVER_STORED if is_new else MissCause.NOT_IN_POOL

    # ------------------------------------------------------------ what becomes of a hit

    def admitted(self, contexts: Iterable[RequestContext]) -> None:
        """Logs the requests that got blocks without their hit. Call it before they start."""
        for context in contexts:
            request = context.source
            begin = max(request.num_computed_tokens, context.local_tokens)
            if context.is_new:
                # vLLM has not asked umbp, or has ignored that the request should wait.
                cause = self._options.why_no_load(request) or self._why_unused(context)
                self.skipped(context, cause)
            elif context.state is RequestState.ANSWERED and context.hit_end_tokens > begin:
                self._log.note_unused_hit(context, self._why_unused(context))

    def _why_unused(self, context: RequestContext) -> MissCause:
        has_other = self._scheduler.sees_queue and self._scheduler.batch.has_other_connector
        if has_other and context.source.num_computed_tokens > context.load_begin_tokens:
            return MissCause.OTHER_CONNECTOR
        return MissCause.HIT_UNUSED

    def refused(self, plans: Iterable[TransferPlan]) -> None:
        """Logs the loads that fail without reaching the pool."""
        for plan in plans:
            if (context := self._core.requests.get(plan.request_id)) is not None:
                self._log.note_unused_hit(context, MissCause.LOAD_NOT_STARTED)

    def job_reported(self, report: RankResult, now_s: float) -> None:
        """Logs an unused hit if ``report`` is the first failure of a load on any rank.

        Call this before the core gets the report.
        """
        load = self._core.loads.get(report.job_id)
        if load is None or load.failed or report.succeeded or report.arriving:
            return
        context = load.request
        if context is None or context.load_job_id != load.job_id:
            return  # The request was preempted, and may have had another lookup since.
        # A pool refuses a job at once, or else drops it unbegun at its deadline.
        is_late = now_s - load.delivered_s > self._core.limits.transfer_timeout_s / 2
        if report.stalled or load.state is LeaseState.STALLED or (is_late and not report.attempted):
            cause = MissCause.LOAD_TIMEOUT
        else:
            cause = MissCause.LOAD_FAILED if load.epoch == self._core.epoch else MissCause.RESET
        reason = f"rank {report.rank}: {report.reason}" if report.reason else ""
        self._log.note_unused_hit(context, cause, reason)


def _unless_short(cause: MissCause, context: RequestContext) -> MissCause:
    """Returns ``cause``, but ``PROMPT_TOO_SHORT`` for a ``GPU_HIT`` of 0 tokens."""
    is_short = cause is MissCause.GPU_HIT and not context.local_tokens
    return MissCause.PROMPT_TOO_SHORT if is_short else cause
