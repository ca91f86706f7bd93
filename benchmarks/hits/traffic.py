# SPDX-License-Identifier: Apache-2.0
"""The kinds of traffic in the table. Each returns its requests in the order of their arrival.

``count`` is the number of contexts that are alive at a time. All connectors get the same requests
in the same order, whatever they hit.
"""

import itertools
import random
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeAlias

import attrs

from benchmarks.hits.families import MODEL_TOKENS

Tokens: TypeAlias = list[int]
Lengths: TypeAlias = tuple[int, ...]
"""Bounds of ranges that are equally likely."""

_TURNS: Final = 4
_SHORT: Final = 3, 24, 100, 213, 291, 350, 399, 447, 504, 597, 1120
"""Answers without thoughts: the deciles of Mooncake's chats, from percentile 1 to 99."""
_AGENT: Final = 58, 105, 126, 148, 176, 216, 273, 363, 516, 899, 2171
"""The deciles of Claude Code's answers, from percentile 1 to 97."""
_REASONED: Final = 1000, 3000
_FIRST: Final = 2500, 5000


@attrs.frozen(eq=False)
class Query:
    """A request. It waits for those before it in its ``conversation``, but not for its samples.

    One that ``is_rushed`` does not wait for a free client.
    """

    conversation: object
    prompt: Tokens
    answer: Tokens
    is_rushed: bool = False


class Writer(random.Random):
    """Makes up texts."""

    def text(self, lengths: Lengths) -> Tokens:
        """Returns tokens that are neither special nor likely to begin another text."""
        at = self.randrange(len(lengths) - 1) if len(lengths) > 2 else 0
        return self.choices(range(3, 500), k=self.randint(*lengths[at : at + 2]))

    def order(self, count: int, turns: int = _TURNS) -> list[int]:
        """Returns each of ``count`` numbers once for each turn, at random places."""
        return self.sample(list(range(count)) * turns, count * turns)


@attrs.frozen(kw_only=True)
class Talk:
    """How conversations go on.

    Attributes:
        thinking: Tokens before each answer, which the next prompt lacks.
        template: Tokens at the end of each prompt, which the next prompt lacks.
        edits: The chance that a turn changes the middle of its history.
        samples: The number of answers to each prompt. The next prompt contains one of them.
    """

    first: Lengths = _FIRST
    question: Lengths = (200, 1000)
    answer: Lengths = _SHORT
    thinking: Lengths = (0, 0)
    template: Lengths = (0, 0)
    edits: float = 0.0
    samples: int = 1

    def turns(self, writer: Writer, system: Tokens) -> Iterator[Query]:
        """Yields the requests of one conversation. It starts again at the model's length limit."""
        name, history = object(), system + writer.text(self.first)
        while True:
            answer = writer.text(self.answer)
            query = Query(name, history + writer.text(self.template), self._said(writer, answer))
            if len(query.prompt) + len(query.answer) >= MODEL_TOKENS:
                history = system + writer.text(self.first)
                continue
            yield query
            history = history + answer
            if writer.random() < self.edits:
                at = int(len(history) * writer.uniform(0.3, 0.8))
                history[at : at + writer.randint(200, 800)] = writer.text((0, 100))
            history += writer.text(self.question)

    def _said(self, writer: Writer, answer: Tokens) -> Tokens:
        return writer.text(self.thinking) + answer

    def _sampled(self, writer: Writer, chosen: Query) -> Iterator[Query]:
        room = MODEL_TOKENS - 1 - len(chosen.prompt)
        answers = [writer.text(self.answer)[:room] for _ in range(self.samples - 1)]
        answers.insert(writer.randrange(self.samples) if answers else 0, chosen.answer)
        for at, answer in enumerate(answers):
            yield attrs.evolve(chosen, answer=answer, is_rushed=at > 0)

    def __call__(self, writer: Writer, count: int) -> Iterator[Query]:
        """Yields the turns of conversations that pause for random times."""
        talks = [self.turns(writer, []) for _ in range(count)]
        for number in writer.order(count):
            yield from self._sampled(writer, next(talks[number]))


def _documents(writer: Writer, count: int, answer: Lengths | None = None) -> Iterator[Query]:
    documents = [writer.text((3500, 6500)) for _ in range(count)]
    for number in writer.order(count):
        prompt = documents[number] + writer.text((50, 600))
        yield Query(number, prompt, writer.text(answer or _SHORT))


def _mixed(writer: Writer, count: int) -> Iterator[Query]:
    """Yields questions on documents. One request in five is a chat, whose answers come back."""
    chats = count // 5
    kinds = _documents(writer, count - chats), Talk(question=(20, 300))(writer, chats)
    return (next(kinds[number < chats]) for number in writer.order(count))


def _system_prompts(writer: Writer, count: int) -> Iterator[Query]:
    systems = [writer.text((3500, 6500)) for _ in range(count // 2)]
    weights = [(rank + 1) ** -0.5 for rank in range(len(systems))]
    for system in writer.choices(systems, weights, k=count * _TURNS):
        yield Query(object(), system + writer.text((200, 2000)), writer.text(_SHORT))


def _bursts(writer: Writer, count: int) -> Iterator[Query]:
    """Yields a few long chats among short one-off prompts, and twice a batch of documents.

    All begin with one system prompt, which is longer than any family's block.
    """
    system, talk = writer.text((1100, 1300)), Talk(first=(1500, 3000), question=(50, 300))
    talks = [talk.turns(writer, system) for _ in range(count // 3)]
    for lap in range(9):
        for _ in range(count * (lap in (5, 7))):
            yield Query(object(), system + writer.text((4000, 7000)), writer.text(_SHORT))
        for number in writer.order(len(talks), 1):
            yield next(talks[number])
            yield Query(object(), system + writer.text((200, 600)), writer.text(_SHORT))


def _waves(writer: Writer, count: int, *, system: Lengths, first: Lengths) -> Iterator[Query]:
    """Yields waves of agents that begin together, take three turns, and never come back."""
    talk = Talk(first=first, answer=_AGENT)
    for _ in range(4):
        shared = writer.text(system)
        talks = [talk.turns(writer, shared) for _ in range(count // 2)]
        yield from (attrs.evolve(next(one), is_rushed=True) for one in talks)
        laps = (writer.order(len(talks), 1) for _ in range(2))
        yield from (next(talks[number]) for number in itertools.chain.from_iterable(laps))


TRAFFIC: Final[dict[str, Callable[[Writer, int], Iterator[Query]]]] = {
    "chats": Talk(question=(20, 300), template=(3, 40)),
    "long-chats": Talk(question=(20, 300), answer=(100, 600)),
    "agents": Talk(answer=_AGENT),
    "long-agents": Talk(first=(2000, 4000), answer=(50, 1300)),
    "thinking": Talk(thinking=(500, 2500), template=(3, 8)),
    "edits": Talk(answer=_AGENT, edits=0.5),
    "samples": Talk(question=(20, 300), samples=4),
    "documents": _documents,
    "long-documents": partial(_documents, answer=_REASONED),
    "mixed": _mixed,
    "systems": _system_prompts,
    "bursts": _bursts,
    "waves": partial(_waves, system=(4000, 5000), first=(1500, 4000)),
}
