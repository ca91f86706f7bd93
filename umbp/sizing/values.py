# SPDX-License-Identifier: Apache-2.0
"""Reads a request from the values of a record. ``fields`` finds out which value is which."""

import contextlib
import functools
import re
import reprlib
import sys
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Final

import attrs
import msgspec

from umbp.sizing import gen_ai
from umbp.sizing.limits import REQUEST_TOKENS_MAX
from umbp.sizing.log import BadLog, ReplicaValues
from umbp.sizing.pairs import decoded
from umbp.sizing.replicas import replica_id
from umbp.utils.values import AmbiguousValue, parse_count

_BEFORE_MESSAGES: Final = ("tools", "system", "instructions")
_FAILED: Final = re.compile(r"[45]\d\d\b|fail|error", re.IGNORECASE)
_NOTHING: Final = re.compile(
    r"[-\u2013\u2014?]*|-1|[(<]?(null|none|nil|nan|#?n/?a|unknown|undefined|anonymous)[>)]?|\\N"
    r"|0{8}[-0]{24,28}",
    re.IGNORECASE,
)
"""What logs write if there is no value."""
_ROUNDED_ID: Final = re.compile(r"\d([.,]\d{1,6})?[eE]\+\d\d")
_HASH: Final = re.compile(r"""[^\s,;|'"\[\]{}()]+""")
_SHORT_HASH: Final = re.compile(r"-?[\w+/=-]+")
_LONG_HASH: Final = re.compile(r"-?(0x)?[\da-f]{8,}", re.IGNORECASE)
_BLOCK_TOKENS_MAX: Final = 1024


class Line(msgspec.Struct):
    """One request of a log. ``hash_ids`` or ``session_id`` shows which requests share a prefix.

    ``hash_ids`` has a hash for each block of the prompt. Requests with the same ``session_id`` are
    one conversation, in which each prompt begins with the previous prompt.
    """

    timestamp: float | str
    input_length: Annotated[int, msgspec.Meta(ge=1)]
    output_length: Annotated[int, msgspec.Meta(ge=0)]
    hash_ids: list[int | str] | None = None
    session_id: int | str | None = None


class BadLine(Exception):
    """A line is skipped. The message is the same for all lines with this fault."""


@attrs.frozen(kw_only=True)
class Columns:
    """Where a record has each field: at no position, at one, or at several that must agree."""

    names: Sequence[str]
    positions: Mapping[str, Sequence[int]]
    date: Sequence[int]  # If the date has a field apart from the time of day.
    cached: Sequence[int]
    status: Sequence[int]
    request_ids: Sequence[int] = ()
    may_be_cached: Sequence[int] = ()
    delay: int | None = None
    models: Sequence[int] = ()
    replicas: Sequence[tuple[str, int]] = ()  # With the usual name of each field.
    script: int | None = None
    script_chars: int = 0
    maybe_left_out: Sequence[Sequence[int]] = ()  # Cache reads and writes, each with its synonyms.
    is_like_anthropic: bool = False
    hits: Sequence[int] = ()
    sums: Sequence[int] = ()
    gateway_hits: Sequence[int] = ()
    operations: Sequence[int] = ()


