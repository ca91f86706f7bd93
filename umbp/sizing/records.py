# SPDX-License-Identifier: Apache-2.0
"""Finds the records in lines: JSON objects, rows of a table, or prompts that vLLM logged."""

import csv
import json
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import attrs
import msgspec

from umbp.sizing.fields import Fields, Record
from umbp.sizing.lines import LINE_CHARS_MAX, NumberedLine, too_long
from umbp.sizing.log import BadLog, Notes

NO_REQUEST: Final = "not a request"

_VLLM_MARK: Final = ", prompt_token_ids: "
_VLLM_PROMPT: Final = re.compile(rf"{_VLLM_MARK}\[([\d, ]+)\], prompt_embeds shape: ")
"""With ``--enable-log-requests``, vLLM logs this for each request, after the prompt's text."""
_VLLM_CUTS: Final = re.compile(r"non-default args: .*'max_log_len': (\d+)")

_OBJECT_START: Final = re.compile(r'\{\s*"')
_LAST_COMMA: Final = re.compile(r",\s*\}")
_OBJECT_TRIES: Final = 8
_MESSAGE_FIELDS: Final = ("log", "message", "MESSAGE", "msg", "textPayload", "line")
"""Where collectors of logs put the line that a program wrote."""

_DELIMITERS: Final = ",;\t| "
_HEADER_LINES: Final = 100
"""The header of a table must be among this many first lines. Titles may come before it."""


@attrs.frozen
class Prompt:
    """A prompt in vLLM's log."""

    token_ids: list[str]


class Records:
    """Finds records, and counts the lines that have none."""

    def __init__(self, fields: Fields, notes: Notes) -> None:
        self._fields = fields
        self._notes = notes
        self._json = json.JSONDecoder(strict=False)
        self._has_found = False
        self._is_vllm = False
        self.names: Sequence[str] = ()
        """The names of fields in the log, for a user who has to choose among them."""

    def read(self, lines: Iterator[NumberedLine]) -> Iterator[tuple[int, Record | Prompt]]:
        """Yields each record with the number of its line."""
        lines = _joined_objects(lines)
        for number, line in lines:
            if not line.strip(" \t,;[]"):
                continue
            may_be_header = not self._has_found and number <= _HEADER_LINES
            if may_be_header and (header := self._header(line)):
                yield from self._table(lines, *header)
                return
            for record in self._in_line(number, line):
                self._has_found = True
                yield number, record

    def why_none(self) -> str:
        """Says what a log without records lacks."""
        if self._is_vllm:
            return (
                "is vLLM's log, but has no token ids; run vLLM with --enable-log-requests and "
                "VLLM_LOGGING_LEVEL=DEBUG"
            )
        if self.names:
            return self._fields.missing("input", self.names)
        return "; ".join(
            ["has no requests", *self._notes.lines(), "docs/sizing.md lists the formats"]
        )

    def _in_line(self, number: int, line: str) -> Iterator[Record | Prompt]:
        # The last mark, because the prompt's text may contain one.
        if (mark := line.rfind(_VLLM_MARK)) >= 0:
            if found := _VLLM_PROMPT.match(line, mark):
                yield Prompt(found[1].split(", "))
            else:
                self._notes.skip(number, "the token ids are missing or damaged")
            return
        objects, is_broken = self._objects(line)
        records = [record for found in objects for record in self._in_object(found)]
        yield from records
        if is_broken:
            self._notes.skip(number, "the JSON is unfinished or damaged")
        elif not records:
            self._notes.skip(number, NO_REQUEST)
            self._is_vllm |= "(APIServer pid=" in line or "Received request " in line
            if cut := _VLLM_CUTS.search(line, 0, 1 << 16):
                raise BadLog(
                    f"line {number}: vLLM ran with --max-log-len {cut[1]}, which cuts the prompts "
                    "in its log; run it without this flag"
                )

    def _objects(self, line: str) -> tuple[list[Any], bool]:
        """Returns the JSON values in a line, and whether a part of it is broken JSON."""
        try:
            whole = msgspec.json.decode(line)
        except (msgspec.MsgspecError, RecursionError, UnicodeError):
            pass
        else:
            return whole if isinstance(whole, list) else [whole], False
        # Text may stand around an object, and a writer that was killed leaves half of one.
        line = _LAST_COMMA.sub("}", line)
        objects, position, failures = [], 0, 0
        while failures < _OBJECT_TRIES and (start := _OBJECT_START.search(line, position)):
            try:
                found, position = self._json.raw_decode(line, start.start())
            except (ValueError, RecursionError):
                position, failures = start.end(), failures + 1
            else:
                objects.append(found)
        return objects, failures > 0

    def _in_object(self, found: Any, *, is_inner: bool = False) -> Iterator[Record]:
        if not isinstance(found, dict):
            return
        flat = _flattened(found)
        names = tuple(flat)
        if columns := self._fields.columns(names):
            self.names = names
            yield Record(columns, tuple(flat.values()))
            return
        if not self._has_found and len(names) > len(self.names):
            self.names = names
        for name in () if is_inner else _MESSAGE_FIELDS:
            if isinstance(message := found.get(name), str):
                for inner in self._objects(message)[0]:
                    yield from self._in_object(inner, is_inner=True)

    def _header(self, line: str) -> tuple[str, list[str]] | None:
        """Returns the delimiter and the names of the columns, if a line is a table's header."""
        if "{" in line or _VLLM_MARK in line or len(line) > 1 << 16:
            return None
        for delimiter in _DELIMITERS:
            names = _cells([line], delimiter) or []
            if self._fields.is_header(names, least=3 if delimiter == " " else 2):
                return delimiter, names
            is_text = delimiter != " " and all(map(str.isprintable, names))
            if is_text and sum(map(bool, names)) > max(len(self.names), 2):
                self.names = names
        return None

    def _table(
        self, lines: Iterator[NumberedLine], delimiter: str, names: list[str]
    ) -> Iterator[tuple[int, Record]]:
        csv.field_size_limit(LINE_CHARS_MAX)
        self.names, self._has_found = names, True
        columns = self._fields.columns(tuple(names))
        for number, cells in _rows(lines, delimiter, len(names)):
            if cells is None:
                self._notes.skip(number, "a quotation mark is missing")
            elif not any(map(str.isdigit, cells)) and self._fields.is_header(cells):
                names, columns = cells, self._fields.columns(tuple(cells))  # Joined files.
            elif any(cells[len(names) :]):
                self._notes.skip(number, "the row has more cells than the header")
            elif any(cells) and columns:
                values = cells + [""] * (len(names) - len(cells))
                yield number, Record(columns, values, has_decimal_comma=delimiter == ";")


