# SPDX-License-Identifier: Apache-2.0
"""Prints the doctor's findings, as text and as JSON."""

import os
import shutil
import sys
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

import attrs
import typer

from umbp.machine.finding import Finding, Level
from umbp.utils.console import say
from umbp.utils.text import as_text

_COLOURS: Final = {"ok": "green", "warn": "yellow", "fail": "red"}


def print_findings(findings: Sequence[Finding], *, show_all: bool) -> None:
    shown = [one for one in findings if show_all or one.level is not Level.SKIP]
    sys.stdout.writelines(f"{line}\n" for line in _lines(shown))  # With colors.
    counts = Counter(finding.level for finding in findings)
    hidden = " (not run; --all says why)" * (shown != findings)
    say(", ".join(f"{counts[level]} {level.value}" for level in Level) + hidden)


def to_json(findings: Sequence[Finding]) -> dict[str, Any]:
    return {
        "ok": all(finding.level.value != "fail" for finding in findings),
        "findings": [attrs.asdict(one) | {"level": one.level.value} for one in findings],
    }


def _lines(findings: Sequence[Finding]) -> Iterator[str]:
    """Yields each finding and its advice as text. On a terminal, wraps and colors the text."""
    is_terminal = sys.stdout.isatty()
    columns = shutil.get_terminal_size().columns if is_terminal else sys.maxsize
    width = max((len(finding.subject) for finding in findings), default=0)
    indent = " " * (width + 8)
    for finding in findings:
        level = finding.level.value
        head = f"{level:<4}  {finding.subject:<{width}}  "
        text = _fill(finding.what, columns, head, indent)
        if is_terminal and "NO_COLOR" not in os.environ:
            text = typer.style(level, fg=_COLOURS.get(level)) + text.removeprefix(level)
        yield text
        if finding.advice:
            yield _fill(finding.advice, columns, f"{indent}-> ", f"{indent}   ")


def _fill(text: str, columns: int, first: str, rest: str) -> str:
    lines = textwrap.wrap(text, columns, initial_indent=first, subsequent_indent=rest)
    return "\n".join(map(as_text, lines))
