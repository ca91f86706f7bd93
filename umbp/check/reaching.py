# SPDX-License-Identifier: Apache-2.0
"""Reads a server's URL, and says why the server cannot be reached. ``umbp status`` does so, too."""

import asyncio
import os
import re
from typing import Final
from urllib.parse import urlsplit

import aiohttp

from umbp.check.client import ServerError
from umbp.errors import ConfigError

_ROUTE: Final = re.compile(r"(/metrics|/v1(/chat|/models)?|(/v1)?(/chat)?/completions)$")
"""One of vLLM's routes. What comes before it is the server's root path, whatever its name."""


def root_url(given: str) -> str:
    """Returns the URL below which vLLM has its routes. People often give that of OpenAI's API."""
    example = "give one like http://localhost:8000"
    if "@" in given or "?" in given:
        raise ConfigError(f"the URL has a user or a query; {example}, and a key with --api-key")
    try:
        parts = urlsplit(given if "://" in given else f"http://{given}")
        (parts.hostname or "").encode("idna")
        is_usable = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_usable = False
    if not is_usable:
        raise ConfigError(f"{given!r} is not the URL of a server; {example}")
    path = _ROUTE.sub("", parts.path.rstrip("/"))
    return f"{parts.scheme}://{parts.netloc}{path}"


def clean_key(given: str) -> str:
    """Returns an API key as a header can have it."""
    key = given.strip()
    if not (key.isascii() and key.isprintable()):
        raise ConfigError("the API key has characters that HTTP does not allow; check --api-key")
    return key


def why_unreachable(error: Exception, *, has_key: bool) -> tuple[str, str] | None:
    """Returns the cause and what to do, or None for a ``ServerError`` that no key would mend."""
    if isinstance(error, asyncio.TimeoutError):
        return "no answer in time", "check the URL and vLLM's log, or raise --timeout"
    if isinstance(error, aiohttp.ClientSSLError):
        return f"TLS failed ({error.os_error})", "check http or https, and SSL_CERT_FILE"
    if isinstance(error, aiohttp.ClientConnectorError):
        number = error.errno or 0
        reason = os.strerror(number) if number > 0 else error.strerror
        return f"cannot connect ({reason})", "check the URL, and that vLLM has finished its start"
    if not isinstance(error, ServerError):
        return f"the connection broke ({error})", "check the URL, and look at vLLM's log"
    if error.status in (401, 403):
        return str(error), "check the API key" if has_key else "set VLLM_API_KEY, or give --api-key"
    return None
