# SPDX-License-Identifier: Apache-2.0
"""Starts a server that outlives this process, and opens and reads its log."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

from umbp.errors import ConfigError

_LOG_TAIL_BYTES: Final = 400


def detached(command: Sequence[str]) -> list[str]:
    """Returns a command that starts another in the background. Run it in a new session.

    The shell exits at once, so the server is not a child of this process: this process need not
    wait for it, and signals to the engine's process group do not reach it.
    """
    return ["/bin/sh", "-c", '"$@" &', "sh", *command]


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
    return f"; {path} ends with: {' '.join(text.split())}" if text.strip() else f"; see {path}"
