# SPDX-License-Identifier: Apache-2.0
"""Records how long AMD's driver has paused the processes of each step."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from gpu_run.folder import Folder
from gpu_run.guard import descendants
from umbp.machine.gpu_pauses import read_evicted

_ROOT: Final = Path("/")


def note_pauses(folder: Folder, step: str, guard: int) -> None:
    """Call this again and again, because the driver forgets a process when it ends."""
    for process in descendants(guard):
        if evicted := read_evicted(process, _ROOT):
            folder.note_evicted(step, evicted.ms, is_own=evicted.is_own)
            if not evicted.is_own:
                return


def pause_lines(folder: Folder) -> Iterator[str]:
    """Yields a table with the longest pauses first."""
    found = {
        name: one["evicted"] for name, one in folder.state["begun"].items() if "evicted" in one
    }
    if not found:
        yield "The driver has shown no `evicted_ms` below `/sys/class/kfd/kfd/proc`."
        return
    yield (
        "The driver stops a process's GPU work when Linux moves one of its pages, and adds that "
        "time to `evicted_ms`. Each row has the largest figure that was seen during the step. "
        "A container cannot tell its own processes from the host's others."
    )
    yield from ("", "| step | `evicted_ms` | among the processes of |", "| --- " * 3 + "|")
    for name, (ms, is_own) in sorted(found.items(), key=lambda one: -one[1][0]):
        yield f"| {name} | {ms} | {'the step' if is_own else 'the host'} |"
