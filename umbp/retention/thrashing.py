# SPDX-License-Identifier: Apache-2.0
"""Detects a *thrashing* pool: one that cannot keep both the waiting and the running prompts.

contributing/internals.md explains why such a pool should keep only the waiting ones.
"""

from collections.abc import Mapping, Sequence
from typing import Final

import attrs

from umbp.retention.checks import Check
from umbp.retention.engine import GpuCache, HashRange, PrefixRules, Request
from umbp.retention.policy import RetentionPolicy
from umbp.retention.records import Run
from umbp.retention.refreshes import Refreshes

THRASHING_REQUESTS: Final = 64
"""For how many finished requests a pool counts as thrashing after it has lost a running prompt."""


@attrs.define(eq=False)
class ThrashingGuard:
    """Lets a pool evict the prompts of running requests, if it cannot keep the waiting ones, too.

    The pool counts as thrashing after it has lost blocks of a running prompt while requests waited.
    ``Retention`` then stops refreshing the full attention of running requests, and stores it again
    when they end.
    """

    _rules: PrefixRules
    _gpu: GpuCache
    _policy: RetentionPolicy
    _refreshes: Refreshes
    _end_number: int = attrs.field(default=0, init=False)

    def competes_with_holds(self) -> bool:
        """Returns whether running prompts compete for the pool with waiting ones.

        They do if a waiting request has a hold, and running prompts are not stored late anyway.
        """
        return bool(self._refreshes.held) and not (self._policy.is_exclusive or self._gpu.defers)

    def note_loss(self, check: Check, hash_indexes: Mapping[int, Sequence[int]]) -> None:
        """Counts the pool as thrashing for a while, if a loss shows an evicted running prompt.

        That needs a watched check, and a lost whole block of full attention, while
        ``competes_with_holds`` is true.
        """
        if not (check.is_watched and self.competes_with_holds()):
            return
        end = check.end_tokens // self._rules.hash_tokens
        for group in self._rules.groups:
            # The pool never had most of the hashes inside blocks.
            step = group.block_tokens // self._rules.hash_tokens
            lost = hash_indexes.get(group.index, ()) if group.needs_all_blocks else ()
            if any(at < end and (at + 1) % step == 0 for at in lost):
                self._end_number = self._policy.now + THRASHING_REQUESTS

    def gives_up(self, request: Request, run: Run) -> bool:
        """Returns whether the pool may evict a running request's prompt until the request ends.

        That is so if the pool is thrashing, and the prompt can be stored again. Once True, the
        result stays True for this run.
        """
        is_thrashing = self._policy.now < self._end_number and self.competes_with_holds()
        if is_thrashing and self._gpu.may_store_again(request):
            run.is_given_up = True
        return run.is_given_up

    def whole_prompt(self, end_tokens: int) -> list[HashRange]:
        """Returns what to store again of a prompt that was given up: attention, and no states."""
        rules, groups = self._rules, self._rules.groups
        ranges = [rules.block_ends(one, end_tokens) for one in groups if one.needs_all_blocks]
        # The last window may begin in an earlier turn, and then no other store has all of it.
        last = end_tokens - end_tokens % max(group.block_tokens for group in groups)
        windows = {one.index for one in groups if not (one.needs_all_blocks or one.is_state)}
        return ranges + [one for one in rules.used_ranges(last, last) if one[0] in windows]
