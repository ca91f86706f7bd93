# SPDX-License-Identifier: Apache-2.0
"""Runs a program as a child process, which never outlives this process."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, MutableMapping, Sequence
from pathlib import Path
from typing import Final

from umbp.backends.host.servers import log_tail as log_tail
from umbp.backends.host.servers import open_log as open_log
from umbp.errors import BackendUnavailable
from umbp.utils.processes import tied

STOP_TIMEOUT_S: Final = 5.0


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
                tied(command),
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
