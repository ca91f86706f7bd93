# SPDX-License-Identifier: Apache-2.0
"""Draws traffic and the size of a pool from a seed.

A text is a tuple of ranges of numbers. A number stands for a block, and like a block's hash, it
always follows the same beginning. A draw mixes up to three streams, each with a shape of its own.
"""

import abc
import heapq
import itertools
import math
import random
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import attrs
import numpy as np

Text: TypeAlias = tuple[range, ...]

_CHAT_TURNS: Final = 8
_FATES: Final = (*[(1, 0, 0)] * 4, (0, 0, 1), (0, 1, 0), (1, 0, 1), (2, 1, 1))
"""The odds that a next turn has the answer whole, rewritten, or not at all."""
_CHANGES: Final = {"early": (0.0, 0.1), "late": (0.8, 1.0), "anywhere": (0.0, 1.0)}
"""Where the token lies that changes in a rewritten answer."""
_SPREAD: Final = 0.4
"""A text is up to this much shorter or longer than the mean of its stream."""


class Request(NamedTuple):
    """It waits for the requests before it in its ``conversation``, but not for its samples.

    A sticky router sends a ``session`` to one engine. With ``has_template``, the prompt ends in a
    few tokens that the next turn lacks.
    """

    session: int
    conversation: int
    prompt: Text
    answer: range
    has_template: bool = False


@attrs.frozen
class Bounds:
    """What limits the cost of a draw.

    Attributes:
        wave: The requests of the largest wave. Pauses and documents are bounded in proportion.
        half: The least and the most requests of half a draw.
        spans: Within these, a half is this many times as long as its longest wave or pause.
        longest: The blocks of the longest request. A conversation is compacted before it has more.
        wave_turns: The rollouts of a wave have one of these numbers of turns.
    """

    wave: int = 500
    half: tuple[int, int] = 400, 2500
    spans: int = 6
    longest: int = 1000
    wave_turns: tuple[int, ...] = 2, 2, 3, 5


@attrs.frozen(eq=False)
class Draw:
    """Requests in the order of their arrival.

    Attributes:
        times: The size of the pool, in working sets.
        pool: The same in blocks.
        blocks: All numbers in the texts are smaller.
        mixes: The shapes of the streams. With two lists, the traffic changes half way.
    """

    seed: int
    requests: Sequence[Request]
    times: float
    pool: int
    blocks: int
    mixes: Sequence[Sequence[dict[str, Any]]]

    def __str__(self) -> str:
        head = f"seed {self.seed}: {len(self.requests)} requests, {self.times:.2f} working sets"
        names = ("all along",) if len(self.mixes) == 1 else ("first half", "second half")
        streams = ((name, one) for name, mix in zip(names, self.mixes, strict=True) for one in mix)
        lines = (f"  {name}: " + " ".join(f"{k}={v}" for k, v in s.items()) for name, s in streams)
        return "\n".join((head, *lines))


def length(text: Text) -> int:
    """Returns the blocks of a text."""
    return sum(map(len, text))


class Dice(random.Random):
    """Draws numbers, and texts of blocks that no other text has."""

    def __init__(self, seed: int | str) -> None:
        super().__init__(seed)
        self.blocks = 0
        self.sessions, self.conversations = itertools.count(), itertools.count()

    def between(self, low: float, high: float) -> float:
        """Returns a number whose logarithm is uniform."""
        return math.exp(self.uniform(math.log(low), math.log(high)))

    def exactly(self, count: int) -> range:
        """Returns this many new blocks."""
        self.blocks += count
        return range(self.blocks - count, self.blocks)

    def about(self, mean: float) -> range:
        """Returns about this many new blocks, and at least one."""
        return self.exactly(max(1, round(mean * self.uniform(1 - _SPREAD, 1 + _SPREAD))))