def _flattened(found: dict[str, Any], depth: int = 8) -> dict[str, Any]:
    """Names the fields of nested objects like ``usage.prompt_tokens``."""
    flat: dict[str, Any] = {}
    for name, value in found.items():
        if isinstance(value, dict) and value and depth:
            flat |= {f"{name}.{key}": inner for key, inner in _flattened(value, depth - 1).items()}
        else:
            flat[name] = value
    return flat


def _joined_objects(lines: Iterable[NumberedLine]) -> Iterator[NumberedLine]:
    """Makes one line of each JSON object that is indented over several lines, as by ``jq``."""
    held: list[NumberedLine] = []
    margin = size = 0
    for number, line in lines:
        text = line.lstrip()
        indent = len(line) - len(text)
        if held and (indent > margin or not text):
            held.append((number, line))
            size += len(line) + 1
            if size > LINE_CHARS_MAX:
                raise too_long(held[0][0])
        elif held and text.startswith("}"):
            yield held[0][0], "".join(piece for _, piece in held) + text
            held = []
        else:
            yield from held
            held = []
            if text.rstrip() == "{":
                held, margin, size = [(number, line)], indent, 0
            else:
                yield number, line
    yield from held


def _rows(
    lines: Iterator[NumberedLine], delimiter: str, width: int
) -> Iterator[tuple[int, list[str] | None]]:
    """Yields the cells of each row, or None for a line with broken quotes.

    A quoted cell may span lines. But the open quote of a damaged line must not swallow other rows.
    """
    taken: deque[NumberedLine] = deque()

    def row_lines() -> Iterator[str]:
        yield taken[0][1]
        for line in lines:
            taken.append(line)
            yield line[1]

    while first := taken.pop() if taken else next(lines, None):
        taken.append(first)
        cells = _cells(row_lines(), delimiter)
        if len(taken) == 1 or (cells and len(cells) == width):
            taken.clear()
            yield first[0], cells
        while len(taken) > 1:  # The last of these lines may begin a row of several lines.
            number, line = taken.popleft()
            yield number, _cells([line], delimiter)


def _cells(lines: Iterable[str], delimiter: str) -> list[str] | None:
    """Returns the cells of the first row in ``lines``, or None if its quotes are broken."""
    ended = (line.rstrip(" ") + "\n" for line in lines)
    try:
        row = next(csv.reader(ended, delimiter=delimiter, skipinitialspace=True, strict=True))
    except csv.Error:
        return None
    return [cell.strip() for cell in row]
