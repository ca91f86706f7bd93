# SPDX-License-Identifier: Apache-2.0
"""Gets back the lines that a program wrote, however they were compressed, encoded or wrapped."""

import contextlib
import glob
import io
import itertools
import json
import os
import re
import sys
import zipfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, cast

import msgspec
from xopen import xopen

from umbp.sizing.limits import LINE_CHARS_MAX
from umbp.sizing.log import BadLog, Notes

STANDARD_INPUT: Final = Path("-")

PACKED: Final = (".gz", ".bz2", ".xz", ".zst", ".zip")

NumberedLine = tuple[int, str]

_OTHER_FILES: Final = (
    "unpack an archive and name its folder, save a workbook as CSV, or end the name of a Parquet "
    "file with .parquet"
)
_CRI: Final = re.compile(r"(\d{4}-\S+) (stdout|stderr) ([PF])(?: |$)")
"""containerd and CRI-O begin each line like this. P marks a part of a longer line."""
_DOCKER_TIME: Final = re.compile(r"\d{4}-\d\d-\d\dT[\d:]{8}\.\d{9}Z ")
_PIECE_BYTES: Final = 16_000
"""Containers split a line after a little more than this."""
_JOURNAL: Final = re.compile(r".{1,100}? (\S+\[\d+\]): ")
_JOURNAL_BYTES: Final = 48 << 10
"""journald splits a line after this many bytes, unless its setting LineMax has another value."""


class ContainerLine(str):
    """A line from a container's log file, which has the line's time beside it."""

    __slots__ = ("time",)
    time: str


def read_lines(
    path: Path, notes: Notes, numbering: Callable[[int], int] = int
) -> Iterator[NumberedLine]:
    """Yields each line of a file or of standard input, without its end. Raises ``BadLog``."""
    return _joined_objects(_unwrapped(_journal_joined(_file_lines(path, notes, numbering))))


def _too_long(number: int) -> BadLog:
    return BadLog(
        f"line {number} is longer than {LINE_CHARS_MAX >> 20} MiB; write one request in each line"
    )


def _file_lines(
    path: Path, notes: Notes, numbering: Callable[[int], int]
) -> Iterator[NumberedLine]:
    number = numbering(0)
    source = _parquet_lines if path.suffix.lower() == ".parquet" else _text_lines
    try:
        for given in source(path):
            number = numbering(number + 1)
            if len(given) > LINE_CHARS_MAX and not given.endswith("\n"):
                raise _too_long(number)
            # Joined files have byte order marks inside, and a crash leaves zeros.
            line = given.strip("\n\ufeff\0\x1a")
            if number == 1 and "\0" in line and '{"' not in line:
                raise BadLog(f"is not text; {_OTHER_FILES}")
            yield number, line
    except EOFError:
        notes.warn(f"the compressed file is cut off after line {number}")
    except (BadLog, MemoryError):
        raise
    except Exception as error:  # Each decompressor has errors of its own.
        cause = getattr(error, "strerror", None) or f"{error}; try to unpack or export it first"
        raise BadLog(f"cannot be read: {cause}") from error


def _text_lines(path: Path) -> Iterator[str]:
    with contextlib.ExitStack() as files:
        name = os.path.expanduser(path)
        source: Any = sys.stdin.buffer if path == STANDARD_INPUT else name
        if os.path.isfile(name) and zipfile.is_zipfile(name):
            archive = files.enter_context(zipfile.ZipFile(name))
            members = [one for one in archive.namelist() if not re.search("^__MACOSX/|/$", one)]
            if len(members) != 1:
                raise BadLog(f"is an archive of {len(members)} files; {_OTHER_FILES}")
            source = archive.open(members[0])
        data = io.BufferedReader(files.enter_context(cast(Any, xopen(source, "rb", threads=0))))
        # A log that was truncated while a program wrote to it begins with zeros.
        encoding = json.detect_encoding(head if any(head := data.peek(4)[:4]) else b"")
        # Not "replace", which would make different ids in Latin-1 equal.
        text = io.TextIOWrapper(data, encoding, "surrogateescape")
        while line := text.readline(LINE_CHARS_MAX + 1):
            yield line


def _parquet_lines(path: Path) -> Iterator[str]:
    """Yields each row as JSON."""
    try:
        import duckdb
    except ImportError:
        raise BadLog("is a Parquet file, which needs DuckDB; run pip install duckdb") from None
    with duckdb.connect(config={"threads": 1, "autoinstall_known_extensions": False}) as database:
        name = os.path.realpath(os.path.expanduser(path), strict=True)
        # DuckDB takes a name for a pattern, and folders such as "day=1" for columns.
        query = 'select to_json("a row") from read_parquet(?, hive_partitioning = false) "a row"'
        rows = database.execute(query, [glob.escape(name)])
        while row := rows.fetchone():
            yield row[0]


