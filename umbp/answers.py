# SPDX-License-Identifier: Apache-2.0
"""Decides which answers are worth their room in the pool. It is a part of ``umbp.reuse``.

Each sort of answers has a balance. An answer takes 1 from it, and one that comes back pays for
several. A pool that is short of room keeps a sort only while its balance is not negative.
"""

import enum
import itertools
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

import attrs

_BALANCE_MIN, _BALANCE_MAX = -32, 128
"""Bounds for a balance, so that it soon follows a change of the traffic."""

_DEBT_MAX: Final = 7
"""Below this debt, a next turn without the answer stops no store. A user may just have edited."""

_LATELY: Final = 1024
"""For this many answers, umbp remembers that one has come back, or that the pool was short."""

_AFTER_PREEMPTION: Final = 3
"""After a preemption, so many answers are stored in any case, because their requests may need them.
It is few, because an answer evicts prompts even while its request runs."""


class _Sort(enum.Enum):
    """What a prompt says about its answer. One answer that comes back pays for ``value`` of them.

    An answer is worth its room if it comes back half as often as its prompt. Real traffic brings
    back about two of five new prompts, and most of those that have come back before.
    """

    NEW = 5
    REPEATED = 2
    """The prompt is a sample, or most of it has come back without an answer."""
    PROVED = 0
    """The prompt has brought back the only answer to an earlier one. Its answer costs nothing."""


@attrs.define(eq=False)
class AnswerRecord:
    """The answer to a prompt. ``key`` is one of its hashes, if it has filled a block.

    Attributes:
        is_repeated: Whether most of its prompt has come before, and not as a system prompt.
        is_sample: Whether its prompt was asked more than once.
        follows_drop: Whether its prompt is a next turn without the last answer.
    """

    is_repeated: bool = False
    is_sample: bool = False
    follows_drop: bool = False
    is_back: bool = False
    sort: _Sort = _Sort.NEW
    key: Hashable | None = None
    number: int = 0
    priority: float = 0


class Dropped(NamedTuple):
    """The end of a stored answer that should go first. ``number`` counts requests from 1.

    With a ``priority``, it takes an earlier drop back.
    """

    number: int
    hashes: Sequence[Hashable]
    priority: float | None = None


@attrs.define(eq=False)
class _Account:
    """One sort's ``stored`` answers that have not come back, as many as the pool has ``room`` for.

    ``on_trial`` has those that were dropped before the pool was known to be short.
    """

    room: float
    balance: int = 0
    stored: OrderedDict[AnswerRecord, Sequence[Hashable]] = attrs.field(factory=OrderedDict)
    on_trial: dict[AnswerRecord, Sequence[Hashable]] = attrs.field(factory=dict)

    def add(self, answer: AnswerRecord, stored: Sequence[Hashable]) -> None:
        if answer.sort is not _Sort.PROVED:
            self.balance = max(min(self.balance, _BALANCE_MAX) - 1, _BALANCE_MIN)
        if stored:
            self.stored[answer] = stored
            self.room -= len(stored)
            while self.room < 0:
                self.take(next(iter(self.stored)))

    def take(self, answer: AnswerRecord) -> Sequence[Hashable]:
        self.on_trial.pop(answer, None)
        hashes = self.stored.pop(answer, ())
        self.room += len(hashes)
        return hashes


