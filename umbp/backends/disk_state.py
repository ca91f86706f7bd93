# SPDX-License-Identifier: Apache-2.0
"""What the connector knows of a pool's disk: its states, and its part in a shutdown."""

import enum
from typing import Protocol, runtime_checkable


@runtime_checkable
class WritesBehind(Protocol):
    """A ``WorkerPool`` whose disk gets an object some time after its store."""

    def begin_shutdown(self) -> None:
        """Says that the engine's last stores follow, and that no request waits. Does not block."""


class DiskState(enum.Enum):
    """The state of a disk, as its metric labels it. docs/troubleshooting.md explains each."""

    OK = "ok"
    SLOW = "slow"
    BUDGET_SPENT = "budget_spent"
    TOO_SLOW = "too_slow"
    OPENING = "opening"
    HELD = "held"
    FULL = "full"
    READ_ONLY = "read_only"
    FAILING = "failing"
    STALLED = "stalled"
    OFF = "off"

    @property
    def gauge(self) -> str:
        """The entry of ``PoolStats.disk`` that is 1 in this state, and else 0."""
        return f"disk_is_{self.value}"
