# SPDX-License-Identifier: Apache-2.0
"""Finds the records in lines: JSON, key=value pairs, rows of a table, or prompts of vLLM."""

import csv
import itertools
import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import attrs

from umbp.sizing.fields import NAMES, Fields
from umbp.sizing.limits import LINE_CHARS_MAX
from umbp.sizing.lines import NumberedLine
from umbp.sizing.log import BadLog, LogEntry, Notes
from umbp.sizing.objects import OBJECT_START, Objects, values_in
from umbp.sizing.pairs import is_encoded
from umbp.sizing.prefixes import LinePrefix, prefix_of
from umbp.sizing.spans import Spans
from umbp.sizing.values import Record
from umbp.sizing.vllm_log import MARKER, VllmLog

NO_REQUEST: Final = "not a request"
DAMAGED_JSON: Final = "the JSON is unfinished or damaged"

_FIRST_PAIR: Final = re.compile(r"=\S*")

_DELIMITERS: Final = "\t;,| "
_SNIFFER: Final = csv.Sniffer()
_SNIFFER.preferred = list(_DELIMITERS)
_HEADER_LINES: Final = 100
"""The header of a table must be among this many first lines. Titles may come before it."""
_SAMPLE_LINES: Final = 20


class Records:
    """Finds records, and counts the lines that have none."""

    def __init__(self, fields: Fields, vllm: VllmLog, notes: Notes) -> None:
        self._vllm = vllm
        self._fields = fields
        self._notes = notes
        self._objects = Objects(fields, notes)
        self._has_found = False
        self._titles: Sequence[str] = ()
        self._last_header: tuple[str, list[str]] | None = None

    @property
    def names(self) -> Sequence[str]:
        """The names of fields in the log, for a user who has to choose among them."""
        return tuple(self._objects.names) or self._titles

    @property
    def has_lengths(self) -> bool:
        """Whether some pairs have a prompt's length, although too little else for a request."""
        return not self._vllm.is_seen and self._fields.has("input", tuple(self._objects.names))

    @property
    def first_names(self) -> Sequence[str]:
        return self._objects.first_names

    @property
    def spans(self) -> Spans | None:
        return self._objects.spans

    def read(
        self, lines: Iterator[NumberedLine]
    ) -> Iterator[tuple[int, Record | LogEntry, LinePrefix]]:
        """Yields each record of a file with the number and the prefix of its line."""
        csv.field_size_limit(LINE_CHARS_MAX)
        (lines,) = itertools.tee(lines, 1)  # So that ``_header`` can look ahead.
        self._has_found = False
        for number, line in lines:
            if not line.strip(" \t,;[]"):
                continue
            if not self._has_found and number <= _HEADER_LINES:
                header, rows = self._header(line, lines), lines
                if not header and self._continues_table(line):
                    header, rows = self._last_header, itertools.chain([(number, line)], lines)
                if header:
                    self._last_header = header
                    yield from ((*row, LinePrefix()) for row in self._table(rows, *header))
                    return
            try:
                prompts = self._vllm.read(number, line)
                # msgspec takes no subclass of str.
                records, text = self._in_line(number, str(line)) if prompts is None else ((), "")
            except BadLog as error:
                raise BadLog(f"line {number}: {error}") from error
            if found := prompts or records:
                self._has_found, prefix = True, prefix_of(line, text)
                yield from ((number, record, prefix) for record in found)

    def why_none(self) -> str:
        """Says what a log without records lacks."""
        if self._vllm.is_seen:
            return (
                "is vLLM's log, but has no token ids; run vLLM with --enable-log-requests and "
                "VLLM_LOGGING_LEVEL=DEBUG"
            )
        if self.names:
            return self._fields.missing("input", self.names)
        return "; ".join(
            ["has no requests", *self._notes.lines(), "umbp size --help lists the formats"]
        )

    def _in_line(self, number: int, line: str) -> tuple[Sequence[Record], str]:
        """Returns the records, and the text that the line's loggers have put around them."""
        objects, is_broken = values_in(line)
        start = OBJECT_START.search(line)
        before = line[: start.start()] if start else line
        records = self._objects.records(objects)
        # JSON may be a whole request, or only the value of a pair such as "usage".
        if "=" in before and not any(map(_names_conversation, records)):
            pairs, is_cut = self._objects.request_pairs(line)
            is_broken = is_broken and not pairs
            if is_cut and not records:
                self._notes.skip(number, "a value is unfinished or damaged")
                return [], ""
            if found := self._objects.records(pairs):
                first = _FIRST_PAIR.search(before)
                records, before = found, before[: first.end() if first else 0]
        if not records:
            self._vllm.inspect(line)
        if is_broken or not records:
            self._notes.skip(number, DAMAGED_JSON if is_broken else NO_REQUEST)
        return records, before

    def _continues_table(self, line: str) -> bool:
        """After a rotation, only the oldest file may have the header."""
        if self._last_header is None or line.startswith("{"):
            return False
        delimiter, names = self._last_header
        cells = _cells([line], delimiter) or []
        return len(cells) == len(names) and any(map(str.isdigit, cells))

    def _header(self, line: str, rest: Iterator[NumberedLine]) -> tuple[str, list[str]] | None:
        """Returns the delimiter and the names of the columns, if a line is a table's header."""
        if "{" in line or MARKER in line or len(line) > 1 << 16:
            return None
        try:
            delimiter = _SNIFFER.sniff(line, _DELIMITERS).delimiter
        except csv.Error:  # A table may have one column, with JSON in it.
            delimiter = ","
        names = _cells([line], delimiter) or []
        if self._fields.is_header(names, least=3 if delimiter == " " else 2):
            return delimiter, names
        if delimiter == " " or not all(map(str.isprintable, names)):
            return None
        if self._heads_json(names, delimiter, itertools.tee(rest)[1]):
            return delimiter, names
        if len(names) == len(self._titles):
            self._fields.note_counts(zip(self._titles, names, strict=True))
        if sum(map(bool, names)) > max(len(self._titles), 2):
            self._titles = names
        return None

    def _heads_json(self, names: list[str], delimiter: str, rest: Iterator[NumberedLine]) -> bool:
        """Returns whether rows follow that have JSON in a cell, which may hold the lengths."""
        lines = list(itertools.islice(rest, _SAMPLE_LINES))
        is_known = len(names) > 1 and any(self._fields.has(one, tuple(names)) for one in NAMES)
        if not is_known and not (lines and '{""' in lines[0][1]):
            return False
        rows = (cells or [] for _, cells in _rows(iter(lines), delimiter, len(names)))
        return any(len(row) == len(names) and any(map(is_encoded, row)) for row in rows)

    def _table(
        self, lines: Iterator[NumberedLine], delimiter: str, names: list[str]
    ) -> Iterator[tuple[int, Record]]:
        self._titles, self._has_found = names, True
        columns = self._fields.columns(tuple(names))
        for number, cells in _rows(lines, delimiter, len(names)):
            if cells is None:
                self._notes.skip(number, "a quotation mark is missing")
            elif not any(map(str.isdigit, cells)) and self._fields.is_header(cells):
                names, columns = cells, self._fields.columns(tuple(cells))  # Joined files.
            elif any(cells[len(names) :]):
                self._notes.skip(number, "the row has more cells than the header")
            elif any(cells):
                values = cells + [""] * (len(names) - len(cells))
                if columns and not any(map(is_encoded, cells)):
                    yield number, Record(columns, values, has_decimal_comma=delimiter == ";")
                    continue
                records = self._objects.records(dict(zip(names, values, strict=False)))
                for record in records:
                    yield number, attrs.evolve(record, has_decimal_comma=delimiter == ";")
                if not records:
                    self._notes.skip(number, NO_REQUEST)


def _names_conversation(record: Record) -> bool:
    return bool(record.columns.positions["session"] or record.columns.positions["hashes"])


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
