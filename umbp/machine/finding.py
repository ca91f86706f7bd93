# SPDX-License-Identifier: Apache-2.0
"""The result of a check."""

import enum
import functools
from typing import Final

import attrs


class Level(enum.Enum):
    OK = "ok"
    WARN = "warn"
    """The engine starts, but is slower or restores less than it could."""
    FAIL = "fail"
    """The engine does not start, or restores nothing."""
    SKIP = "skip"
    """The check does not apply, or could not run."""


@attrs.frozen
class Finding:
    """A line of the doctor or the log. ``advice`` tells the user what to do, and may be empty."""

    level: Level
    what: str
    advice: str = ""
    subject: str = ""

    def __str__(self) -> str:
        return f"{self.what}; {self.advice}" if self.advice else self.what


ok: Final = functools.partial(Finding, Level.OK)
warn: Final = functools.partial(Finding, Level.WARN)
fail: Final = functools.partial(Finding, Level.FAIL)
skip: Final = functools.partial(Finding, Level.SKIP)
