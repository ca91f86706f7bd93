# SPDX-License-Identifier: Apache-2.0
"""Finds the waiting requests whose prefix is lost. ``fsm/giving_way.py`` says what follows."""

import attrs

from umbp.connector.scheduler import facts
from umbp.connector.scheduler.capacity_misses import CapacityMisses
from umbp.connector.scheduler.driver import CoreDriver
from umbp.connector.scheduler.rates import PrefillTimes
from umbp.fsm import PrefixLost, RequestContext
from umbp.fsm.disk_reads import DiskReads
from umbp.fsm.giving_way import LOST_SHARE
from umbp.fsm.queue_pass import Inquiry


@attrs.frozen(eq=False)
class LostPrefixes:
    """Compares a request's lookup with the history of earlier prompts. ``share`` scales waits."""

    _driver: CoreDriver
    _misses: CapacityMisses
    _prefill: PrefillTimes
    _reads: DiskReads | None
    _share: float

    def find(self, inquiry: Inquiry) -> None:
        """Gives the core ``PrefixLost`` if much of a prompt has had KV, and has none now."""
        context, request = inquiry.request, inquiry.source
        # A lookup that was skipped or has failed says nothing about the pool.
        if context.hit is None or not self._prefill.is_known:
            return
        found = max(context.hit_end_tokens, inquiry.whole_tokens)
        if self._reads is not None:
            found += self._reads.left_of(context)
        tokens, least = request.num_tokens, found + int(LOST_SHARE * request.num_tokens)
        if least >= tokens or facts.limits_loads(request):
            return
        known, _ = self._misses.known_tokens(context, context.epoch, least, tokens)
        if known > least:
            core, prefill_s = self._driver.core, self._prefill.predict_s
            wait_s = core.queue.way.longest_wait_s(
                context, core.requests.values(), self._share, prefill_s, self._last_hash
            )
            self._driver.give(PrefixLost(context.request_id, known - found, wait_s))

    def _last_hash(self, context: RequestContext, tokens: int) -> tuple[bytes, ...]:
        """Returns the hash that ends a request's first ``tokens``, or none if it has no such."""
        count = tokens // self._driver.core.limits.hash_tokens
        return tuple(context.source.block_hashes[count - 1 : count])