class Stream(abc.ABC):
    """Yields requests without end. Those of one list arrive together.

    ``span`` is the number of its requests between two uses of a text.
    """

    span = 10

    def __init__(self, dice: Dice, bounds: Bounds) -> None:
        self._dice, self._bounds = dice, bounds
        ratio, total = dice.between(0.02, 5), dice.between(20, 80)
        self._first, self._question = total / (1 + ratio), dice.between(1, 4)
        self._said = total - self._first
        count = dice.choice([0, 0, 1, 4, 40])
        systems: list[Text] = [(dice.about(dice.between(5, 60)),) for _ in range(count)]
        self._systems = systems or [()]
        self.shape: dict[str, Any] = {"kind": type(self).__name__.strip("_").lower()}
        self.shape |= {"prompt": round(self._first), "answer": round(self._said), "systems": count}

    def _opening(self) -> Text:
        return (*self._dice.choice(self._systems), self._dice.about(self._first))

    def _alone(self, session: int, prompt: Text) -> list[Request]:
        dice = self._dice
        return [Request(session, next(dice.conversations), prompt, dice.about(self._said))]

    @abc.abstractmethod
    def __iter__(self) -> Iterator[list[Request]]: ...


class _OneOffs(Stream):
    def __iter__(self) -> Iterator[list[Request]]:
        while True:
            yield self._alone(next(self._dice.sessions), self._opening())


class _Documents(Stream):
    """Asks questions on documents. No answer comes back."""

    def __init__(self, dice: Dice, bounds: Bounds) -> None:
        super().__init__(dice, bounds)
        self.span = round(dice.between(10, 0.4 * bounds.wave))
        self._order = dice.choice(["laps", "even", "popular"])
        self.shape |= {"count": self.span, "order": self._order}

    def __iter__(self) -> Iterator[list[Request]]:
        dice, count = self._dice, self.span
        documents = [(next(dice.sessions), self._opening()) for _ in range(count)]
        weights = [1 / (1 + rank) if self._order == "popular" else 1 for rank in range(count)]
        while True:
            is_lap = self._order == "laps"
            lap = (
                dice.sample(documents, count)
                if is_lap
                else dice.choices(documents, weights, k=count)
            )
            for session, text in lap:
                yield self._alone(session, (*text, dice.about(self._question)))


class _Turns(Stream):
    """A stream whose prompts go on from earlier ones."""

    def __init__(self, dice: Dice, bounds: Bounds) -> None:
        super().__init__(dice, bounds)
        self._fate, self._change = dice.choice(_FATES), dice.choice(list(_CHANGES))
        self._has_template = not any(self._fate[:2]) and dice.choice([False, True])
        self.shape["whole:rewritten:dropped"] = ":".join(map(str, self._fate))
        if self._fate[1]:
            self.shape["change"] = self._change

    def _ask(self, session: int, conversation: int, prompt: Text) -> Request:
        answer = self._dice.about(self._said)
        return Request(session, conversation, prompt, answer, self._has_template)

    def _history(self, last: Request) -> Text:
        """Returns a request as the client sends it again."""
        dice, answer = self._dice, last.answer
        # After a changed token, all hashes are new.
        same = int(len(answer) * dice.uniform(*_CHANGES[self._change]))
        rewritten = answer[:same], dice.exactly(len(answer) - same)
        (brought,) = dice.choices([(answer,), rewritten, ()], self._fate)
        return (*last.prompt, *filter(None, brought))

    def _has_room(self, history: Text) -> bool:
        """Whether a next turn fits, and after it a request for a summary."""
        turn = math.ceil((1 + _SPREAD) * (self._question + self._said)) + 2
        return length(history) + 2 * turn <= self._bounds.longest

    def _summary(self, history: Text) -> Text:
        system = history[:1] if history[:1] in self._systems else ()
        return (*system, self._dice.about(self._first))


