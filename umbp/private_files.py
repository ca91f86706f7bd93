# SPDX-License-Identifier: Apache-2.0
"""Creates folders that only this user may enter, and locks files against other processes."""

import fcntl
import os
import stat
import tempfile
import time
from pathlib import Path
from typing import Final

from umbp.errors import ConfigError

_ADVICE: Final = "set socket_dir to a directory in which umbp may create its own"
_POLL_S: Final = 0.002


def private_directory(
    path: Path, *, what: str = "lookup socket directory", advice: str = _ADVICE
) -> None:
    """Creates a directory if it is missing, and checks that it is private and writable.

    Raises ``ConfigError`` on failure. The message begins with ``what`` and ends with ``advice``.
    """
    try:
        path.mkdir(mode=0o700, exist_ok=True)
        found = path.lstat()
    except OSError as error:
        raise ConfigError(f"{what} {path} cannot be made: {error.strerror}; {advice}") from error
    mode = stat.S_IMODE(found.st_mode)
    problem = None
    if not stat.S_ISDIR(found.st_mode):
        problem = "is not a directory"
    elif found.st_uid != os.geteuid():
        problem = f"belongs to user {found.st_uid}, not {os.geteuid()}"
    elif mode & 0o077:
        problem = f"has mode {mode:04o} and must have 0700 (chmod 700 {path})"
    elif not os.access(path, os.W_OK | os.X_OK):
        problem = "is not writable"
    if problem:
        raise ConfigError(f"{what} {path} {problem}; {advice}")


def check_private_directory(
    path: Path, *, what: str = "lookup socket directory", advice: str = _ADVICE
) -> None:
    """Raises ``ConfigError`` if ``private_directory`` would, but leaves nothing behind."""
    if os.path.lexists(path):
        private_directory(path, what=what, advice=advice)
        return
    try:
        # Not ``path`` itself, which another engine may be about to use.
        with tempfile.TemporaryDirectory(prefix=".umbp-", dir=path.parent) as folder:
            Path(folder, path.name).mkdir()
    except OSError as error:
        raise ConfigError(f"{what} {path} cannot be made: {error.strerror}; {advice}") from error


def names(path: Path, file: os.stat_result | None) -> bool:
    """Returns whether a path still leads to a file. Keep it open, or its inode may be reused."""
    try:
        return file is not None and os.path.samestat(path.lstat(), file)
    except (FileNotFoundError, NotADirectoryError):
        return False


def open_locked(path: Path, give_up_s: float = 0.0) -> int:
    """Opens and locks a file, and returns its descriptor. Closing the descriptor unlocks the file.

    Creates the file if necessary. Raises ``OSError`` if opening fails, and ``BlockingIOError`` if
    another process still holds the lock when ``time.monotonic()`` reaches ``give_up_s``.
    """
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        is_ours = False
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Another process may have removed or replaced the file since we opened it.
            if is_ours := names(path, os.fstat(descriptor)):
                return descriptor
        except BlockingIOError:
            if time.monotonic() >= give_up_s:
                raise
            time.sleep(_POLL_S)
        finally:
            if not is_ours:
                os.close(descriptor)


def replace_file(path: Path, text: str) -> None:
    """Writes a file so that other processes see all of it or nothing."""
    file, name = tempfile.mkstemp(prefix=".umbp-", dir=path.parent)
    try:
        with open(file, "w", encoding="utf-8") as opened:
            opened.write(text)
        os.replace(name, path)
    finally:
        Path(name).unlink(missing_ok=True)
