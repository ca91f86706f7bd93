# SPDX-License-Identifier: Apache-2.0
"""What the servers of a host have in common: their address, their start and their log."""

import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

import attrs

from umbp.backends.lookup.sockets import listener
from umbp.errors import ConfigError
from umbp.utils.private_files import FolderUse, check_private_directory, private_directory
from umbp.utils.text import one_line

SCHEME: Final = "unix://"

_LOG_TAIL_BYTES: Final = 400


@attrs.frozen
class UnixAddress:
    """A server's address. ``path`` is the absolute path of its socket, in a private directory."""

    path: Path

    def __str__(self) -> str:
        return f"{SCHEME}{self.path}"

    def listener(self) -> int | None:
        """Returns the server's pid, 0 if the pid is unknown, or None if no process listens."""
        return listener(self.path)

    def check_private(self) -> None:
        """Raises ``ConfigError`` if ``make_private`` would, but creates nothing."""
        check_private_directory(self.path.parent, self._use)

    def make_private(self) -> None:
        """Creates the socket's directory. Raises ``ConfigError`` if other users may enter it."""
        private_directory(self.path.parent, self._use)

    @property
    def _use(self) -> FolderUse:
        return FolderUse(
            "server socket directory",
            "set option address to a path in a new directory that umbp may create",
            lambda folder: UnixAddress(folder / self.path.name),
        )


def detached(command: Sequence[str]) -> list[str]:
    """Returns a command that starts another in the background. Run it in a new session.

    The shell exits at once, so the server is not a child of this process: this process need not
    wait for it, and signals to the engine's process group do not reach it.
    """
    return ["/bin/sh", "-c", '"$@" &', "sh", *command]


def python_environment() -> dict[str, str]:
    """Returns the environment for a child Python: this process's ``sys.path``, one BLAS thread."""
    python_path = os.pathsep.join(map(os.path.abspath, sys.path))
    return os.environ | {"PYTHONPATH": python_path, "OPENBLAS_NUM_THREADS": "1"}


def open_log(path: Path) -> IO[bytes]:
    """Opens a log file to append to it, or raises ``ConfigError``."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        return os.fdopen(os.open(path, flags, 0o600), "ab")
    except OSError as error:
        raise ConfigError(
            f"log file {path} cannot be opened: {error.strerror}; name another one"
        ) from error


def log_tail(path: Path | None) -> str:
    """Returns the end of a log file as one line, to add to an error message."""
    if path is None:
        return ""
    try:
        text = path.read_bytes()[-_LOG_TAIL_BYTES:].decode(errors="replace")
    except OSError:
        return ""
    return f"; {path} ends with: {one_line(text)}" if text.strip() else f"; see {path}"
