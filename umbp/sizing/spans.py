# SPDX-License-Identifier: Apache-2.0
"""Recognizes the files of tracing systems, and says how to turn them into a log."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.sizing.lines import PACKED, STANDARD_INPUT

_OTLP: Final = ("attributes", ".value[]")
_KINDS: Final = {
    "startTimeUnixNano": ("OpenTelemetry's spans", *_OTLP),
    "start_time_unix_nano": ("OpenTelemetry's spans", *_OTLP),
    "timeUnixNano": ("OpenTelemetry's log records", *_OTLP),
    "time_unix_nano": ("OpenTelemetry's log records", *_OTLP),
    "startTime": ("Jaeger's spans", "tags", ".value"),
}
"""By the field with the time: the name, the list of keys and values, and jq's path to a value."""


@attrs.frozen
class Spans:
    """A file that lists each request's fields as keys and values. ``program`` is for jq."""

    name: str
    program: str

    def advice(self, paths: Sequence[Path]) -> str:
        what = f"has {self.name}, which list their fields as keys and values"
        command = f"jq -c '{self.program}'"
        path, *others = paths
        if others or path == STANDARD_INPUT or path.suffix in PACKED or not path.is_file():
            return f"{what}; pipe the uncompressed text through: {command} > spans.flat.jsonl"
        source, target = shlex.quote(str(path)), shlex.quote(f"{path.stem}.flat.jsonl")
        return f"{what}; convert it first: {command} {source} > {target}"


def spans_like(found: Mapping[str, Any]) -> Spans | None:
    """Returns the kind of file that an object belongs to, if the object is a span."""
    for time, (name, pairs, value) in _KINDS.items():
        items = found.get(pairs)
        if time not in found or not isinstance(items, list) or not items:
            continue
        # Other logs have a start time and tags, too.
        is_span = pairs != "tags" or "traceID" in found
        if is_span and isinstance(items[0], dict) and "key" in items[0]:
            key = '.key | sub("^gen_ai.conversation.id$"; "session_id")'
            fields = f"[.{pairs}[]? | {{({key}): {value}?}}] | add"
            return Spans(name, f".. | select(.{time}?) | ({fields}) + {{timestamp: .{time}}}")
    return None
