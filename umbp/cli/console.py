# SPDX-License-Identifier: Apache-2.0
"""Prints lines, tables and progress, and sends what vLLM prints to a log file.

All output of the commands passes through here, so that foreign text stays text.
"""

import contextlib
import json
import os
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TextIO, TypeVar

from umbp.errors import ConfigError, UmbpError
from umbp.utils.text import as_text

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

T = TypeVar("T")

_PLAIN_COLUMNS: Final = 100
"""Width of the output if it goes to a file or a pipe instead of a terminal."""

_LOG_TAIL_LINES: Final = 15


class RunFailed(Exception):
    """A run of vLLM failed. The message says why, in one line."""


def say(*lines: str, file: TextIO | None = None) -> None:
    """Prints each argument as one line, or else an empty line."""
    print(*map(as_text, lines), sep="\n", file=file, flush=True)


def print_json(value: object) -> None:
    print(json.dumps(value, indent=2))


def open_console(stream: TextIO) -> "Console":
    """Returns a console that shows each string, also in a table, as one line without markup."""
    from rich.console import Console
    from rich.text import Text

    class PlainConsole(Console):
        def render_str(self, text: str, **_: Any) -> Text:
            return Text(as_text(text))

    return PlainConsole(file=stream, width=None if stream.isatty() else _PLAIN_COLUMNS)


def new_table(*, gap: int) -> "Table":
    """Returns an empty table with a line below its header. Columns are ``gap`` spaces apart."""
    from rich import box
    from rich.table import Table

    # The box itself puts one space between columns.
    return Table(box=box.SIMPLE_HEAD, padding=(0, gap - 1, 0, 0), show_edge=False, pad_edge=False)


def folded(text: str) -> "Text":
    """Returns a heading or a cell whose line breaks are meant."""
    from rich.text import Text

    return Text("\n".join(map(as_text, text.split("\n"))))


def print_rows(
    console: "Console",
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    numbers: bool = False,
) -> None:
    """Prints a table. ``numbers`` right-aligns all columns except the first."""
    table = new_table(gap=2)
    for index, column in enumerate(columns):
        table.add_column(folded(column), justify="right" if numbers and index else "left")
    for row in rows:
        table.add_row(*row)
    console.print(table)


@contextlib.contextmanager
def step(console: "Console", title: str) -> Iterator[None]:
    """Prints the title of a step and, when the step ends, its duration."""
    console.print(f"{title} ... ", end="", soft_wrap=True)
    begun_s = time.monotonic()
    ending = "failed after "
    try:
        yield
        ending = ""
    finally:
        console.print(f"{ending}{time.monotonic() - begun_s:.1f} s")


@contextlib.contextmanager
def progress_line(
    stream: TextIO, clock: Callable[[], float] = time.monotonic
) -> Iterator[Callable[[str], None]]:
    """Yields a function that shows how far long work has come. Work of a second shows nothing.

    On a terminal, one line changes and vanishes at the end. A file gets a line every five seconds.
    """
    is_terminal = stream.isatty()
    due_s, width = clock() + 1, 0

    def show(text: str) -> None:
        nonlocal due_s, width
        if clock() >= due_s:
            text = as_text(text)
            due_s, width = clock() + (0.1 if is_terminal else 5), max(width, len(text))
            stream.write(f"\r{text:<{width}}" if is_terminal else f"{text}\n")
            stream.flush()

    try:
        yield show
    finally:
        if is_terminal and width:
            print(f"\r{'':<{width}}\r", end="", file=stream, flush=True)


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
