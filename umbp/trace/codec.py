# SPDX-License-Identifier: Apache-2.0
"""Converts events and commands to JSON, and JSON back to events.

The JSON of an event has only the fields that the core reads. The JSON of a command has only the
fields that identify the command.
"""

import itertools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, get_args

import attrs

from umbp.fsm import (
    AdmissionAsked,
    CancelTransfer,
    Command,
    Compute,
    Delay,
    DropLookup,
    Event,
    LeasePart,
    Load,
    LookupSkipped,
    Notice,
    PinBlocks,
    PinObjects,
    ReleasePins,
    StartLoad,
    StartLookup,
    StartStore,
)
from umbp.fsm.request import BatchShare

EVENTS: Final[Mapping[str, Callable[..., Event]]] = {
    # ``Event`` does not list ``LookupSkipped``, because this is a subclass of ``LookupAsked``.
    kind.__name__: kind
    for kind in (*get_args(Event), LookupSkipped)
}
_OPAQUE: Final = ("source", "hit", "adapter")
_PARTS: Final = ("parts", "rest")


def encode_event(event: Event) -> dict[str, Any]:
    """Returns an event as a JSON object. Field ``event`` names the event's class."""
    line: dict[str, Any] = {"event": type(event).__name__}
    for field in attrs.fields(type(event)):
        value = getattr(event, field.name)
        if field.name in _PARTS:
            value = [[part.group_index, _ranges(part.block_ids)] for part in value]
        elif field.name == "failed_hashes":
            value = [hash_.hex() for hash_ in value]
        elif field.name in _OPAQUE or (type(event) is AdmissionAsked and value == field.default):
            continue
        elif field.name == "batch":
            value = attrs.asdict(value)
        line[field.name] = value
    return line


def decode_event(line: Mapping[str, Any]) -> Event:
    """Reads an event. Raises KeyError, TypeError or ValueError if it is malformed."""
    kind = EVENTS[line["event"]]
    known = attrs.fields_dict(kind)  # type: ignore[arg-type]
    fields = {name: value for name, value in line.items() if name in known}
    for name in fields.keys() & _PARTS:
        fields[name] = tuple(_part(group, ranges) for group, ranges in fields[name])
    if "failed_hashes" in fields:
        fields["failed_hashes"] = tuple(map(bytes.fromhex, fields["failed_hashes"]))
    if "batch" in fields:
        fields["batch"] = BatchShare(**fields["batch"])
    for name in _OPAQUE:
        if name in known:
            fields[name] = None
    return kind(**fields)


def encode_commands(commands: Iterable[Command]) -> list[dict[str, Any]]:
    """Returns the JSON of all commands but the notices, which only repeat events."""
    return [_encode_command(one) for one in commands if not isinstance(one, Notice)]


def _encode_command(command: Command) -> dict[str, Any]:
    """Returns the fields that identify a command. Field ``command`` names the command's class."""
    line: dict[str, Any] = {"command": type(command).__name__}
    match command:
        case StartLookup(request=request, begin_tokens=begin, end_tokens=end):
            line |= {
                "request_id": request.request_id,
                "question_id": request.question_id,
                "begin_tokens": begin,
                "end_tokens": end,
            }
        case DropLookup(question_id=question_id):
            line["question_id"] = question_id
        case Delay() | Compute() | Load() | PinObjects():
            fields = attrs.asdict(command, recurse=False)
            line["request_id"] = fields.pop("request").request_id
            line |= {name: getattr(value, "value", value) for name, value in fields.items()}
        case StartLoad() | StartStore() | PinBlocks() | CancelTransfer() | ReleasePins():
            lease = command.lease
            line |= {
                "job_id": lease.job_id,
                "kind": lease.kind.value,
                "request_id": lease.request_id,
                "blocks": lease.block_count,
            }
    return line


def _part(group_index: int, ranges: str) -> LeasePart:
    ids = _ids(ranges)
    return LeasePart(group_index, (b"",) * len(ids), ids)


def _ranges(ids: Iterable[int]) -> str:
    """Writes block ids as ranges, such as ``4-7,9``, to keep the trace short."""
    shown = []
    for _, run in itertools.groupby(enumerate(ids), lambda pair: pair[1] - pair[0]):
        numbers = [number for _, number in run]
        first, last = numbers[0], numbers[-1]
        shown.append(str(first) if first == last else f"{first}-{last}")
    return ",".join(shown)


def _ids(ranges: str) -> tuple[int, ...]:
    ids: list[int] = []
    for text in filter(None, ranges.split(",")):
        first, _, last = text.partition("-")
        ids += range(int(first), int(last or first) + 1)
    return tuple(ids)
