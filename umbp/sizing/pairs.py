# SPDX-License-Identifier: Apache-2.0
"""Reads a line of ``key=value`` pairs (logfmt), as loggers of Go and Rust write it.

The value of a pair, of a field or of a cell may itself be JSON.
"""

import ast
import contextlib
import json
import re
from typing import Any, Final

from umbp.sizing.prefixes import without_colours

_QUOTED: Final = r'"[^"\\]*(?:\\.[^"\\]*)*'
_VALUES: Final = (
    rf'(?P<quoted>{_QUOTED}")',
    r'(?P<unfinished>".*)',
    r"'(?P<single>[^']*)'(?![^\s,])",
    r'(?P<object>(?=\{\s*"))',
    r"(?P<list>\[[^][]*\])",
    r"(?P<date>\d{4}[-/]\d\d[-/]\d\d \d\d:\d\d\S*(?: [+-]\d{4}\b)?)",
    r"(?P<bare>[^\s{},]*(?:,(?![\w.]+=)[^\s{},]*)*)",
)
_PAIR: Final = re.compile(
    rf"(?<![^\s{{(\[,;|])(?:(?P<key>[\w.@-]+)=(?P<some>Some\()?(?:{'|'.join(_VALUES)})"
    rf'|{_QUOTED}"?)'  # A message in quotes has no pairs of this line.
)
_ENCODED: Final = re.compile(r"""\s*"?(\[\s*)?\{\s*\\?["']""")
_JSON: Final = json.JSONDecoder(strict=False)


def pairs_in(line: str) -> tuple[dict[str, Any], bool]:
    """Returns the pairs, and whether the line ends within a value. Other words are left out."""
    line = without_colours(line)
    pairs: dict[str, Any] = {}
    position = 0
    while found := _PAIR.search(line, position):
        position, key, kind = found.end(), found["key"], found.lastgroup
        if not key or not kind:
            continue
        pairs[key] = found[kind]
        if kind == "unfinished":
            return pairs, True
        if kind == "bare":
            # Punctuation of the text around the pairs, or the end of Rust's Some(5).
            pairs[key] = found[kind].rstrip(",;)]")
        elif kind == "quoted":
            pairs[key] = found[kind][1:-1]
            with contextlib.suppress(ValueError):  # Go and Rust have escapes that JSON lacks.
                pairs[key] = _JSON.decode(found[kind])
        elif kind == "object":
            try:
                pairs[key], position = _JSON.raw_decode(line, position)
            except (ValueError, RecursionError):
                return pairs, True
    return pairs, False


def is_encoded(value: Any) -> bool:
    """Returns whether a value is text that begins like an object, or like a list of objects."""
    return isinstance(value, str) and "{" in value and _ENCODED.match(value) is not None


def decoded(value: Any) -> Any:
    """Returns what a text encodes. Any other value stays as it is."""
    if is_encoded(value):
        # pandas writes an object into a cell as Python prints it.
        for decode in (_JSON.decode, ast.literal_eval):
            with contextlib.suppress(ValueError, SyntaxError, TypeError, RecursionError):
                return decoded(decode(value))
    return value
