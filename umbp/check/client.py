# SPDX-License-Identifier: Apache-2.0
"""Talks to ``vllm serve`` over HTTP, and records when each token arrives."""

import json
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import aiohttp
import attrs
from prometheus_client import Metric
from prometheus_client.parser import text_string_to_metric_families

from umbp.errors import UmbpError

_LINE_BYTES: Final = 16 << 20
"""The first event of an answer repeats the prompt."""
_CONNECT_S: Final = 10.0
_COMPLETIONS: Final = "/v1/completions"


class ServerError(UmbpError, RuntimeError):
    """A server did not answer as vLLM does. ``status`` is that of HTTP, if it refused."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


@attrs.define
class ModelAnswer:
    """An answer.

    Attributes:
        times_s: The seconds from the request to each token.
        logprobs: For each token, the likeliest ones at its position, if the request asked for them.
            JSON has null for NaN.
    """

    prompt_tokens: int
    cached_tokens: int = 0
    tokens: list[int] = attrs.field(factory=list)
    times_s: list[float] = attrs.field(factory=list)
    logprobs: list[dict[str, float | None]] = attrs.field(factory=list)
    text: str = ""


@attrs.frozen
class Client:
    """The client of one server. Every completion carries ``fields``, and ``headers``."""

    _session: aiohttp.ClientSession
    url: str
    fields: Mapping[str, object] = attrs.field(factory=dict)
    headers: Mapping[str, str] = attrs.field(factory=dict)

    def adding(self, **fields: object) -> "Client":
        """Returns a client whose completions also carry these fields."""
        return attrs.evolve(self, fields={**self.fields, **fields})

    async def ask(
        self, prompt: Sequence[int], length: int, on_token: Callable[[], None] = lambda: None
    ) -> ModelAnswer:
        """Streams an answer of exactly ``length`` tokens."""
        request = {
            "prompt": prompt,
            "max_tokens": length,
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
            "stream": True,
            "stream_options": {"include_usage": True},
            **self.fields,
        }
        body, answer = aiohttp.JsonPayload(request), ModelAnswer(len(prompt))
        asked_s = time.perf_counter()
        async with self._request("POST", _COMPLETIONS, body) as response:
            async for line in response.content:
                if not line.startswith(b"data: {"):
                    continue
                waited_s = time.perf_counter() - asked_s
                event = json.loads(line.removeprefix(b"data: "))
                if "error" in event:
                    status = None if answer.tokens else _status(event)
                    raise ServerError(f"a request failed: {_message(event)}", status)
                for choice in event["choices"]:
                    answer.text += choice.get("text") or ""
                    answer.logprobs += (choice.get("logprobs") or {}).get("top_logprobs") or ()
                    for token in choice.get("token_ids") or ():
                        answer.tokens.append(token)
                        answer.times_s.append(waited_s)
                        on_token()
                if details := (event.get("usage") or {}).get("prompt_tokens_details"):
                    answer.cached_tokens = details.get("cached_tokens", 0)
                if len(answer.tokens) > length:
                    break
        if len(answer.tokens) != length:
            raise ServerError(f"an answer has {len(answer.tokens)} tokens, expected {length}")
        return answer

    async def call(self, method: str, path: str, body: object = None) -> Any:
        """Returns the JSON with which a route answers."""
        payload = None if body is None else aiohttp.JsonPayload(body)
        async with self._request(method, path, payload) as response:
            return json.loads(await response.read())

    async def metrics(self) -> list[Metric]:
        """Returns the metrics of vLLM and of its connector."""
        async with self._request("GET", "/metrics") as response:
            families = text_string_to_metric_families(await response.text())
            return [family for family in families if family.name.startswith("vllm:")]

    @asynccontextmanager
    async def _request(
        self, method: str, path: str, body: aiohttp.Payload | None = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        limit = self._session.timeout
        if path == _COMPLETIONS:
            # Keep-alives make any limit on bytes useless, so the caller watches the tokens.
            limit = aiohttp.ClientTimeout(sock_connect=limit.sock_connect)
        async with self._session.request(
            method,
            self.url + path,
            data=body,
            headers=self.headers,
            allow_redirects=False,
            timeout=limit,
        ) as response:
            if response.status != 200:
                raise ServerError(f"{path} answers {await _refusal(response)}", response.status)
            try:
                yield response
            except (ValueError, KeyError, TypeError) as error:
                raise ServerError(f"{path} does not answer as vLLM does") from error


async def _refusal(response: aiohttp.ClientResponse) -> str:
    said = await response.text(errors="replace")
    if "Location" in response.headers:
        said = f"moved to {response.headers['Location']}"
    elif response.content_type == "text/html":
        said = response.reason or ""
    try:
        said = _message(json.loads(said))
    except ValueError:
        said = said.strip()
    return f"{response.status} ({said})"


def _status(event: Mapping[str, Any]) -> int | None:
    """Returns the status of HTTP in an error event. vLLM sends one if a stream has begun."""
    code = event["error"].get("code") if isinstance(event["error"], dict) else None
    return code if isinstance(code, int) else None


def _message(error: object) -> str:
    """Returns the text inside one of the forms that errors have."""
    for name in ("error", "message", "detail"):
        if isinstance(error, dict) and name in error:
            return _message(error[name])
    return str(error)


def open_session(api_key: str = "", call_s: float | None = None) -> aiohttp.ClientSession:
    """Returns a session that gives up each request but a completion after ``call_s``."""
    return aiohttp.ClientSession(
        # The server closes idle connections after about one pause, which could lose a request.
        connector=aiohttp.TCPConnector(limit=0, force_close=True),
        headers={"Authorization": f"Bearer {api_key}"} if api_key else None,
        read_bufsize=_LINE_BYTES,
        timeout=aiohttp.ClientTimeout(
            total=call_s, sock_connect=call_s and min(call_s, _CONNECT_S)
        ),
    )
