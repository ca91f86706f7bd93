# SPDX-License-Identifier: Apache-2.0
"""Sends what vLLM prints to a log file."""

import contextlib
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, TextIO, TypeVar

from umbp.errors import ConfigError, UmbpError
from umbp.utils.console import open_console

if TYPE_CHECKING:
    from rich.console import Console

T = TypeVar("T")

_LOG_TAIL_LINES: Final = 15


class RunFailed(Exception):
    """A run of vLLM failed. The message says why, in one line."""


def cache_directory() -> Path:
    """Returns umbp's folder in the user's cache, as the XDG base directory specification says."""
    configured = os.environ.get("XDG_CACHE_HOME", "")
    # The specification says to ignore a relative path.
    base = Path(configured) if os.path.isabs(configured) else Path.home() / ".cache"
    return base / "umbp"


def run_with_log(name: str, work: Callable[["Console"], T], *, keep: bool = False) -> T:
    """Calls ``work`` with a console that prints to the terminal. Other output goes to a log file.

    Without ``keep``, removes the log if ``work`` succeeds or an ``UmbpError`` explains the failure.
    """
    directory = cache_directory()
    log_file = directory / f"{name}-{os.getpid()}.log"
    try:
        directory.mkdir(parents=True, exist_ok=True)
        log_file.write_text("", encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            f"the cache folder {directory} cannot be written ({error.strerror}); set XDG_CACHE_HOME"
            " to another one"
        ) from error
    with output_to_file(log_file) as terminal:
        console = open_console(terminal)
        try:
            result = work(console)
        except RunFailed as error:
            raise RunFailed(f"{error} (log: {log_file})") from None
        except Exception as error:
            mistake = _umbp_error(error)
            if mistake is not None:
                _dispose(log_file, console, keep)
                raise mistake from error
            with log_file.open("a", encoding="utf-8") as log:
                traceback.print_exc(file=log)
            lines = log_file.read_text(encoding="utf-8", errors="replace").splitlines()
            console.print(*lines[-_LOG_TAIL_LINES:], sep="\n")
            message = str(error).partition("\n")[0]
            raise RunFailed(f"{type(error).__name__}: {message} (log: {log_file})") from error
        _dispose(log_file, console, keep)
    return result


def _dispose(log_file: Path, console: "Console", keep: bool) -> None:
    if keep:
        console.print(f"log of the engine: {log_file}", soft_wrap=True)
    else:
        log_file.unlink()


def _umbp_error(error: BaseException | None) -> UmbpError | None:
    """Returns the error of umbp that caused an error of vLLM, or None."""
    while error is not None and not isinstance(error, UmbpError):
        error = error.__cause__ or error.__context__
    return error


@contextlib.contextmanager
def output_to_file(path: Path) -> Iterator[TextIO]:
    """Appends all output of this process to a file, including that of native libraries.

    Yields a stream that still writes to the original standard output.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    saved = {number: os.dup(number) for number in (1, 2)}
    try:
        with open(path, "ab", buffering=0) as log, os.fdopen(os.dup(1), "w") as terminal:
            for number in saved:
                os.dup2(log.fileno(), number)
            yield terminal
    finally:
        # Output that is still buffered belongs in the file.
        sys.stdout.flush()
        sys.stderr.flush()
        for number, copy in saved.items():
            os.dup2(copy, number)
            os.close(copy)