class Answers:
    """It also learns from answers that were not stored. A pool of size 0 cannot drop any."""

    def __init__(self, pool_size: float) -> None:
        self.dropped: list[Dropped] = []
        self._accounts = {sort: _Account(pool_size) for sort in _Sort}
        self._by_key: dict[Hashable, AnswerRecord] = {}
        self._is_private = pool_size > 0
        # For how many more answers each of these still counts.
        self._return, self._shortage, self._preemption = _LATELY, 0, 0

    def keeps(self, answer: AnswerRecord) -> bool:
        """Returns whether to store an answer."""
        balance = self._accounts[answer.sort].balance
        if balance >= 0 or self._preemption > 0:
            return True
        # In other pools, the next turn of a new prompt may have gone to another engine.
        is_short = self._shortage > 0 and (self._is_private or answer.is_repeated)
        is_useless = self._return <= 0 or (answer.follows_drop and balance <= -_DEBT_MAX)
        return not (is_short or is_useless)

    def judge(
        self,
        answer: AnswerRecord,
        last: AnswerRecord | None,
        new: Sequence[Hashable],
        *,
        is_next: bool,
    ) -> None:
        """Sorts an answer by the ``new`` hashes of its prompt. A second call counts nothing.

        ``last`` answers a prompt that this one nearly contains. Unless this one ``is_next`` turn,
        the two only begin alike.
        """
        if answer.is_repeated:
            answer.sort = _Sort.REPEATED
        # Several requests may have had the same prompt, so this need not be ``last``.
        if (key := next(filter(self._by_key.__contains__, reversed(new)), None)) is not None:
            self._count_return(self._by_key[key])
            answer.sort = _Sort.REPEATED if self._by_key[key].is_sample else _Sort.PROVED
        elif last is not None and (last.key is None or not new):
            # With large blocks, a turn may show nothing of the last answer.
            answer.follows_drop = last.follows_drop
            if last.key is None and not answer.is_sample:
                answer.sort = last.sort
        elif last is not None and is_next:
            answer.sort, answer.follows_drop = _Sort.REPEATED, True
            if hashes := self._accounts[last.sort].take(last):
                unused = itertools.dropwhile(set(new).__contains__, hashes)
                self.dropped.append(Dropped(last.number, list(unused)))

    def add(self, answer: AnswerRecord, stored: Sequence[Hashable], *, was_resumed: bool) -> None:
        """Notes the answer of a request that has ended."""
        if answer.key is not None:
            # A greedy retry has the same blocks, which a next turn may already use.
            if (same := self._by_key.get(answer.key)) is not None:
                self._accounts[same.sort].take(same)
                answer.is_back = same.is_back
            self._by_key[answer.key] = answer
            self._accounts[answer.sort].add(answer, () if answer.is_back else stored)
            self._return -= 1
            self._shortage -= 1
            self._preemption -= 1
        if was_resumed:
            self._return, self._preemption = _LATELY, _AFTER_PREEMPTION

    def make_sample(self, answer: AnswerRecord) -> None:
        """Notes that an answer was the first of several samples."""
        if not answer.is_sample:
            before, answer.sort, answer.is_sample = (
                self._accounts[answer.sort],
                _Sort.REPEATED,
                True,
            )
            if answer.key is not None and not answer.is_back:
                before.balance += 1
                self._accounts[answer.sort].add(answer, before.take(answer))

    def count_shortage(self) -> None:
        """Notes a prompt that has come back too late for the pool, or nearly so."""
        self._shortage = _LATELY

    def give_up(self, *, is_filling: bool) -> None:
        """Drops the stored answers that do not pay, if the pool is short of room or may be soon."""
        is_short = self._shortage > 0
        for account in self._accounts.values():
            if is_short or not is_filling:
                account.on_trial.clear()
            # The last answer may be the first of several samples.
            while account.balance < -1 and account.stored and (is_short or is_filling):
                answer = next(iter(account.stored))
                account.on_trial[answer] = hashes = account.take(answer)
                self.dropped.append(Dropped(answer.number, hashes))
            while account.balance >= 0 and account.on_trial:
                answer, hashes = account.on_trial.popitem()
                self.dropped.append(Dropped(answer.number, hashes, answer.priority))

    def forget(self, answer: AnswerRecord) -> None:
        """Forgets an answer, but not what it has cost."""
        self._accounts[answer.sort].take(answer)
        if self._by_key.get(answer.key) is answer:
            del self._by_key[answer.key]

    def _count_return(self, answer: AnswerRecord) -> None:
        if not answer.is_back:
            answer.is_back, self._return = True, _LATELY
            account = self._accounts[answer.sort]
            account.balance += answer.sort.value
            account.take(answer)
