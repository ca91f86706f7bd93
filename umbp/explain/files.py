# SPDX-License-Identifier: Apache-2.0
"""Finds an engine's reports in a ``report_dir``, and reads them line by line."""

import contextlib
import functools
import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from umbp.errors import ConfigError
from umbp.utils.console import say
from umbp.utils.shell import shell_word

MANIFESTS: Final = "*.manifest.json"
LOOKUPS: Final = "*.lookups.jsonl"
TRACES: Final = "*.trace.jsonl"

_LINE_MIB: Final = 64
"""The longest line of a report. One that lists the blocks of ten million tokens is shorter."""

_OPTIONS: Final = {MANIFESTS: "report_dir", LOOKUPS: "explain_lookups", TRACES: "trace_bytes"}


def reports_in(path: Path, pattern: str) -> list[Path]:
    """Returns a file itself, or a directory's reports of one kind, which it must have."""
    if not path.is_dir():
        return [path]
    found = sorted(one for one in path.glob(pattern) if one.is_file())
    if not found:
        raise ConfigError(
            f"{path} has no file {pattern} that this user can see; an engine writes one with "
            f"option {_OPTIONS[pattern]}"
        )
    return found


def newest(files: Sequence[Path], noun: str) -> Path:
    """Returns the file that was written last, and names it if there was a choice."""
    chosen = max(files, key=lambda path: path.stat().st_mtime_ns)
    if len(files) > 1:
        say(f"{chosen} is the newest of {len(files)} {noun}", file=sys.stderr)
    return chosen


def logs_in(path: Path) -> list[Path]:
    """Returns a file itself, or a directory's logs that have the namespace of its newest one.

    Those are of data-parallel engines. The others are of earlier starts with other settings.
    """
    files = reports_in(path, LOOKUPS)
    name = max(files, key=lambda one: one.stat().st_mtime_ns).name.partition("-dp")[0]
    chosen = [one for one in files if one.name.partition("-dp")[0] == name]
    if left := len(files) - len(chosen):
        say(
            f"left out {left} of {len(files)} logs, which are older than {chosen[0]}",
            file=sys.stderr,
        )
    return chosen


def read_lines(path: Path, pattern: str) -> Iterator[tuple[int, str]]:
    """Yields each line that is not empty, with its number, but not a last line that is cut off.

    A crash or a full volume leaves such a line. ``pattern`` describes the file in error messages.
    """
    last = None
    for number, line in _numbered(path, pattern):
        # After a crash of the host, zeros may stand for the last writes.
        if text := line.rstrip().rstrip("\0"):
            if last:
                yield last
            last = number, text
    if last and not _is_cut(last[1]):
        yield last
    elif last and last[0] > 1:
        say(f"{path}: its last line is cut off, and left out", file=sys.stderr)


def refuse_trace(path: Path, first_line: str) -> None:
    if first_line.startswith('{"umbp_trace"'):
        raise ConfigError(f"{path} is a trace; show it with `umbp trace {shell_word(path)}`")


def _is_cut(text: str) -> bool:
    with contextlib.suppress(ValueError, RecursionError):
        json.loads(text)
        return False
    return text.startswith("{")


def _numbered(path: Path, pattern: str) -> Iterator[tuple[int, str]]:
    def refusal(reason: str) -> ConfigError:
        return ConfigError(f"{path} cannot be read: {reason}; name a file {pattern}")

    try:
        with path.open(encoding="utf-8-sig") as file:
            lines = iter(functools.partial(file.readline, _LINE_MIB << 20), "")
            for number, line in enumerate(lines, 1):
                if len(line) == _LINE_MIB << 20:
                    raise refusal(f"line {number} has over {_LINE_MIB} MiB, the limit for reports")
                yield number, line
    except OSError as error:
        raise refusal(error.strerror or str(error)) from error
    except UnicodeDecodeError as error:
        raise refusal("not a text file") from error
