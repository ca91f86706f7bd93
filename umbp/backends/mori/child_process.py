# SPDX-License-Identifier: Apache-2.0
"""Runs a program as a child process, which never outlives this process.

The child ends even if this process is killed, because Linux then sends the child a signal
(``PR_SET_PDEATHSIG``, prctl(2)).
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import Final

from umbp.backends.host.servers import log_tail as log_tail
from umbp.backends.host.servers import open_log as open_log
from umbp.errors import BackendUnavailable

STOP_TIMEOUT_S: Final = 5.0

_RUN_TIED: Final = """
import ctypes, os, signal, sys
PR_SET_PDEATHSIG = 1
ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
# There is no signal if the parent has died before this call.
if os.getppid() == int(sys.argv[1]):
    os.execv(sys.argv[2], sys.argv[2:])
"""
"""Script that asks Linux for the signal, then executes the program. The ``preexec_fn`` of
``subprocess`` is no alternative, because it can deadlock if this process has several threads."""


class ChildProcess:
    """A running program. Linux kills it when the thread that created this object ends.

    The program gets only the variables in ``environment``. If ``log_path`` is None, the program
    writes to the output of this process. ``what`` names the program in error messages.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        log_path: Path | None,
        *,
        what: str,
    ) -> None:
        self._what = what
        self._log_path = log_path
        with contextlib.ExitStack() as files:
            log = None if log_path is None else files.enter_context(open_log(log_path))
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", "-c", _RUN_TIED, str(os.getpid()), *command],
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def process_id(self) -> int:
        """The pid of the program."""
        return self._process.pid

    def require_running(self) -> None:
        """If the program has ended, raises ``BackendUnavailable`` with the end of its log."""
        status = self._process.poll()
        if status is not None:
            raise BackendUnavailable(
                f"{self._what} ended with status {status}{log_tail(self._log_path)}"
            )

    def wait(self, timeout_s: float | None = None) -> int | None:
        """Waits for the program to end. Returns its exit status, or None after ``timeout_s``."""
        try:
            return self._process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            return None

    def stop(self) -> None:
        """Ends the program, even if it is suspended. Idempotent."""
        if self._process.poll() is not None:
            return
        # The program has nothing to save: its objects, or its list of objects, are in memory.
        self._process.terminate()
        self._process.send_signal(signal.SIGCONT)
        if self.wait(STOP_TIMEOUT_S) is None:
            self._process.kill()
            self._process.wait()


def add_library_directories(
    environment: MutableMapping[str, str], directories: Sequence[str]
) -> None:
    """Puts directories at the front of ``LD_LIBRARY_PATH`` in a program's environment."""
    path = [*directories, environment.get("LD_LIBRARY_PATH", "")]
    environment["LD_LIBRARY_PATH"] = os.pathsep.join(part for part in path if part)
