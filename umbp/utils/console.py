# SPDX-License-Identifier: Apache-2.0
"""Prints lines, tables and progress.

All output of the commands passes through here, so that others' text stays text.
"""

import contextlib
import json
import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, TextIO

from umbp.utils.text import as_text

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

_PLAIN_COLUMNS: Final = 100
"""Width of the output if it goes to a file or a pipe instead of a terminal."""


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
