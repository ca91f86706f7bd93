# SPDX-License-Identifier: Apache-2.0
"""Finds the unit of times that are plain numbers. Only the rates of a disk depend on it."""

import re
from collections.abc import Sequence
from typing import Final

import attrs

from umbp.sizing.log import LogEntry, Timespan

UNITS_S: Final = {"s": 1, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
UNIT_NAMES: Final = {
    "s": "seconds",
    "ms": "milliseconds",
    "us": "microseconds",
    "ns": "nanoseconds",
}

_WORDS: Final = {
    "s": "s|secs?|seconds?",
    "ms": "ms|msecs?|millis(econds?)?",
    "us": "[uµμ]s|usecs?|micros(econds?)?",
    "ns": "ns|nsecs?|nano(s|seconds?)?",
}
_MOONCAKE_HASH_TOKENS: Final = 512
_TOKENS_PER_S_MAX: Final = 250_000
"""Four times the traffic of Mooncake's traces. With more, a log may have seconds in their form."""


def unit_in_name(name: str) -> str:
    """Returns the unit with which a name ends, as do ``ts_ms``, ``tsMs`` and ``Time (ms)``."""
    words = re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name[-200:]).lower())
    last = words[-1] if words else ""
    return next((unit for unit, word in _WORDS.items() if re.fullmatch(word, last)), "")


def with_usual_unit(span: Timespan, entries: Sequence[LogEntry], hash_tokens: int) -> Timespan:
    """Mooncake's traces and AIPerf's inputs have umbp's own fields, but count milliseconds."""
    if not span.is_guessed:
        return span
    is_mooncake = hash_tokens == _MOONCAKE_HASH_TOKENS and all(
        one.session is None and _is_whole(one.time) for one in entries
    )
    has_delays = span.has_placed_turns and any(one.delay for one in entries)
    seconds = span.seconds * UNITS_S["ms"]
    tokens = sum(one.input_length for one in entries)
    if not (is_mooncake or has_delays) or tokens > _TOKENS_PER_S_MAX * seconds:
        return span
    source = "Mooncake's traces" if is_mooncake else "AIPerf's input files"
    return attrs.evolve(span, seconds=seconds, is_guessed=False, milliseconds_as_in=source)


def _is_whole(time: float | str) -> bool:
    return re.fullmatch(r"-?\d+(\.0*)?", str(time).strip()) is not None