@attrs.frozen
class Record:
    """A JSON object, or a row of a table."""

    columns: Columns
    values: Sequence[Any]
    has_decimal_comma: bool = False
    scope: int = 0  # Equal hashes mean equal blocks only within one scope.
    opened: str | None = None  # The session that the last line without a request has named.

    def uncounted(self) -> dict[str, int]:
        """Returns the numbers that may be cached tokens, and that ``line`` does not add."""
        return self._counts(self.columns.may_be_cached)

    def unread_hashes(self, prompt_tokens: int) -> list[str]:
        """Returns the fields that look like a hash for each block of the prompt."""
        return [
            name
            for name, value in zip(self.columns.names, self.values, strict=False)
            if _are_like_hashes(name, value, prompt_tokens)
        ]

    def _counts(self, positions: Sequence[int]) -> dict[str, int]:
        found = {}
        for at in positions:
            with contextlib.suppress(BadLine, BadLog):
                found[self.columns.names[at]] = self._length(self.values[at], "prompt")
        return found

    def cached_tokens(self) -> int:
        """Returns the tokens read from a cache or written to it, if the length may lack them."""
        found = self.columns.maybe_left_out
        return sum(max(self._counts(one).values(), default=0) for one in found)

    def hit_tokens(self) -> int | None:
        return max(self._counts(self.columns.hits).values(), default=None)

    def messages(self) -> tuple[list[Any], Any] | None:
        """Returns the messages, with what a chat template puts before them, and their salt."""
        for at in self.columns.positions["messages"]:
            if (found := decoded(self.values[at])) and isinstance(found, list):
                row = dict(zip(self.columns.names, self.values, strict=True))
                parent = "".join(self.columns.names[at].rpartition(".")[:2])
                before = [decoded(row.get(parent + name)) for name in _BEFORE_MESSAGES]
                return [*before, *found], row.get(f"{parent}cache_salt") or None
        return None

    def is_agent_span(self) -> bool:
        return any(self.values[at] in gen_ai.AGENT_OPERATIONS for at in self.columns.operations)

    def delay(self) -> float:
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            return 0 if self.columns.delay is None else float(self.values[self.columns.delay])
        return 0

    def request_id(self) -> str | None:
        if self.columns.sums:  # Events with equal sums tell of the same request.
            return str([self.opened, *(self.values[at] for at in self.columns.sums)])
        ids = (self.values[at] for at in self.columns.request_ids)
        return next((str(one).strip() for one in ids if not _is_nothing(one)), None)

    def model(self) -> str | None:
        for at in self.columns.models:
            name = self.values[at]
            if isinstance(name, str) and not _is_nothing(name) and "{" not in name:
                return sys.intern(name.strip())
        return None

    def script(self) -> int | None:
        at, chars = self.columns.script, self.columns.script_chars
        text = "" if at is None else _text(self.values[at])
        return hash(text[: chars or None]) if text and len(text) >= chars else None

    def replica(self) -> ReplicaValues:
        names, found = self.columns.names, self.columns.replicas
        return _replica_values(tuple((one, names[at], _text(self.values[at])) for one, at in found))

    def line(self) -> Line:
        """Returns the request. Raises ``BadLine``, or ``BadLog`` if only the user can decide."""
        columns, values = self.columns, self.values
        if any(_FAILED.match(str(values[at])) for at in columns.status):
            raise BadLine("the request failed")
        if any(str(values[at]).lower() in ("true", "t", "1") for at in columns.gateway_hits):
            raise BadLine("the gateway has answered from its own cache")
        prompt = self._length(self._value("input"), "prompt")
        cached = (values[at] for at in columns.cached)
        prompt += sum(self._length(one, "prompt") for one in cached if one and not _is_nothing(one))
        if not prompt and not self.cached_tokens():
            raise BadLine("the prompt has no tokens")
        output_tokens = (
            self._length(self._value("output"), "output") if columns.positions["output"] else 0
        )
        time = self._value("time")
        if columns.date and isinstance(time, str) and re.match(r"\d\d?:", time):
            time = f"{values[columns.date[0]]} {time}"
        if type(time) not in (int, float, str):
            time = ""
        hashes, session = _hashes(self._value("hashes")), session_id(self._value("session"))
        return Line(time, prompt, output_tokens, hashes, session)

    def _value(self, field: str) -> Any:
        positions = self.columns.positions[field]
        if len(positions) == 1:
            return self.values[positions[0]]
        given = [at for at in positions if not _is_nothing(self.values[at])]
        for at in given[1:]:
            if self.values[at] != self.values[given[0]]:
                first, second = self.columns.names[given[0]], self.columns.names[at]
                fix = "rename one" if first == second else f"choose one with --{field}-field"
                raise BadLog(f"the fields {first!r} and {second!r} differ; {fix}")
        return self.values[given[0]] if given else None

    def _length(self, value: Any, part: str) -> int:
        if type(value) is not int:
            if _is_nothing(value):
                raise BadLine(no_length(part))
            value = self._count(value)
        if value is None or value < 0:
            raise BadLine(no_number(part))
        if value > REQUEST_TOKENS_MAX:
            raise BadLog(
                f"the {part} has {reprlib.repr(value)} tokens, and the limit is "
                f"{REQUEST_TOKENS_MAX:,}; remove the line, or name the field that counts tokens"
            )
        return int(value)

    def _count(self, value: Any) -> int | None:
        if isinstance(value, float):
            return int(value) if value.is_integer() else None
        if not isinstance(value, str):
            return None
        try:
            return int(value) if value.isdecimal() else parse_count(value)
        except AmbiguousValue as error:
            # There are no parts of tokens, so only a number like 1.000 has two meanings.
            digits = value.strip().replace(".", "")
            if self.has_decimal_comma or not digits.endswith("000"):
                return int(digits)
            raise BadLog(f"the length {error}; write it without a point") from None
        except ValueError:
            return None


def no_length(part: str) -> str:
    return f"the {part} has no length, as if the request failed"


def no_number(part: str) -> str:
    return f"the length of the {part} is not a number of tokens"


@functools.lru_cache(4096)
def _replica_values(found: tuple[tuple[str, str, str], ...]) -> ReplicaValues:
    """The cache lets the requests of one replica share their values."""
    return tuple(
        (usual, name, None if _is_nothing(text) else replica_id(text))
        for usual, name, text in found
    )


def _text(value: Any) -> str:
    return str(value).strip() if type(value) in (str, int, float) else ""


def _is_nothing(value: Any) -> bool:
    return isinstance(value, bool) or _NOTHING.fullmatch(str(value).strip()) is not None


def session_id(value: Any) -> str | None:
    if isinstance(value, list | dict) or _is_nothing(value):
        return None
    text = str(value).strip()
    if _ROUNDED_ID.fullmatch(text):
        raise BadLog(
            f"the session id {text} was rounded, so conversations look equal; export ids as text"
        )
    return unicodedata.normalize("NFC", text.removesuffix(".0") if type(value) is float else text)


def _are_like_hashes(name: str, value: Any, prompt_tokens: int) -> bool:
    try:
        items = (_hashes(value) or []) if isinstance(value, list | str) else []
    except BadLine:
        return False
    # Token ids are more than that, and the ids of a few documents are fewer.
    if not max(2, prompt_tokens / _BLOCK_TOKENS_MAX) <= len(items) <= prompt_tokens / 2:
        return False
    words = list(map(str, items))
    if re.search("hash(?!tag)", name, re.IGNORECASE):
        return all(map(_SHORT_HASH.fullmatch, words))
    # Times are long numbers, too, but they rise.
    return len(words) > 3 and all(map(_LONG_HASH.fullmatch, words)) and words != sorted(words)


def _hashes(value: Any) -> list[int | str] | None:
    if isinstance(value, list):
        kinds = set(map(type, value))
        if not kinds <= {int, str, float}:
            raise BadLine("the list of hashes is damaged")
        return [str(one).removesuffix(".0") for one in value] if float in kinds else value
    if _is_nothing(value):
        return None
    text = str(value).strip()
    # NumPy and pandas print a long list with "..." for its middle.
    if "..." in text or text.startswith(tuple("[({")) != text.endswith(tuple("])}")):
        raise BadLine("the list of hashes is damaged")
    return _HASH.findall(text)
