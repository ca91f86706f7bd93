# SPDX-License-Identifier: Apache-2.0
"""Makes random conversations. With the same seed, every engine gets the same conversations."""

import random

import attrs


@attrs.frozen
class Load:
    """How many conversations there are, and how long they are.

    Attributes:
        conversations: How many run at the same time.
        turns: Questions in each conversation.
        system_tokens: Length of the system prompt, which all conversations share.
        first_tokens: Minimum and maximum length of the first question.
        question_tokens: Minimum and maximum length of a later question.
        answer_tokens: Minimum and maximum length of an answer.
        pause_s: Mean time between an answer and the next question.
        interval_s: Time between the beginnings of two conversations. None: they begin at random.
        opens_apart: Whether all first turns run at once, before the measurement begins.
        ahead_s: How long before a question the client sends the conversation so far. 0: never.
        asks_anew: Whether each later prompt has only the first question's document, and no history.
    """

    conversations: int = 24
    turns: int = 4
    system_tokens: int = 1024
    first_tokens: tuple[int, int] = (2000, 5000)
    question_tokens: tuple[int, int] = (20, 300)
    answer_tokens: tuple[int, int] = (40, 120)
    pause_s: float = 2.5
    interval_s: float | None = None
    opens_apart: bool = False
    ahead_s: float = 0
    asks_anew: bool = False

    @property
    def tokens(self) -> int:
        """The expected length of all conversations together."""
        later = self.turns - 1
        own = sum(self.first_tokens) + later * sum(self.question_tokens)
        own += self.turns * sum(self.answer_tokens)
        return self.system_tokens + self.conversations * own // 2

    @property
    def max_tokens(self) -> int:
        """The length of the longest possible conversation."""
        later = self.turns - 1
        own = self.first_tokens[1] + later * self.question_tokens[1]
        return self.system_tokens + own + self.turns * self.answer_tokens[1]


@attrs.frozen
class Turn:
    """A question, the length of its answer, and the pause before the question.

    Attributes:
        kept_tokens: How much of the conversation so far comes before the question. None: all.
    """

    question: list[int]
    answer_tokens: int
    pause_s: float
    kept_tokens: int | None = None


def conversations(load: Load, seed: int | str, vocabulary: int) -> list[list[Turn]]:
    """Returns the turns of each conversation. The first turn starts with the system prompt."""
    source = random.Random(seed)

    def text(length: int) -> list[int]:
        return [source.randrange(10, vocabulary) for _ in range(length)]

    system = text(load.system_tokens)
    found = []
    for number in range(load.conversations):
        turns, kept = [], None
        for index in range(load.turns):
            question = text(source.randint(*(load.question_tokens if index else load.first_tokens)))
            # Conversations begin within one mean pause.
            has_begun = index > load.opens_apart
            pause_s = load.pause_s * source.uniform(*((0.5, 1.5) if has_begun else (0, 1)))
            if not index and load.interval_s is not None:
                pause_s = number * load.interval_s
            turns.append(
                Turn(
                    question if index else [*system, *question],
                    source.randint(*load.answer_tokens),
                    pause_s,
                    kept,
                )
            )
            if load.asks_anew and not index:
                # The first prompt, too, ends with a question that never comes back.
                kept = len(turns[0].question) - source.randint(*load.question_tokens)
        found.append(turns)
    return found
