# SPDX-License-Identifier: Apache-2.0
"""What the reader, the writer and the health of a store's tier have in common."""

import logging
from collections.abc import Callable
from typing import Final

import attrs

from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.store.keeper import Keeper
from umbp.backends.cache.store.listing import Listing
from umbp.backends.cache.store.objects import Objects
from umbp.backends.cache.store.pace import Pace
from umbp.utils.failure_log import FailureLog

logger = logging.getLogger(__name__)


class Errors:
    """Keeps and logs the last error of each kind of call, such as "write". Thread-safe."""

    _KEPT_S: Final = 15.0

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last: dict[str, tuple[float, int | None]] = {}
        self._log = FailureLog(logger, "the store has a fault, and host memory works on")

    def note(self, kind: str, error: Exception) -> None:
        self._last[kind] = self._clock(), getattr(error, "errno", None)
        self._log.note(getattr(error, "strerror", None) or error)

    def clear(self, kind: str) -> None:
        self._last.pop(kind, None)

    def has(self, kind: str, within_s: float) -> bool:
        last = self._last.get(kind)
        return last is not None and self._clock() < last[0] + within_s

    def codes(self) -> set[int | None]:
        """Returns the numbers of the recent errors that no success has followed."""
        oldest_s = self._clock() - self._KEPT_S
        return {code for at_s, code in list(self._last.values()) if at_s > oldest_s}


@attrs.frozen(eq=False)
class Parts:
    """The parts of a store's tier that have no threads. See ``StoreShare`` for ``share``."""

    host: LocalManager
    objects: Objects
    listing: Listing
    pace: Pace
    keeper: Keeper
    errors: Errors
    share: float
