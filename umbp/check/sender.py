# SPDX-License-Identifier: Apache-2.0
"""Sends batches of prompts to one engine, and finds out where their KV came from."""

import asyncio
import secrets
from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Final, TypeVar

import attrs

from umbp.check.batch import Batch
from umbp.check.client import Client, ModelAnswer, ServerError
from umbp.check.server import ONE_SERVER, Counts, Undecided, read_counts

T = TypeVar("T")

_COUNTER_READS: Final = 50
_COUNTER_PAUSE_S: Final = 0.1


async def together(works: Iterable[Coroutine[object, object, T]]) -> list[T]:
    """Runs coroutines at once. If one fails, it ends the others."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@attrs.frozen
class Sender:
    """Reaches the engine that has ``label`` in the metrics. ``show`` takes a line of progress."""

    _client: Client
    label: str
    _show: Callable[[str], None]
    _timeout_s: float

    def adding(self, **fields: object) -> "Sender":
        """Returns a sender whose requests also carry these fields."""
        return attrs.evolve(self, client=self._client.adding(**fields))

    def salted(self) -> "Sender":
        """Returns a sender that shares no cached KV with any other."""
        return self.adding(cache_salt=secrets.token_hex(16))

    async def send(
        self,
        what: str,
        prompts: Sequence[Sequence[int]],
        length: int = 1,
        at_once: int | None = None,
        copies: int = 1,
    ) -> tuple[list[ModelAnswer], Counts]:
        """Returns answers of ``length`` tokens, and vLLM's counts for them."""
        client, done = self._client, 0
        batch = Batch(client, at_once or len(prompts), self._timeout_s)

        async def ask(prompt: Sequence[int]) -> ModelAnswer:
            nonlocal done
            answer = await batch.ask(prompt, length, copies)
            if "logprobs" in client.fields and sum(map(bool, answer.logprobs)) != length:
                raise ServerError("an answer lacks its log-probabilities")
            done += 1
            self._show(f"{what}: {done} of {len(prompts)}")
            return answer

        self._show(f"{what}: 0 of {len(prompts)}")
        before = await read_counts(client, self.label)
        answers = await batch.watch(together(map(ask, prompts)))
        sent = copies * sum(map(len, prompts))
        for _ in range(_COUNTER_READS):
            counts = (await read_counts(client, self.label)).since(before, sent)
            if counts.of_others >= 0:
                return answers, counts
            await asyncio.sleep(_COUNTER_PAUSE_S)
        raise Undecided("the counters in /metrics have missed requests of the check", ONE_SERVER)