class _Waves(_Turns):
    """Rollouts in lock step: a turn begins when the whole wave has had the turn before."""

    def __init__(self, dice: Dice, bounds: Bounds) -> None:
        super().__init__(dice, bounds)
        self.span = round(dice.between(10, bounds.wave))
        self._samples, self._turns = dice.choice([1, 1, 4, 8]), dice.choice(bounds.wave_turns)
        self._share = dice.choice([1, 1, dice.uniform(0.2, 1)])
        self._is_shuffled = dice.choice([False, True])
        self.shape |= {"size": self.span, "samples": self._samples, "turns": self._turns}
        self.shape |= {"go_on": round(self._share, 2), "shuffled": self._is_shuffled}

    def _next(self, last: Request) -> Request:
        history = self._history(last)
        history = history if self._has_room(history) else self._summary(history)
        return self._ask(*last[:2], (*history, self._dice.about(self._question)))

    def __iter__(self) -> Iterator[list[Request]]:
        dice, samples = self._dice, range(self._samples)
        while True:
            tasks = [
                (next(dice.sessions), self._opening()) for _ in range(0, self.span, len(samples))
            ]
            wave = [
                self._ask(s, next(dice.conversations), text) for s, text in tasks for _ in samples
            ]
            for _ in range(self._turns):
                yield from ([one] for one in wave)
                wave = [self._next(one) for one in wave if dice.random() < self._share]
                if self._is_shuffled:
                    dice.shuffle(wave)


class _Chats(_Turns):
    """Conversations that pause, and that end at random. One of a turn's samples comes back."""

    def __init__(self, dice: Dice, bounds: Bounds) -> None:
        super().__init__(dice, bounds)
        self._pause, first = round(dice.between(10, 0.4 * bounds.wave)), dice.uniform(0.1, 0.9)
        self._shares = first, dice.choice([first, 0.85])
        self._samples = dice.choice([1, 1, 1, 2, 4])
        self._is_regular = dice.choices([False, True], [7, 3])[0]
        self._side, self._aside = dice.choice([None] * 4 + ["title", "check"]), dice.between(1, 60)
        self._compaction = dice.choice([None] * 4 + ["summary", "edit"])
        self._compacts = dice.uniform(0.1, 0.5) if self._compaction else 0
        self.span = self._pause * self._samples
        self.shape |= {"pause": self._pause, "regular": self._is_regular, "samples": self._samples}
        self.shape["go_on"] = ",".join(f"{one:.2f}" for one in self._shares)
        if self._side:
            self.shape |= {"side": self._side, "side_answer": round(self._aside)}
        if self._compaction:
            self.shape |= {"compaction": self._compaction, "compacts": round(self._compacts, 2)}

    def _beside(self, last: Request, history: Text, said: float) -> list[Request]:
        """Returns a request on a conversation, whose answer does not join it."""
        dice = self._dice
        return [Request(*last[:2], (*history, dice.about(self._question)), dice.about(said))]

    def _edited(self, history: Text) -> Text:
        """Shortens the middle of a history, as an agent does with old results of tools."""
        same = self._dice.randrange(1, len(history) + 1)
        rest = self._dice.exactly(round(length(history[same:]) * self._dice.uniform(0.3, 0.9)))
        return (*history[:same], *filter(None, [rest]))

    def _talk(self) -> Iterator[tuple[list[Request], float]]:
        """Yields the requests of a conversation, each with the pause after it."""
        dice, prompt = self._dice, self._opening()
        names = next(dice.sessions), next(dice.conversations)
        for turn in range(_CHAT_TURNS):
            asked = [self._ask(*names, prompt) for _ in range(self._samples)]
            history = self._history(last := dice.choice(asked))
            if self._side == "check" or (self._side == "title" and not turn):
                yield asked, dice.uniform(1, 8)
                asked = self._beside(last, history, min(self._aside, self._room(history)))
            factor = dice.uniform(0.8, 1.2) if self._is_regular else dice.expovariate(1)
            if turn + 1 == _CHAT_TURNS or dice.random() >= self._shares[turn > 0]:
                yield asked, math.inf
                return
            yield asked, self._pause * factor
            is_due = dice.random() < self._compacts
            if is_due and self._compaction == "edit":
                history, is_due = self._edited(history), False
            if is_due or not self._has_room(history):
                said = min(self._first, self._room(history))
                yield self._beside(last, history, said), dice.uniform(1, 8)
                history = self._summary(history)
            prompt = (*history, dice.about(self._question))

    def _room(self, history: Text) -> float:
        """Returns the greatest mean of an answer that fits after a history and a question."""
        return (self._bounds.longest - length(history) - 1) / (1 + _SPREAD) - self._question

    def __iter__(self) -> Iterator[list[Request]]:
        due: list[tuple[float, int, Iterator[tuple[list[Request], float]]]] = []
        for now in itertools.count():
            talk = heapq.heappop(due)[2] if due and due[0][0] <= now else self._talk()
            asked, pause = next(talk)
            yield asked
            if pause < math.inf:
                heapq.heappush(due, (now + pause, now, talk))


