# SPDX-License-Identifier: Apache-2.0
"""Reads how long AMD's driver has paused the GPU work of a process.

ROCm does not pin page-locked memory. If Linux moves one of its pages, the driver stops all queues
of the process until it has checked every page. It adds that time to ``evicted_ms`` afterwards, so
the figure lacks a pause that still lasts.
"""

import os
from pathlib import Path
from typing import Final

import attrs

_PROCESSES: Final = "sys/class/kfd/kfd/proc"

_PIDS_OF_HOST: Final = "pid:[4026531836]"
"""The fixed name that Linux gives its first namespace of process ids, which is the host's."""


@attrs.frozen
class Evicted:
    """How many milliseconds AMD's driver has paused a process, on the GPU where that is most.

    Attributes:
        is_own: Whether it belongs to the process. The driver names processes by their ids on the
            host, which a container cannot learn. There, it is the largest of all processes.
    """

    ms: int
    is_own: bool

    def __str__(self) -> str:
        whose = "for this process" if self.is_own else "for the most paused process of this host"
        return f"evicted_ms is {self.ms} {whose}"


def read_evicted(pid: int, root: Path = Path("/")) -> Evicted | None:
    """Returns how long AMD's driver has paused a process, or None if unknown. Raises no error.

    In a container, it ignores ``pid`` and takes the most paused process of the host.
    """
    is_own = not _has_own_pids(root)
    try:
        files = list((root / _PROCESSES).glob(f"{pid if is_own else '*'}/stats_*/evicted_ms"))
    except OSError:
        return None
    figures = [ms for ms in map(_read_number, files) if ms is not None]
    return Evicted(max(figures), is_own) if figures else None


def _has_own_pids(root: Path) -> bool:
    try:
        return os.readlink(root / "proc/self/ns/pid") != _PIDS_OF_HOST
    except OSError:
        return False


def _read_number(path: Path) -> int | None:
    try:
        return int(path.read_text())
    except (OSError, ValueError):  # Its process may just have ended.
        return None
