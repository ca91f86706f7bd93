# SPDX-License-Identifier: Apache-2.0
"""Progress on stdout, logs of commands, and the errors that end a set-up."""

from __future__ import annotations

import subprocess
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

from setup_env import layout

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

LOG_TAIL_LINES = 15
NETWORK_ADVICE = "check the network and pip's configuration, then run this again"


class SetupError(Exception):
    """Ends the set-up. The message is one line: what failed and what to do.

    Attributes:
        detail: The last lines of the failed command's log.
    """

    def __init__(self, message: str, detail: str = "") -> None:
        super().__init__(message)
        self.detail = detail


class MoriUnavailableError(SetupError):
    """MORI does not work on this machine. The set-up continues without it."""


class Console:
    """Prints a line when a step begins, and one when it ends. Steps may run at the same time."""

    def __init__(self) -> None:
        self._begin = time.monotonic()

    def say(self, text: str) -> None:
        """Prints one line."""
        print(f"{text}\n", end="", flush=True)  # One write, among threads.

    @contextmanager
    def step(self, title: str) -> Iterator[None]:
        """Prints the title when the `with` block begins, and the duration when the block ends."""
        begin = time.monotonic()
        self._say_timed(f"{title} ...")
        try:
            yield
        except BaseException as error:
            self._say_timed(f"{title}: failed after {time.monotonic() - begin:.1f} s")
            if isinstance(error, SetupError) and error.detail:
                self.say(error.detail)
            raise
        self._say_timed(f"{title}: done in {time.monotonic() - begin:.1f} s")

    def _say_timed(self, text: str) -> None:
        self.say(f"[{time.monotonic() - self._begin:6.1f} s] {text}")


def run_logged(
    command: Sequence[str | Path],
    log_name: str,
    *,
    advice: str,
    environment: Mapping[str, str] | None = None,
) -> None:
    """Runs a command with its output in `.envs/logs/<log_name>.log`.

    Args:
        command: The program and its arguments.
        log_name: Name of the log, without its ending. An older log of this name is replaced.
        advice: What the user should do if the command fails.
        environment: All environment variables of the command; default: those of this process.

    Raises:
        SetupError: The command failed.
    """
    layout.LOGS.mkdir(parents=True, exist_ok=True)
    path = layout.LOGS / f"{log_name}.log"
    words = [str(word) for word in command]
    with path.open("w", encoding="utf-8") as log:
        log.write("$ " + " ".join(words) + "\n")
        log.flush()
        result = subprocess.run(
            words,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=subprocess.STDOUT,
            env=environment,
            check=False,
        )
    if result.returncode != 0:
        message = f"{words[0]} ended with status {result.returncode}: {advice} (log: {path})"
        raise SetupError(message, log_tail(path))


def log_tail(path: Path) -> str:
    """The last lines of a log, indented."""
    lines = path.read_text(encoding="utf-8", errors="replace").splitlines()
    return "\n".join(f"    {line}" for line in lines[-LOG_TAIL_LINES:])
