# SPDX-License-Identifier: Apache-2.0
"""Fetches the pages of metrics, all at once, and each with a limit on its time and its size."""

import asyncio
import contextlib
import datetime
import email.utils
import time
from collections.abc import Sequence
from typing import Final

import aiohttp
import attrs

from umbp.check.client import ServerError
from umbp.check.reaching import why_unreachable
from umbp.utils.text import one_line

PAGE_BYTES: Final = 32 << 20
"""The longest page. That of one engine has about 100 KiB."""


@attrs.frozen
class Page:
    """A server's metrics as text, and its time by the server's own clock."""

    url: str
    text: str
    time_s: float


@attrs.frozen
class Unread:
    """Why a server tells nothing about umbp, and what to do."""

    url: str
    cause: str
    next_step: str


def fetch_pages(urls: Sequence[str], api_key: str, timeout_s: float) -> list[Page | Unread]:
    """Returns one result for each URL of a server."""

    async def fetch_all() -> list[Page | Unread]:
        headers = {"Accept": "text/plain", "Accept-Encoding": "identity"}
        async with aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            headers=headers | ({"Authorization": f"Bearer {api_key}"} if api_key else {}),
            timeout=aiohttp.ClientTimeout(total=timeout_s),
            auto_decompress=False,  # A short answer could otherwise exceed the limit by far.
        ) as session:
            return await asyncio.gather(*(fetch(session, url) for url in urls))

    async def fetch(session: aiohttp.ClientSession, url: str) -> Page | Unread:
        try:
            return await _page(session, url)
        except (ServerError, aiohttp.ClientError, asyncio.TimeoutError) as error:
            why = why_unreachable(error, has_key=bool(api_key))
            cause, step = why or (str(error), "give the URL of vllm serve itself")
            return Unread(url, one_line(cause), step)

    return asyncio.run(fetch_all())


async def _page(session: aiohttp.ClientSession, url: str) -> Page:
    async with session.get(f"{url}/metrics", allow_redirects=False) as response:
        if (status := response.status) != 200:
            moved = response.headers.get("Location")
            reason = f"moved to {moved}" if moved else response.reason
            raise ServerError(f"/metrics answers {status} ({reason})", status)
        body = bytearray()
        async for piece in response.content.iter_any():
            body += piece
            if len(body) > PAGE_BYTES:
                raise ServerError(f"/metrics is longer than {PAGE_BYTES >> 20} MiB")
        time_s = time.time()
        with contextlib.suppress(ValueError, OverflowError):
            date = email.utils.parsedate_to_datetime(response.headers.get("Date", ""))
            # Every date of HTTP is in UTC, also if it names no zone.
            time_s = date.replace(tzinfo=date.tzinfo or datetime.timezone.utc).timestamp()
        return Page(url, body.decode(errors="replace"), time_s)
