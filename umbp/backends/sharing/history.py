# SPDX-License-Identifier: Apache-2.0
"""Gives the schedulers of a server's engines one ``History``, which ends with the server's pool."""

import contextlib
import os
import threading

from umbp.backends.cache.memory_file import create_memory_file
from umbp.backends.history import HISTORY_BYTES, History
from umbp.backends.sharing.address import Address
from umbp.backends.sharing.link import ServerLink
from umbp.backends.sharing.messages import POLL_S, SILENT_S
from umbp.backends.sharing.settings import PoolSettings
from umbp.errors import BackendError, ConfigError
from umbp.utils.threads import Thread


def create_history_file() -> int:
    """Returns the descriptor of an empty history. Its pages take memory once an engine maps it."""
    file = create_memory_file("umbp-history")
    os.ftruncate(file, HISTORY_BYTES)
    return file


class ServerHistory(History):
    """A ``History`` in the memory of the server at an address. It follows that server's restarts.

    The constructor waits up to ``SILENT_S`` for the first server.
    """

    def __init__(self, address: Address, namespace: bytes) -> None:
        super().__init__(namespace)
        self._address = address
        self._is_closed = threading.Event()
        self._has_tried = threading.Event()
        self._link: ServerLink | None = None
        Thread(self._follow, "umbp-history").start()
        self._has_tried.wait(SILENT_S)

    def close(self) -> None:
        self._is_closed.set()
        if (link := self._link) is not None:
            link.hang_up()

    def _follow(self) -> None:
        while not self._is_closed.is_set():
            with contextlib.suppress(OSError, BackendError, ConfigError):
                self._use_server()
            self.share(None)
            self._has_tried.set()
            self._is_closed.wait(POLL_S)

    def _use_server(self) -> None:
        settings = PoolSettings.read(self._address)
        if settings is None or settings.history_bytes != HISTORY_BYTES:
            return
        with contextlib.closing(ServerLink(self._address, self._is_closed)) as link:
            self._link = link
            file = link.take_history()
            try:
                self.share(file)
            finally:
                os.close(file)
            self._has_tried.set()
            if not self._is_closed.is_set():
                link.wait_for_end()