def _journal_joined(lines: Iterable[NumberedLine]) -> Iterator[NumberedLine]:
    """Joins the lines that journald has split. journalctl names the process in front of each."""
    unfinished: dict[str, tuple[int, list[str]]] = {}
    for number, line in lines:
        may_be_piece = unfinished or len(line) * 4 > _JOURNAL_BYTES
        if not may_be_piece or not (found := _JOURNAL.match(line)):
            yield number, line
            continue
        text = line[found.end() :]
        first, pieces = unfinished.setdefault(found[1], (number, [found[0]]))
        # A piece loses a space at its end.
        cut = _JOURNAL_BYTES - len(text.encode(errors="replace"))
        pieces.append(text + " " * (cut == 1))
        if len(pieces) * _JOURNAL_BYTES > LINE_CHARS_MAX + 2 * _JOURNAL_BYTES:
            raise _too_long(first)
        if cut not in (0, 1):
            yield first, "".join(unfinished.pop(found[1])[1])
    yield from ((first, "".join(pieces)) for first, pieces in unfinished.values())


class _DockerLine(msgspec.Struct):
    """A line of Docker's JSON log. If ``log`` has no line end, the next line continues it."""

    log: str
    stream: str
    time: Any = ""
    timestamp: Any = ""
    collected: Any = msgspec.field(name="@timestamp", default="")


def _unwrapped(lines: Iterable[NumberedLine]) -> Iterator[NumberedLine]:
    """Unwraps the lines of containers, and joins those that were split after 16 KiB."""
    unfinished: dict[str, tuple[int, str, io.StringIO]] = {}
    for number, line in lines:
        piece = _container_piece(line)
        if piece is None:
            yield number, _without_inner_times(line)
            continue
        stream, time, text, is_last = piece
        first, _, whole = unfinished.setdefault(stream, (number, time, io.StringIO()))
        whole.write(text)
        if whole.tell() > LINE_CHARS_MAX:
            raise _too_long(first)
        if is_last:
            yield _joined(*unfinished.pop(stream))
    yield from itertools.starmap(_joined, unfinished.values())


def _joined(number: int, time: str, whole: io.StringIO) -> NumberedLine:
    line = ContainerLine(whole.getvalue().rstrip("\r\n"))
    line.time = time
    return number, line


def _without_inner_times(line: str) -> str:
    """``docker logs --timestamps`` repeats the time in front of each piece of a long line."""
    found = _DOCKER_TIME.search(line, 0, 200) if len(line) * 4 > _PIECE_BYTES else None
    return line[: found.end()] + line[found.end() :].replace(found[0], "") if found else line


def _container_piece(line: str) -> tuple[str, str, str, bool] | None:
    """Returns (stream, time, text, whether it ends a line), or None if it is no container's."""
    if found := _CRI.match(line):
        return found[2], found[1], line[found.end() :], found[3] == "F"
    if line.startswith("{") and '"log"' in line:
        with contextlib.suppress(msgspec.MsgspecError, RecursionError, UnicodeError):
            docker = msgspec.json.decode(line, type=_DockerLine)
            # Collectors of logs keep this form, but drop the line ends.
            is_last = docker.log.endswith("\n") or (
                docker.log.endswith((".", "}")) and len(docker.log.encode()) < _PIECE_BYTES
            )
            time = docker.time or docker.timestamp or docker.collected or ""
            return docker.stream, str(time), docker.log, is_last
    return None


def _joined_objects(lines: Iterable[NumberedLine]) -> Iterator[NumberedLine]:
    """Makes one line of each JSON object that is indented over several lines, as by ``jq``."""
    pending: list[NumberedLine] = []
    margin = size = 0
    for number, line in lines:
        text = line.lstrip()
        indent = len(line) - len(text)
        if pending and (indent > margin or not text):
            pending.append((number, line))
            size += len(line) + 1
            if size > LINE_CHARS_MAX:
                raise _too_long(pending[0][0])
        elif pending and text.startswith("}"):
            yield pending[0][0], "".join(piece for _, piece in pending) + text
            pending = []
        else:
            yield from pending
            pending = []
            if text.rstrip() == "{":
                pending, margin, size = [(number, line)], indent, 0
            else:
                yield number, line
    if pending:  # The file was cut off, but the object may list whole requests.
        yield pending[0][0], "".join(piece for _, piece in pending)
