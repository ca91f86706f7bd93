# SPDX-License-Identifier: Apache-2.0
"""Asks a server and each of its pools for a sign of life, and refuses a server that is too old.

Linux accepts connections for a stopped process, so a listening socket proves nothing.
"""

import contextlib
import os
import socket
from pathlib import Path
from typing import Final

from umbp.backends.cache.client import CacheClient
from umbp.backends.lookup.sockets import listener
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import BackendError, ConfigError

ANSWER_S: Final = 5.0


def silent_part(address: Address) -> str:
    """Says which process of a server does not answer, if any. Joins nothing, and uses no disk."""
    if not _server_answers(address.path):
        return f"{_who(address.path)} of the server at {address} does not answer"
    for path in sorted(address.path.parent.iterdir()):
        rank = path.suffix[1:]
        is_pool = rank.isdecimal() and path == address.beside(rank)
        if is_pool and listener(path) is not None and not _pool_answers(path):
            return f"{_who(path)}, which has the pool of rank {rank} at {address}, does not answer"
    return ""


def refuse_old_server(address: Address) -> None:
    """Raises ``ConfigError`` for a server before 0.13, whose messages have today's version."""

    def is_old() -> bool:
        settings = PoolSettings.read(address)
        return settings is not None and not settings.history_bytes

    # A new server replaces the settings of the last one before it answers.
    if is_old() and _server_answers(address.path) and is_old():
        raise ConfigError(
            f"the server at {address} is from umbp 0.12 or earlier, and too old for this engine; "
            "restart it with this release, or stop the engines that have started it"
        )


def _server_answers(path: Path) -> bool:
    """Returns whether a server runs. One that does hangs up on a client that says nothing."""
    with socket.socket(socket.AF_UNIX) as connection, contextlib.suppress(OSError):
        connection.settimeout(ANSWER_S)
        connection.connect(os.fspath(path))
        connection.shutdown(socket.SHUT_WR)
        return not connection.recv(1)
    return False


def _pool_answers(path: Path) -> bool:
    with contextlib.suppress(OSError, BackendError, ConfigError):
        client = CacheClient(path, ANSWER_S, start_s=ANSWER_S)
        try:
            client.pin_present([])  # Unlike a lookup, this needs the pool's lock.
        finally:
            client.close(0.0)
        return True
    return False


def _who(path: Path) -> str:
    return f"process {process}" if (process := listener(path)) else "the process"