_ODDS: Final[dict[type[Stream], int]] = {_Chats: 4, _Waves: 3, _Documents: 2, _OneOffs: 1}


def draw_stream(dice: Dice, bounds: Bounds, odds: Sequence[int]) -> Stream:
    """Returns a stream. The odds are those of chats, waves, documents and one-off requests."""
    return dice.choices(list(_ODDS), odds)[0](dice, bounds)


class _Mix:
    def __init__(self, dice: Dice, bounds: Bounds) -> None:
        count = dice.choice([1, 1, 2, 2, 3])
        kinds = dice.choices(list(_ODDS), list(_ODDS.values()), k=count)
        if set(kinds) == {_OneOffs}:
            kinds.insert(0, _Chats)
        streams = [kind(dice, bounds) for kind in kinds]
        self._dice, self._weights = dice, [dice.between(1, 4) for _ in streams]
        self._sources = [iter(one) for one in streams]
        self.span = max(one.span for one in streams)
        shares = (round(one / sum(self._weights), 2) for one in self._weights)
        self.shapes = [one.shape | {"weight": next(shares)} for one in streams]

    def take(self, count: int) -> list[Request]:
        requests: list[Request] = []
        while len(requests) < count:
            requests += next(self._dice.choices(self._sources, self._weights)[0])
        return requests


def working_set(requests: Sequence[Request]) -> float:
    """Returns the median stack distance of the reused blocks, if all answers are stored.

    Reuses at once, and those of texts in constant use, would hit in any pool, and do not count.
    """
    at_once, constant = 8, 16
    sizes = np.zeros(len(requests))
    last: dict[int, tuple[int, int, int]] = {}
    reuses = []
    for now, request in enumerate(requests):
        for piece in (*request.prompt, request.answer):
            then, size, uses = last.get(piece.start, (now, 0, 0))
            if now - then > at_once and uses < constant:
                reuses.append((sizes[then:now].sum(), len(piece)))
            sizes[then] -= min(size, len(piece))
            sizes[now] += len(piece)
            last[piece.start] = now, len(piece), uses + 1
    distances, weights = np.array(sorted(reuses) or [(0, 1)]).T
    return float(distances[weights.cumsum().searchsorted(weights.sum() / 2)])


def draw(seed: int, bounds: Bounds | None = None, series: str = "") -> Draw:
    """Returns the draw of a seed in a series. With an odd seed, the traffic changes half way."""
    dice, bounds = Dice(f"{series} {seed}" if series else seed), bounds or Bounds()
    mixes = [_Mix(dice, bounds) for _ in range(1 + seed % 2)]
    least, most = bounds.half
    half = min(most, max(least, bounds.spans * max(one.span for one in mixes)))
    first, second = mixes[0].take(half), mixes[-1].take(half)
    times = dice.between(0.5, 3)
    pool = round(times * max(400, working_set(second)))
    return Draw(seed, first + second, times, pool, dice.blocks, [one.shapes for one in mixes])
