# SPDX-License-Identifier: Apache-2.0
"""Tracks the outputs that no later prompt has reused, so that a pool can evict them first."""

import itertools
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

import attrs

from umbp.retention.learning.remnants import Remnant, Remnants

_HASHES_MAX: Final = 1 << 19
"""The most hashes that all tracked outputs may have together. Older outputs leave remnants."""

_CHANGES_MAX: Final = 32
"""The most outputs that one step drops or restores, after the decision on outputs has changed."""


@attrs.frozen(eq=False)
class OutputRecord:
    """The output of the request ``number``, up to the last position where a hit can end.

    Attributes:
        priority: The priority of the request's prompt, which the output shares in the pool.
        begin: The number of hashes in the prompt.
        stored: How many leading hashes of prompt and output together the pool has got.
    """

    number: int
    hashes: Sequence[Hashable]
    priority: float = 0
    begin: int = 0
    stored: float = 0

    @property
    def id_hashes(self) -> tuple[Hashable, ...]:
        """Two hashes that identify this output in a later prompt: its first, and one a quarter in.

        The first alone is ambiguous: its block may be mostly prompt, so parallel outputs can share
        it.
        """
        return self.hashes[0], self.hashes[len(self.hashes) // 4]

    @property
    def nearly_all(self) -> int:
        """The number of hashes in seven eighths of the output.

        If a hit can end only at the output's end, a prompt with fewer of them counts as no hit.
        """
        return len(self.hashes) - len(self.hashes) // 8

    def remnant(self, size: int, shared: int) -> Remnant:
        """Returns a ``Remnant``, a small record that stands for ``size`` hashes of this output.

        Its ``end`` is where a hit should reach in a later prompt that contains the output's first
        ``shared`` hashes.
        """
        return Remnant(self.number, size, min(self.stored, self.begin + shared), self.begin)


class Dropped(NamedTuple):
    """Tells the pool to evict one request's decode KV first, or to undo that.

    ``number`` counts finished requests from 1, and ``hashes`` are the output's block hashes. If
    ``priority`` is set, an earlier drop is undone, and the blocks get that priority back.
    """

    number: int
    hashes: Sequence[Hashable]
    priority: float | None = None


class PendingOutputs:
    """Tracks the recent outputs that no later prompt has reused, whether stored or not.

    Args:
        count_max: How many outputs to track.
        remnants: Gets one hash of each older output.
        needs_whole: Whether a hit can end only at an output's end, as with states or windows.
    """

    def __init__(self, count_max: int, remnants: Remnants, *, needs_whole: bool = False) -> None:
        self._count_max, self._remnants, self._needs_whole = count_max, remnants, needs_whole
        self._open: OrderedDict[OutputRecord, None] = OrderedDict()
        self._by_key: dict[Hashable, OutputRecord] = {}
        self._size = 0
        # One hash of each output that has come back, for the last ``count_max / 2`` of them.
        self._back: OrderedDict[Hashable, None] = OrderedDict()
        # The tracked outputs that the pool has got: those it keeps, and those it evicts first.
        self._stored: tuple[dict[OutputRecord, None], ...] = {}, {}

    def add(self, output: OutputRecord, *, is_stored: bool) -> None:
        """Tracks an output in place of an equal one, unless a later prompt has already reused it.

        With ``is_stored``, the pool has the output, and ``take_changes`` may drop it.
        """
        # A greedy retry has the same blocks, which a next turn may already use.
        if output.id_hashes[-1] in self._back:
            return
        if (same := self._by_key.get(output.id_hashes[-1])) is not None:
            self._remove(same)
        self._open[output] = None
        self._by_key.update(dict.fromkeys(output.id_hashes, output))
        self._size += len(output.hashes)
        if is_stored:
            self._stored[False][output] = None

    def take_back(self, new: Sequence[Hashable]) -> tuple[Remnant, int] | None:
        """Finds the output that a prompt's ``new`` hashes contain, and stops tracking it.

        Returns a record of the reused part, and how many of its hashes a hit could restore. Returns
        None if the prompt contains no tracked output.
        """
        output = self._by_key.get(next(filter(self._by_key.__contains__, reversed(new)), None))
        if output is None:
            return None
        self._remove(output)
        self._back[output.id_hashes[-1]] = None
        size = len(set(output.hashes).intersection(new))
        is_usable = size >= output.nearly_all or not self._needs_whole
        return output.remnant(size, size), size * is_usable

    def take_changes(self, *, drops: bool) -> list[Dropped]:
        """Returns up to ``_CHANGES_MAX`` stored outputs whose order of eviction should change.

        With ``drops``, these are outputs to evict first. Otherwise, they are dropped outputs that
        get their priority back. Each counts as changed from then on.
        """
        if not (due := self._stored[not drops]):
            return []
        outputs = list(itertools.islice(due, _CHANGES_MAX))
        for output in outputs:
            self._stored[drops][output] = due.pop(output)
        return [Dropped(one.number, one.hashes, None if drops else one.priority) for one in outputs]

    def forget(self, room: float) -> None:
        """Replaces the oldest outputs with one-hash remnants, until the rest fit the limits.

        The limits are ``count_max`` outputs, and ``room`` or ``_HASHES_MAX`` hashes in all.
        """
        while 2 * len(self._back) > self._count_max:
            self._back.popitem(last=False)
        while len(self._open) > self._count_max or self._size > min(room, _HASHES_MAX):
            self._remove(oldest := next(iter(self._open)))
            size = len(oldest.hashes)
            shared = oldest.nearly_all if self._needs_whole else self._remnants.pick(0, size)
            self._remnants.add(oldest.hashes[shared - 1], oldest.remnant(size, shared))

    def clear(self) -> None:
        while self._open:
            self._remove(next(iter(self._open)))
        self._back.clear()

    def _remove(self, output: OutputRecord) -> None:
        del self._open[output]
        self._size -= len(output.hashes)
        for stored in self._stored:
            stored.pop(output, None)
        for key in output.id_hashes:
            if self._by_key.get(key) is output:
                del self._by_key[key]
