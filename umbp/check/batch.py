# SPDX-License-Identifier: Apache-2.0
"""Sends requests as fast as a server admits them, and gives up if none gets a token."""

import asyncio
import math
import time
from collections.abc import Coroutine, Sequence
from http import HTTPStatus
from typing import Final, TypeVar

from umbp.check.client import Client, ModelAnswer, ServerError
from umbp.check.server import Undecided

T = TypeVar("T")

_BUSY: Final = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
_PAUSE_S: Final = 0.2


class Batch:
    """Runs up to ``at_once`` requests, and one fewer each time that the server is too busy.

    The requests have one timeout, because on a sound server, some wait long for the others.
    """

    def __init__(self, client: Client, at_once: int, timeout_s: float) -> None:
        self._client = client
        self._width = at_once
        self._slots = asyncio.Semaphore(at_once)
        self._timeout_s = timeout_s
        self._copies_max: int | None = None
        self._token_s = time.monotonic()
        self._refusal: ServerError | None = None
        self._refused_s = -math.inf

    async def watch(self, work: Coroutine[object, object, T]) -> T:
        """Runs ``work``. Raises ``TimeoutError``, or the last refusal, if tokens stop coming."""
        self._note_token()
        task = asyncio.ensure_future(work)
        try:
            while (left_s := self._token_s + self._timeout_s - time.monotonic()) > 0:
                if (await asyncio.wait([task], timeout=left_s))[0]:
                    return task.result()
            if self._refusal and time.monotonic() < self._refused_s + 10 * _PAUSE_S:
                raise self._refusal
            raise asyncio.TimeoutError
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def ask(self, prompt: Sequence[int], length: int, copies: int) -> ModelAnswer:
        """Has the server answer a prompt ``copies`` times, and returns the last request's answer.

        Each copy takes a place in vLLM's queue, so they may need several requests.
        """
        while True:
            await self._slots.acquire()
            client, count = self._client, min(copies, self._copies_max or copies)
            if count > 1:
                client = client.adding(n=count, max_tokens=length, temperature=1)
            try:
                answer = await client.ask(prompt, count * length, self._note_token)
            except ServerError as error:
                await self._give_way(error, count)
                continue
            self._slots.release()
            if not (copies := copies - count):
                return answer

    async def _give_way(self, error: ServerError, count: int) -> None:
        """Sends less after a refusal, by keeping the request's slot. Raises any other error."""
        if error.status == HTTPStatus.BAD_REQUEST and "logprobs" in str(error):
            raise Undecided(
                f"the check compares log-probabilities, but {error}",
                "start vLLM without --max-logprobs",
            )
        if error.status not in _BUSY:
            raise error
        if self._width > 1:
            self._width -= 1
            return
        self._refusal, self._refused_s = error, time.monotonic()
        if count > 1:
            self._copies_max = count // 2
        await asyncio.sleep(_PAUSE_S)
        self._slots.release()

    def _note_token(self) -> None:
        self._token_s = time.monotonic()
