# SPDX-License-Identifier: Apache-2.0
"""Talks to ``vllm serve`` over HTTP, and notes when each token arrives."""

import asyncio
import itertools
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import aiohttp
import attrs
from prometheus_client.parser import text_string_to_metric_families

_QUIET_STEPS: Final = 5
_RESET_S: Final = 20.0
_LINE_BYTES: Final = 4 << 20
"""The first event of an answer repeats the prompt."""


@attrs.define
class Answer:
    """An answer. ``times_s`` has the seconds from the request to each token."""

    prompt_tokens: int
    cached_tokens: int = 0
    tokens: list[int] = attrs.field(factory=list)
    times_s: list[float] = attrs.field(factory=list)

    @property
    def gaps_s(self) -> list[float]:
        """The times between tokens."""
        return [later - earlier for earlier, later in itertools.pairwise(self.times_s)]


@attrs.frozen
class Client:
    """The client of one server, whose model knows ``vocabulary`` tokens."""

    _session: aiohttp.ClientSession
    vocabulary: int

    async def ask(
        self, prompt: Sequence[int], length: int, on_token: Callable[[], None] = lambda: None
    ) -> Answer:
        """Streams an answer of exactly ``length`` tokens."""
        request = {
            "prompt": prompt,
            "max_tokens": length,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        body, answer = aiohttp.JsonPayload(request), Answer(len(prompt))
        asked_s = time.perf_counter()
        async with self._session.post("/v1/completions", data=body) as response:
            async for line in response.content:
                if not line.startswith(b"data: {"):
                    continue
                waited_s = time.perf_counter() - asked_s
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    raise RuntimeError(f"a request failed: {event['error']}")
                for choice in event["choices"]:
                    for token in choice.get("token_ids") or ():
                        answer.tokens.append(token)
                        answer.times_s.append(waited_s)
                        on_token()
                if details := (event.get("usage") or {}).get("prompt_tokens_details"):
                    answer.cached_tokens = details["cached_tokens"]
        if len(answer.tokens) != length:
            raise RuntimeError(f"an answer has {len(answer.tokens)} tokens, expected {length}")
        return answer

    async def counters(self) -> Counter[str]:
        """Returns vLLM's and the connector's counters, each summed over its labels."""
        async with self._session.get("/metrics") as response:
            text = await response.text()
        found: Counter[str] = Counter()
        for family in text_string_to_metric_families(text):
            if family.type == "counter" and family.name.startswith("vllm:"):
                found[family.name] = int(sum(sample.value for sample in family.samples))
        return found

    async def version(self) -> str:
        """Returns vLLM's version."""
        async with self._session.get("/version") as response:
            return str((await response.json())["version"])

    async def workers(self, method: str, *arguments: str) -> list[Any]:
        """Calls a method of ``WorkerCalls`` in every worker."""
        call = {"method": method, "args": arguments}
        async with self._session.post("/collective_rpc", json=call) as response:
            return list((await response.json())["results"])

    async def settle(self) -> None:
        """Runs a few steps, because some connectors notice the end of a store only in a step."""
        for _ in range(_QUIET_STEPS):
            await self.ask([10], 1)
            await asyncio.sleep(0.01)

    async def forget(self) -> None:
        """Empties vLLM's own prefix cache."""
        give_up_s = time.monotonic() + _RESET_S
        while time.monotonic() < give_up_s:
            await self.settle()
            async with self._session.post("/reset_prefix_cache") as response:
                if (await response.json())["success"]:
                    return
        raise RuntimeError("the prefix cache cannot be emptied: blocks stay in use")


async def _require_success(response: aiohttp.ClientResponse) -> None:
    if not response.ok:
        raise RuntimeError(f"{response.url.path}: {response.status} {await response.text():.300}")


@asynccontextmanager
async def connected(port: int, vocabulary: int) -> AsyncIterator[Client]:
    """Yields the client of a server on this host."""
    async with aiohttp.ClientSession(
        f"http://127.0.0.1:{port}",
        # The server closes idle connections after about one pause, which could lose a request.
        connector=aiohttp.TCPConnector(limit=0, force_close=True),
        raise_for_status=_require_success,
        read_bufsize=_LINE_BYTES,
        timeout=aiohttp.ClientTimeout(),
    ) as session:
        yield Client(session, vocabulary)
