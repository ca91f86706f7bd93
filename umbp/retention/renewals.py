# SPDX-License-Identifier: Apache-2.0
"""Chooses the hashes that a renewal names, if hits may end inside blocks.

A *renewal* repeats a hold, the refresh that makes the pool evict a waiting request's prefix last. A
pool has an object at very few of the hashes inside blocks, and only the workers can tell at which.
So a hold names all hashes until a worker has reported. Its renewals then name the ends of blocks,
the states and windows found so far, and all hashes of the block in which the stored part ends.
Beyond that block, they name only full attention, which shows whether more has been stored.
"""

import bisect
import math
from collections.abc import Iterable, Sequence
from typing import Final

from umbp.retention.engine import HashRange, PrefixRules

_AWAITING_RENEWALS: Final = 4
"""How many first renewals name all hashes that the prefix shares with a running or ending request,
whose stores may still come. A state that comes later is named one renewal after the attention
blocks before it."""


class HeldPrefix:
    """Tracks what the pool has of a waiting request's prefix, so that renewals name fewer keys.

    A renewal repeats the refresh that makes the pool evict the prefix last. Positions are indexes
    into ``hashes``, the request's block hashes. ``others`` has the block hashes of the requests
    whose stores may still come.
    """

    def __init__(
        self, rules: PrefixRules, hashes: Sequence[bytes], others: Iterable[Sequence[bytes]]
    ) -> None:
        groups = sorted(rules.groups, key=lambda one: not one.needs_all_blocks)
        self._groups = [one.index for one in groups]
        self._leading = [one.index for one in groups if one.needs_all_blocks] or self._groups
        steps = {one.index: one.block_tokens // rules.hash_tokens for one in groups}
        self._step = math.gcd(*(steps[index] for index in self._leading))
        self._block = max(steps.values())
        # With a drafter, attention ends one hash, or even one block, after a state.
        self._drops = int(any(one.drops_unit for one in groups))
        self._count = len(hashes)
        # The last hash is always named, because a pool with a disk recognizes a hold by its last
        # key.
        self._found = set(range(self._count)[-1:])
        # Where the stored part ends on each rank, and the least of its ends since the last renewal.
        self._ends: dict[int, int] = {}
        self._least_end = self._count
        # ``_coming`` counts the leading hashes that other requests may still store.
        self._coming = self._renewals = 0
        for other in others:
            self._coming = _shared_count(hashes, other, self._coming)

    def is_known(self, hash_count: int) -> bool:
        """Returns whether ``renew`` may be used: a worker has reported what the pool has.

        Returns False if the request, which now has ``hash_count`` hashes, has lost some since.
        """
        return bool(self._ends) and hash_count >= self._count

    def note(self, rank: int, hash_indexes: Sequence[int], end: int) -> None:
        """Records at which hashes a rank has states or windows, and where its objects end.

        A hash that was found once stays in all renewals, because a lost state may be stored again.
        """
        named = (*hash_indexes, *(at + self._drops for at in hash_indexes))
        self._found.update(at for at in named if at < self._count)
        self._ends[rank] = end
        self._least_end = min(self._least_end, max(self._ends.values()))

    def key_count(self) -> int:
        """Returns at most how many keys the next renewal of the hold names, in all groups."""
        before, search, after = self._spans()
        in_all = len(self._found) + len(before) + len(search)
        return in_all * len(self._groups) + len(after) * len(self._leading)

    def renew(self) -> tuple[list[int], list[HashRange]]:
        """Returns the hash indexes of the next renewal, and each group's range in that list.

        Also counts the renewal, so that the next one searches only from the stored part's present
        end.
        """
        before, search, after = self._spans()
        in_all = self._found.union(before, search)
        ends = [at for at in after if at not in in_all]
        self._least_end = max(self._ends.values())
        self._renewals += 1
        if self._renewals == _AWAITING_RENEWALS:
            self._coming = 0
        ranges = [
            (index, 0, len(in_all) + (index in self._leading) * len(ends), 1)
            for index in self._groups
        ]
        return [*in_all, *ends], ranges

    def _spans(self) -> tuple[range, range, range]:
        """Returns three ranges of hash indexes: ``before``, ``search`` and ``after``.

        ``search`` has all hashes of the blocks in which a new state may lie. The other two have
        only the ends of blocks. For example, with 16 hashes in blocks of 4, of which the first 6
        are stored, ``before`` is [3], ``search`` is 4 to 7, and ``after`` is [11, 15].
        """
        first = max(0, self._least_end // self._block - self._drops) * self._block
        last = max(*self._ends.values(), self._coming)
        end = (last // self._block + 1) * self._block + self._drops
        ends = range(self._step - 1, self._count, self._step)
        search = range(first, min(end, self._count))
        return ends[: first // self._step], search, ends[end // self._step :]


def _shared_count(hashes: Sequence[bytes], other: Sequence[bytes], least: int) -> int:
    """Returns how many first hashes two requests share, or ``least`` if that is more."""
    hash_indexes = range(min(len(hashes), len(other)))
    if least >= len(hash_indexes) or hashes[least] != other[least]:
        return least
    return bisect.bisect_left(hash_indexes, True, least, key=lambda at: hashes[at] != other[at])
