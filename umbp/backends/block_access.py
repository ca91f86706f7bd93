# SPDX-License-Identifier: Apache-2.0
"""Lets a job's blocks be taken back while the job hangs in a call that does not use them."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

from umbp.errors import BackendError


class BlockAccess:
    """A job's right to read or write its blocks in the GPU KV cache. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._user_count = 0
        self._ends: list[Any] = []
        self._is_revoked = False

    @contextlib.contextmanager
    def held(self, record_end: Callable[[], Any] | None = None) -> Iterator[None]:
        """Lets the caller use the blocks. Raises ``BackendError`` if they were taken back.

        If the caller only queues work on a device, ``record_end`` must return an event behind it.
        """
        with self._lock:
            if self._is_revoked:
                raise BackendError("the transfer has taken too long, and has lost its blocks")
            self._user_count += 1
        try:
            yield
        finally:
            ends = [record_end()] if record_end else []
            with self._lock:
                self._ends += ends
                self._user_count -= 1

    def revoke(self) -> bool:
        """Refuses all further use. Returns whether all earlier use has ended. Does not wait."""
        with self._lock:
            self._is_revoked = True
            return not self._user_count and all(end.query() for end in self._ends)
