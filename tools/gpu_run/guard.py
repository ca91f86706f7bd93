# SPDX-License-Identifier: Apache-2.0
"""Runs one step, and leaves none of its processes or temporary files: ``guard.py COMMAND ...``.

It stops the step when its own input closes, which also happens if its parent is killed. Servers
begin sessions of their own, so a signal to a process group would miss them.
"""

import contextlib
import ctypes
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

_PR_SET_CHILD_SUBREAPER: Final = 36
_POLL_S: Final = 0.1
_CLOSING_S: Final = 5.0


def descendants(ancestor: int) -> list[int]:
    """Returns the ids of all processes below this one."""
    parents = {}
    for process in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):
            fields = Path("/proc", process, "stat").read_bytes().rpartition(b")")[2].split()
            parents[int(process)] = int(fields[1])
    found = [ancestor]
    for known in found:
        found += [child for child, parent in parents.items() if parent == known]
    return found[1:]


def _signal_all(number: int) -> None:
    for process in descendants(os.getpid()):
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, number)


def _end_descendants() -> None:
    _signal_all(signal.SIGTERM)  # So they remove their shared memory.
    kill_s = time.monotonic() + _CLOSING_S
    with contextlib.suppress(ChildProcessError):  # None is left.
        while True:
            if os.waitpid(-1, os.WNOHANG)[0] == 0:
                if time.monotonic() > kill_s:
                    _signal_all(signal.SIGKILL)
                time.sleep(_POLL_S)


def main(command: list[str]) -> int:
    """Returns the command's exit status, which is above 128 after a signal."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # Orphans stay descendants.
    signal.signal(signal.SIGTERM, lambda *_: None)  # Its parent decides when it ends.
    # The name is short, because paths of sockets have at most 107 bytes.
    with tempfile.TemporaryDirectory(prefix="", ignore_cleanup_errors=True) as scratch:
        variables = os.environ | {"TMPDIR": scratch}
        step = subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL)
        while step.poll() is None and not select.select([0], [], [], _POLL_S)[0]:
            pass
        # The step ends before its servers, or it would record their end as a failure.
        step.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            step.wait(_CLOSING_S)
        step.kill()
        status = step.wait()
        _end_descendants()
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
