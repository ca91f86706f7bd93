# SPDX-License-Identifier: Apache-2.0
"""Tells the operator why something fails, without a line for each request."""

import logging
import re
import time
from collections.abc import Callable
from typing import Final

from umbp.utils.text import one_line

_QUIET_S: Final = 600.0
"""A reason is news again if it has not occurred for this long."""

_REASONS_MAX: Final = 16
"""Limits the log and the memory if each failure has other words."""

_NUMBER: Final = re.compile(r"\w*\d\w*")


class FailureLog:
    """Warns once of each reason for one kind of failure. Repeats go to the debug log.

    Reasons are equal if they differ only in numbers, such as sizes, addresses and keys.
    """

    def __init__(
        self, logger: logging.Logger, what: str, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._logger = logger
        self._what = what
        self._clock = clock
        self._seen_s: dict[str, float] = {}

    def note(self, reason: object) -> None:
        text = one_line(reason) or repr(reason)
        kind, now_s = _NUMBER.sub("", text), self._clock()
        # A copy, so that two threads can at worst warn twice.
        recent = {one: at for one, at in self._seen_s.items() if now_s - at < _QUIET_S}
        is_news = kind not in recent and len(recent) < _REASONS_MAX
        if is_news or kind in recent:
            recent[kind] = now_s
        self._seen_s = recent
        if is_news:
            self._logger.warning("%s: %s (repeats are not logged)", self._what, text)
        else:
            self._logger.debug("%s: %s", self._what, text)
