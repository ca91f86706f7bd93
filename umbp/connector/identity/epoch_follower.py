# SPDX-License-Identifier: Apache-2.0
"""Confirms resets for an engine, also while that is idle. See ``backends.epoch_followers``."""

import contextlib
import math
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk.mounts import is_local
from umbp.backends.epoch_followers import FollowerLock
from umbp.utils.threads import Thread

_POLL_S: Final = 0.2
_RENEW_S: Final = 2.0

_LEASE_S: Final = 45.0
"""How long a lock surely lasts on a network volume, whose server drops those of a silent host."""

_WAIT_S: Final = 1.0
"""How long the start and the end of an engine wait for the thread."""


class EpochFollower:
    """Keeps a ``FollowerLock`` at the number that ``read`` returns, on a thread of its own.

    ``read`` must have given the epoch to the engine when it returns. ``used_s`` returns when the
    engine has last asked for the epoch.
    """

    def __init__(
        self,
        lock: FollowerLock,
        path: Path,
        read: Callable[[], int | None],
        used_s: Callable[[], float],
    ) -> None:
        self._lock = lock
        self._path = path
        self._read = read
        self._used_s = used_s
        self._has_news = threading.Event()
        self._has_tried = threading.Event()
        self._is_closed = False
        self._awaited_until_s = -math.inf
        self._thread = Thread(self._run, "umbp-epoch-follower")
        self._thread.start()
        self._has_tried.wait(_WAIT_S)

    def is_awaited(self) -> bool:
        """Returns whether each reset that has reported success has waited for this engine."""
        return time.monotonic() < self._awaited_until_s

    def wake(self) -> None:
        self._has_news.set()

    def close(self) -> None:
        self._is_closed = True
        self._has_news.set()
        self._thread.join(_WAIT_S)

    def _run(self) -> None:
        held, renewed_s = None, -math.inf
        while not self._is_closed:
            self._has_news.clear()
            number = self._read()
            if number == 0:  # The lock's file may be gone, too.
                held, self._awaited_until_s = None, -math.inf
            elif number and (number != held or time.monotonic() > renewed_s + _RENEW_S):
                # An idle engine makes no file, because the folder's deletion may be under way.
                creates = number != held or self._used_s() > renewed_s
                held, renewed_s = number, time.monotonic()
                self._renew(number, creates=creates)
            self._has_tried.set()
            self._has_news.wait(_POLL_S)
        self._awaited_until_s = -math.inf
        self._lock.release()

    def _renew(self, number: int, *, creates: bool) -> None:
        begun_s, lease_s = time.monotonic(), _LEASE_S
        with contextlib.suppress(OSError):
            lease_s = math.inf if is_local(self._path) else _LEASE_S
        try:
            self._lock.move_to(number, creates=creates)
        except OSError:
            self._awaited_until_s = -math.inf
        else:
            # A reset just before the lock has not waited, so only a later read makes it count.
            if self._read():
                self._awaited_until_s = begun_s + lease_s
