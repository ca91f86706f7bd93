# SPDX-License-Identifier: Apache-2.0
"""The limits on a log. They are checked while it is read, because a pipe may never end."""

import resource
import sys
from pathlib import Path
from typing import Final

from umbp.machine.limits import memory_limits
from umbp.options import format_size
from umbp.sizing.log import BadLog, LogEntry

FILES_MAX: Final = 100_000
REQUESTS_MAX: Final = 100_000_000
REQUEST_TOKENS_MAX: Final = 100_000_000
LINE_CHARS_MAX: Final = 256 << 20
"""vLLM logs about 12 MiB for a prompt of a million tokens."""
IDLE_LINES_MAX: Final = 1_000_000
"""In a row, without a request."""
TRIAL_LINES: Final = 100_000
"""A log that lacks a needed field in this many first lines is refused."""

LESS_MEMORY: Final = "give it a shorter part of the log, or more memory"

_REQUEST_BYTES, _BLOCK_BYTES = 700, 24
"""About the memory that a replay takes for each request, and for each of its blocks."""


class Limits:
    """Counts lines and requests, and raises ``BadLog`` at a limit."""

    def __init__(self) -> None:
        self.lines = self.requests = self._last_request = self._bytes = 0
        self._room = _free_bytes()

    def add_line(self) -> None:
        self.lines += 1
        if self.lines - self._last_request > IDLE_LINES_MAX:
            raise BadLog(
                f"has more than {IDLE_LINES_MAX:,} lines in a row without a request; filter them "
                "out, as with grep"
            )

    def add_request(self, entry: LogEntry) -> None:
        self.requests, self._last_request = self.requests + 1, self.lines
        self._bytes += _REQUEST_BYTES + len(entry.keys) + len(entry.chars)
        if self.requests > REQUESTS_MAX:
            raise BadLog(f"has more than {REQUESTS_MAX:,} requests; give a shorter part of it")

    def check_memory(self, blocks: int) -> None:
        """Beyond the limit of a container, Linux would end the process without a message."""
        if self._bytes + blocks * _BLOCK_BYTES > self._room:
            raise BadLog(
                f"has {self.requests:,} requests or more, which need more memory than the "
                f"{format_size(self._room)} that umbp has; {LESS_MEMORY}"
            )


def _free_bytes() -> int:
    if (limits := memory_limits()) is None:
        return sys.maxsize
    most, _ = resource.getrlimit(resource.RLIMIT_AS)
    if most == resource.RLIM_INFINITY:
        return limits.available_bytes
    mapped = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    return min(limits.available_bytes, most - mapped)
