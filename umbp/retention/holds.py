# SPDX-License-Identifier: Apache-2.0
"""Proposes the *holds*: refreshes that have the pool evict a waiting request's prefix last."""

import itertools
import math
from collections.abc import Iterable, Sequence

from umbp.prefix_use import PrefixUse
from umbp.retention.engine import PrefixRules
from umbp.retention.proposals import Refresh, UnsentRefreshes
from umbp.retention.records import Record
from umbp.retention.refreshes import KEYS_PER_STEP, PER_STEP
from umbp.retention.renewals import HeldPrefix


class Holds:
    """Chooses the hashes of each hold and renewal. ``Refreshes`` says when they are due."""

    def __init__(self, rules: PrefixRules, unsent: UnsentRefreshes) -> None:
        self._rules = rules
        self._unsent = unsent
        # The holds that lack objects which were stored since the last step.
        self._outdated: dict[Record, None] = {}

    def begin(self, record: Record, storing: Iterable[Record]) -> Refresh:
        """Proposes a request's first hold. Stores of the requests in ``storing`` may still come."""
        if self._rules.is_fine and record.hold is not None:
            others = (one.request.source.block_hashes for one in storing)
            record.hold.prefix = HeldPrefix(self._rules, record.request.source.block_hashes, others)
        return self._hold_all(record)

    def renew(self, record: Record) -> Refresh:
        """Proposes a repeat of a hold, with fewer hashes if ``HeldPrefix`` allows."""
        request, held = record.request, record.hold.prefix if record.hold else None
        hashes = request.source.block_hashes
        if held is None or not held.is_known(len(hashes)):
            refresh = self._hold_all(record)
        else:
            hash_indexes, ranges = held.renew()
            named = [hashes[at] for at in hash_indexes]
            refresh = self._unsent.propose(request, PrefixUse.WAITING, ranges, named)
            refresh.hash_indexes = hash_indexes
        refresh.is_renewal = True
        return refresh

    def end(self, record: Record) -> None:
        """Proposes a refresh without keys, which ends a hold."""
        self._outdated.pop(record, None)
        self._unsent.propose(record.request, PrefixUse.RUNNING, [], ())

    def note_stored(self, held: Sequence[Record], block_hash: bytes, hash_index: int) -> None:
        """Marks the holds that need a block which a deferred store has just brought.

        A hold covers only the objects that the pool had at the time.
        """
        for record in held:
            if block_hash in record.request.source.block_hashes[hash_index : hash_index + 1]:
                self._outdated[record] = None

    def repeat_outdated(self) -> None:
        """Proposes the marked holds again.

        Repeats the first, and up to ``PER_STEP`` in all while the step stays below
        ``KEYS_PER_STEP`` keys. The others are left to their regular renewals.
        """
        if not self._outdated:
            return
        ranges = (one for refresh in self._unsent.refreshes for one in refresh.ranges)
        room_keys = KEYS_PER_STEP - sum(len(range(*bounds)) for _, *bounds in ranges)
        for turn, record in enumerate(itertools.islice(self._outdated, PER_STEP)):
            hash_count = len(record.request.source.block_hashes)
            room_keys -= math.ceil(hash_count * self._rules.keys_per_unit)
            if not turn or room_keys > 0:
                self._hold_all(record)
        self._outdated.clear()

    def reset(self) -> None:
        self._outdated.clear()

    def _hold_all(self, record: Record) -> Refresh:
        rules, hash_count = self._rules, len(record.request.source.block_hashes)
        ranges = rules.used_ranges(0, hash_count * rules.hash_tokens)
        refresh = self._unsent.propose(record.request, PrefixUse.WAITING, ranges)
        if rules.is_fine:
            refresh.hash_indexes = range(hash_count)
        return refresh
