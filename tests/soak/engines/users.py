# SPDX-License-Identifier: Apache-2.0
"""What the users of a scenario send."""

import random
from collections.abc import Sequence
from typing import Final

import attrs

from lab.releases import vllm_is_before
from soak.engines.answers import text
from soak.engines.interface import Request
from soak.engines.models import BATCH, Model
from soak.engines.session import Script, Session
from umbp.check.client import ModelAnswer

_LONGEST_CONTINUED: Final = 700


class Users:
    """Conversations that outlast engines.

    Attributes:
        chats: The requests so far.
    """

    def __init__(self, chance: random.Random, model: Model, adapters: Sequence[str]) -> None:
        self._chance, self._model = chance, model
        self._adapters = [None, *adapters]
        if model.has_adapters and vllm_is_before(0, 33):
            # On a CPU, vLLM itself gives the base model's requests an adapter of their batch.
            self._adapters.remove(None)
        self._replies: dict[tuple[int, ...], list[int]] = {}
        self.chats: list[Request] = []

    def converse(
        self, session: Session, requests: list[Request], script: Script | None = None
    ) -> None:
        self.note(requests, session.ask(requests, script))

    def note(self, requests: list[Request], answers: Sequence[ModelAnswer | None]) -> None:
        for request, answer in zip(requests, answers, strict=True):
            self.chats.append(Request(request.prompt, request.adapter))
            if answer is not None:
                self._replies[request.prompt] = answer.tokens

    def some_requests(self) -> list[Request]:
        return [self._request() for _ in range(self._chance.randint(1, BATCH))]

    def new_request(self) -> Request:
        count = self._chance.randint(40, self._model.longest)
        if self._chance.random() < 0.3:  # At the end of a block, or beside it.
            count = count // 32 * 32 + 32 + self._chance.randint(-1, 1)
        return Request(text(self._chance, count), self._chance.choice(self._adapters))

    def some_adapter(self) -> str | None:
        return self._chance.choice(self._adapters)

    def rollouts(self, adapter: str | None, old: Sequence[Request] = ()) -> list[Request]:
        """Returns some prompts for each of a few tasks: the old ones, or else new ones."""
        chance, requests = self._chance, []
        for task in old or [self.new_request() for _ in range(chance.randint(1, 2))]:
            tails = chance.choice((0, 20))
            prompts = (task.prompt + text(chance, tails) for _ in range(chance.randint(2, 4)))
            requests += [Request(one[:_LONGEST_CONTINUED], adapter) for one in prompts]
        if chance.random() < 0.3:
            chance.shuffle(requests)
        return requests

    def next_turn(self, old: Request) -> Request:
        start = (*old.prompt, *self._replies.get(old.prompt, ()))
        return Request(start + text(self._chance, self._chance.randint(1, 40)), old.adapter)

    def _request(self) -> Request:
        """A new prompt, or an old one: as it was, for any adapter, edited or continued."""
        chance = self._chance
        kind = chance.choice(("new", "new", "again", "any", "edit", "turn", "turn"))
        if kind == "new" or not self.chats:
            return self.new_request()
        old = chance.choice(self.chats[-20:])
        if kind == "any":
            return attrs.evolve(old, adapter=chance.choice(self._adapters))
        if kind == "again" or len(old.prompt) > _LONGEST_CONTINUED:
            return attrs.evolve(old, length=8)
        if kind == "edit":
            start = old.prompt[: chance.randint(20, len(old.prompt))]
        else:
            start = (*old.prompt, *self._replies.get(old.prompt, ()))
        prompt = start + text(chance, chance.randint(1, 100))
        return Request(prompt, old.adapter, chance.choice((8, 8, 8, 40)))
