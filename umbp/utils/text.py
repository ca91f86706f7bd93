# SPDX-License-Identifier: Apache-2.0
"""Keeps text from clients, files and servers from acting on a log or a terminal."""

import contextlib
import logging
import traceback
from typing import Any, Final

LINE_CHARACTERS: Final = 2000
"""More than any line of umbp's own words."""

_VALUE_CHARACTERS: Final = 200


def as_text(text: str, limit: int = LINE_CHARACTERS) -> str:
    """Escapes line breaks and control characters. Cuts the middle out of text above the limit."""
    if text.isprintable():
        return _cut(text, limit)
    escaped = (one if one.isprintable() else repr(one)[1:-1] for one in _cut(text, limit))
    return _cut("".join(escaped), limit)


def one_line(value: object) -> str:
    """Returns the text of a value, such as an error, with one space for each run of whitespace."""
    return " ".join(str(value).split())


def _cut(text: str, limit: int) -> str:
    end = (limit - 3) // 2
    return text if len(text) <= limit else f"{text[:end]}...{text[-end:]}"


def log_as_text() -> None:
    """Makes each record of umbp's loggers one line of limited length, for whatever handler."""
    plain = logging.getLogRecordFactory()

    def make_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = plain(*args, **kwargs)
        if str(record.name).partition(".")[0] == "umbp":
            with contextlib.suppress(Exception):  # The handler reports a wrong format.
                _flatten(record)
        return record

    logging.setLogRecordFactory(make_record)


def _flatten(record: logging.LogRecord) -> None:
    line = record.getMessage()
    if len(line) > LINE_CHARACTERS and isinstance(record.args, tuple):
        # The words around a long value say what to do.
        record.args = tuple(
            _cut(one, _VALUE_CHARACTERS) if isinstance(one, str) else one for one in record.args
        )
        line = record.getMessage()
    if (text := as_text(line)) != line:
        record.msg, record.args = text, ()
    if record.exc_info and record.exc_info[1] is not None:
        # Frames are indented. The other parts have the exceptions' messages.
        parts = traceback.format_exception(record.exc_info[1])
        record.exc_text = "\n".join(
            one.rstrip() if one.startswith("  ") else as_text(one.strip()) for one in parts
        )
