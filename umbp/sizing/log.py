# SPDX-License-Identifier: Apache-2.0
"""A log of requests as the simulated caches see it, and what was left out of it."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar, overload

import attrs
import msgspec
import numpy as np
import xxhash

T = TypeVar("T")

Progress = Callable[[str], None]
"""Called often during long work, with a short line that says how far the work has come."""


ReplicaValues = tuple[tuple[str, str, str | None], ...]
"""For each field that may name a request's replica: its usual name, its name, and its value."""


def quiet(_: str) -> None:
    """Shows no progress."""


def tracked(items: Sequence[T], work: str, progress: Progress) -> Iterator[T]:
    """Yields the items, and reports the share of them that is done."""
    for begin in range(0, len(items), 256):
        progress(f"{work}: {begin / len(items):.0%}")
        yield from items[begin : begin + 256]


def digest(value: object) -> int:
    return xxhash.xxh3_64_intdigest(repr(value).encode())


def chained(blocks: Iterable[bytes], scope: int = 0) -> bytes:
    """Returns a key of 8 bytes for each block, which depends on all blocks up to it."""
    key, next_key = scope.to_bytes(8, "little") if scope else b"", xxhash.xxh3_64_digest
    return b"".join([key := next_key(key + one) for one in blocks])


class BadLog(Exception):
    """The whole log is refused. The message says why, but does not name the file."""


class LogEntry(msgspec.Struct, gc=False):
    """A request as the log has it, in little memory. ``keys`` has 8 bytes for each hash."""

    number: int
    time: float | str
    input_length: int
    output_length: int | None
    keys: bytes
    session: int | str | None = None
    request_id: str | None = None
    delay: float = 0
    model: str | None = None
    replica: ReplicaValues = ()
    script: int | None = None  # Equal in conversations that a load generator begins alike.
    file: int = 0
    line_times: tuple[str, ...] = ()  # In front of the line, as is the pod.
    pod: str = ""
    moment: float = 0  # As in ``LoggedRequest``.
    cached_tokens: int = 0  # Only the whole log shows whether ``input_length`` includes them.
    is_like_anthropic: bool = False  # It has Anthropic's names for them, and no total of tokens.
    hit_tokens: int | None = None  # What the engine says that it has taken from a cache.
    is_agent_span: bool = False
    chars: bytes = b""  # If the keys are those of pieces of messages, where each piece ends.

    def shared_with(self, turn: "LogEntry") -> int:
        """Returns how many tokens a prompt that continues this request takes from it."""
        tokens = self.input_length + (self.output_length or 0)
        # If the prompt is too short for the output, the chat template has removed reasoning.
        return tokens if turn.input_length >= tokens else self.input_length


@attrs.frozen
class PackedKeys(Sequence[bytes]):
    """Keys of 8 bytes in one string. A list would take six times the memory."""

    packed: bytes

    def __len__(self) -> int:
        return len(self.packed) // 8

    def __iter__(self) -> Iterator[bytes]:
        return iter(self[:])

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice) -> list[bytes]: ...
    def __getitem__(self, index: int | slice) -> bytes | list[bytes]:
        found: bytes | list[bytes] = np.frombuffer(self.packed, "V8")[index].tolist()
        return found


@attrs.frozen
class LoggedRequest:
    """One request, as the simulated caches see it."""

    prompt_tokens: int
    kv_tokens: int  # Tokens with KV when the request ends: all but the last of the output.
    keys: Sequence[bytes]  # One key for each full block of KV. Equal keys mean equal prefixes.
    session: int | str | None = None
    moment: float = attrs.field(default=0, eq=False)  # Its time, as a share of the log's span.


@attrs.frozen(kw_only=True)
class ReplicaField:
    """The replicas that a log names. A server may have several data-parallel engines."""

    name: str  # In quotes.
    ids: Sequence[int | None]  # For each request, from 0.
    count: int
    at_once: int
    names_engines: bool
    names_servers: bool


@attrs.frozen(kw_only=True)
class Lives:
    """Replicas that start or stop within a log. Each life begins with empty caches."""

    ids: Sequence[int | None]  # For each request, from 0.
    ends: Sequence[int]  # For each life, the number of the first request after it.
    usual: int  # How many run at once, as a median.


@attrs.define
class Notes:
    """What a user must know about how the log was read. ``skipped`` counts lines by reason."""

    skipped: Counter[str] = attrs.field(factory=Counter)
    warnings: list[str] = attrs.field(factory=list)
    misreadings: list[str] = attrs.field(factory=list, init=False)  # A part of the warnings.
    _first_lines: dict[str, int] = attrs.field(factory=dict)

    @property
    def may_be_misread(self) -> bool:
        return bool(self.misreadings)

    def skip(self, number: int, reason: str, count: int = 1) -> None:
        self.skipped[reason] += count
        self._first_lines[reason] = min(number, self._first_lines.get(reason, number))

    def warn(self, text: str) -> None:
        if text not in self.warnings:
            self.warnings.append(text)

    def warn_of_misreading(self, text: str) -> None:
        """Warns of something that may make the whole result wrong."""
        if text not in self.misreadings:
            self.misreadings.append(text)
        self.warn(text)

    def lines(self) -> list[str]:
        """Returns one line for each reason to skip lines, and for each warning."""
        skips = [
            f"skipped 1 line (line {self._first_lines[reason]}): {reason}"
            if count == 1
            else f"skipped {count:,} lines (from line {self._first_lines[reason]}): {reason}"
            for reason, count in self.skipped.most_common()
        ]
        return skips + self.warnings


@attrs.frozen
class Timespan:
    """The time that a log covers, and how certain that is. A log without times has 0 seconds.

    Attributes:
        is_guessed: The times are plain numbers, and nothing says that they are seconds.
        milliseconds_as_in: Names the format, if only that has given the times their unit.
        has_placed_turns: Later turns have no time, so the log may cover more.
    """

    seconds: float = 0
    is_guessed: bool = False
    milliseconds_as_in: str = ""
    has_placed_turns: bool = False


@attrs.frozen
class Log:
    """All requests of a log, in order.

    ``engine_hits`` has the least and the most prompt tokens that the log itself calls cached.
    """

    block_tokens: int
    requests: Sequence[LoggedRequest]
    notes: Notes = attrs.field(factory=Notes, eq=False)
    replicas: ReplicaField | None = None
    span: Timespan = attrs.field(factory=Timespan)
    lives: Lives | None = None
    engine_hits: tuple[int, int] | None = attrs.field(default=None, eq=False)

    @property
    def span_s(self) -> float:
        return self.span.seconds

    @property
    def prompt_tokens(self) -> int:
        return sum(request.prompt_tokens for request in self.requests)

    def reusable_blocks(self, request: LoggedRequest) -> int:
        """Returns the number of full blocks before the last token, which vLLM always computes."""
        return max(request.prompt_tokens - 1, 0) // self.block_tokens
