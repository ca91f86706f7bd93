# SPDX-License-Identifier: Apache-2.0
"""Knows the answers that have not come back, so that a pool can give them up."""

import itertools
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

import attrs

_HASHES_MAX: Final = 1 << 19
"""Limits the memory for the hashes of answers, whatever the pool's size."""

_CHANGES_MAX: Final = 32
"""Limits the work of one step after the other shadow has taken the lead."""


@attrs.frozen(eq=False)
class AnswerRecord:
    """The answer to the request ``number``, up to the last place where a hit can end."""

    number: int
    hashes: Sequence[Hashable]
    priority: float = 0

    @property
    def keys(self) -> tuple[Hashable, ...]:
        """Its first block has few of its tokens, so samples may share that one."""
        return self.hashes[0], self.hashes[len(self.hashes) // 4]


class Dropped(NamedTuple):
    """A stored answer that should go first. ``number`` counts requests from 1.

    With a ``priority``, it takes an earlier drop back.
    """

    number: int
    hashes: Sequence[Hashable]
    priority: float | None = None


class Answers:
    """It also has answers that were not stored. With ``needs_whole``, no hit ends inside one."""

    def __init__(self, *, needs_whole: bool = False) -> None:
        self._needs_whole = needs_whole
        self._open: OrderedDict[AnswerRecord, None] = OrderedDict()
        self._by_key: dict[Hashable, AnswerRecord] = {}
        self._size = 0
        # A key of each answer that has come back, with the number of its request.
        self._back: OrderedDict[Hashable, int] = OrderedDict()
        # Those that the pool has got, by whether it evicts them first.
        self._stored: tuple[dict[AnswerRecord, None], ...] = {}, {}

    def add(self, answer: AnswerRecord, *, is_stored: bool) -> None:
        # A greedy retry has the same blocks, which a next turn may already use.
        if answer.keys[-1] in self._back:
            return
        if (same := self._by_key.get(answer.keys[-1])) is not None:
            self._remove(same)
        self._open[answer] = None
        self._by_key.update(dict.fromkeys(answer.keys, answer))
        self._size += len(answer.hashes)
        if is_stored:
            self._stored[False][answer] = None

    def take_back(self, new: Sequence[Hashable]) -> tuple[int, int, int]:
        """Returns the request whose answer is among the ``new`` hashes of a prompt.

        Also returns how many hashes have come back, and how many of these a hit could use.
        """
        answer = self._by_key.get(next(filter(self._by_key.__contains__, reversed(new)), None))
        if answer is None:
            return 0, 0, 0
        self._remove(answer)
        self._back[answer.keys[-1]] = answer.number
        size = len(set(answer.hashes).intersection(new))
        is_usable = size >= len(answer.hashes) - len(answer.hashes) // 8 or not self._needs_whole
        return answer.number, size, size * is_usable

    def take_changes(self, *, drops: bool) -> list[Dropped]:
        """Returns some of the stored answers that the pool should give up, or keep after all."""
        if not (due := self._stored[not drops]):
            return []
        answers = list(itertools.islice(due, _CHANGES_MAX))
        for answer in answers:
            self._stored[drops][answer] = due.pop(answer)
        return [Dropped(one.number, one.hashes, None if drops else one.priority) for one in answers]

    def forget(self, number: int, room: float) -> None:
        """Forgets the answers up to a request, and those that a pool of this size cannot have."""
        while self._back and next(iter(self._back.values())) <= number:
            self._back.popitem(last=False)
        while self._open:
            oldest = next(iter(self._open))
            if oldest.number > number and self._size <= min(room, _HASHES_MAX):
                return
            self._remove(oldest)

    def _remove(self, answer: AnswerRecord) -> None:
        del self._open[answer]
        self._size -= len(answer.hashes)
        for stored in self._stored:
            stored.pop(answer, None)
        for key in answer.keys:
            if self._by_key.get(key) is answer:
                del self._by_key[key]
