# SPDX-License-Identifier: Apache-2.0
"""Finds the waiting requests that lack much of their KV, and how much of that is lost.

The row ``lost_prefix`` in ``fsm/waits.py`` says what follows.
"""

import attrs

from umbp.connector.scheduler import facts
from umbp.connector.scheduler.capacity_misses import CapacityMisses
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.rates import PrefillTimes
from umbp.fsm import PrefixMissed, RequestContext
from umbp.fsm.aside_limits import MISSING_SHARE, AsideLimits
from umbp.fsm.disk_reads import DiskReads
from umbp.fsm.queue_pass import Inquiry


@attrs.define(eq=False, slots=False)
class LostPrefixes:
    """Compares a request's lookup with the history of earlier prompts. ``share`` scales waits."""

    _driver: CoreDriver
    _misses: CapacityMisses
    _prefill: PrefillTimes
    _reads: DiskReads | None
    _share: float

    def __attrs_post_init__(self) -> None:
        core = self._driver.core
        self._limits = AsideLimits(core, self._share, self._prefill.predict_s, self._last_hash)

    def find(self, inquiry: Inquiry) -> None:
        """Gives the core ``PrefixMissed`` if a prefix is lost, or if a new prompt must not pass.

        For a cached request that may pass, it finds what its hit saves.
        """
        context, tokens, hit = inquiry.request, inquiry.source.num_tokens, inquiry.hit
        if hit is None:
            return
        begin, is_behind_aside = inquiry.whole_tokens, inquiry.facts.is_behind_aside
        found = begin + hit + (self._reads.left_of(context) if self._reads is not None else 0)
        least = found + int(MISSING_SHARE * tokens)
        if least >= tokens:
            if hit and is_behind_aside:
                inquiry.facts.saved_s = self._prefill.predict_s(begin, begin + hit)
            return
        lost_tokens = 0
        # A lookup that was skipped or has failed says nothing about the pool.
        is_known = context.hit is not None and self._prefill.is_known
        if is_known and not facts.limits_loads(inquiry.source):
            known, _ = self._misses.known_tokens(context, context.epoch, least, tokens)
            lost_tokens = known - found if known > least else 0
        if lost_tokens or is_behind_aside:
            until_s = self._limits.until_s(context, tokens, inquiry.now_s, is_lost=lost_tokens > 0)
            self._driver.give(PrefixMissed(context.request_id, lost_tokens, until_s))

    def finished(self, context: RequestContext) -> None:
        """Records that a request has ended, with an answer or without."""
        request = context.source
        if request.num_tokens > request.num_prompt_tokens:
            self._limits.note_answer(context, request.num_prompt_tokens)

    def _last_hash(self, context: RequestContext, tokens: int) -> tuple[bytes, ...]:
        """Returns the hash that ends a request's first ``tokens``, or none if it has no such."""
        count = tokens // self._driver.core.limits.hash_tokens
        return tuple(context.source.block_hashes[count - 1 : count])
