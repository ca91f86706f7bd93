# SPDX-License-Identifier: Apache-2.0
"""Replays a trace: gives its events to a new core, and compares the commands with the trace.

An earlier format had another core, so its commands are shown, but not compared.
"""

import itertools
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import attrs
import msgspec

from umbp.errors import ConfigError, UmbpError
from umbp.fsm import Core, CoreLimits, TransferLease, Wait
from umbp.trace.codec import EVENTS, decode_event, encode_commands
from umbp.trace.recorder import FORMAT, ObservedCore, Observer

_LIMITS: Final = attrs.fields_dict(CoreLimits).keys()
_RENAMED: Final = {"unit_tokens": "hash_tokens"}
_MALFORMED: Final = (
    *(ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError),
    msgspec.MsgspecError,
)


@attrs.frozen
class Transition:
    """One transition of a request or transfer, from state ``source`` to state ``target``.

    Only a transfer has ``job_id`` and ``kind``. Its ``request_id`` is empty if it has no request.
    ``wait`` is why a request waits afterwards.
    """

    request_id: str
    generation: int | None
    job_id: int | None
    kind: str
    event: str
    source: str
    target: str
    wait: str = ""


@attrs.frozen
class Played:
    """A replayed line. ``difference`` is empty if the core did the same as in the trace.

    It is None if the trace has an earlier format.
    """

    number: int
    now_s: float
    line: Mapping[str, Any]
    transitions: tuple[Transition, ...]
    difference: str | None


def play(lines: Iterable[str], where: str) -> Iterator[Played]:
    """Replays a trace, and yields each line. ``where`` is the trace's name in error messages."""
    return play_numbered(enumerate(lines, 1), where)


def play_numbered(lines: Iterable[tuple[int, str]], where: str) -> Iterator[Played]:
    """Like ``play``, for lines that come with their numbers."""
    transitions: list[Transition] = []
    has_waits = False  # Before format 3, traces lack the events that change a wait.
    is_old = False

    def observe(subject: Any, event: Any, source: Any, _: float) -> None:
        is_lease = isinstance(subject, TransferLease)
        wait = subject.wait.value if has_waits and not is_lease and subject.wait else ""
        transitions.append(
            Transition(
                str(subject.request_id),
                subject.generation,
                subject.job_id if is_lease else None,
                subject.kind.value if is_lease else "",
                type(event).__name__,
                source.name,
                subject.state.name,
                wait,
            )
        )

    core: Core | None = None
    for number, text in lines:
        try:
            line = json.loads(text)
            if core is None:
                core, is_old = _new_core(line, observe), line["umbp_trace"] < FORMAT
                continue
            transitions.clear()
            has_waits |= line["event"] == "RequestArrived"
            difference = None
            if is_old:
                _follow(core, line, transitions)
            else:
                difference = _give(core, line)
            now_s = float(line["now_s"])
            msgspec.convert(line.get("commands", ()), list[dict[str, Any]])
        except _MALFORMED as error:
            if isinstance(error, UmbpError):
                raise
            raise ConfigError(
                f"{where}, line {number}: not a line of a trace; name a file *.trace.jsonl"
            ) from error
        yield Played(number, now_s, line, tuple(transitions), difference)
    if core is None:
        raise ConfigError(f"{where} is empty; name a file *.trace.jsonl")


def _new_core(header: Mapping[str, Any], observer: Observer) -> Core:
    if header["umbp_trace"] not in range(1, FORMAT + 1):
        raise ConfigError(
            f"the trace has format {header['umbp_trace']}, and this umbp plays 1 to {FORMAT}; "
            f"use umbp {header.get('umbp', 'of another version')}"
        )
    given = {_RENAMED.get(name, name): value for name, value in header["limits"].items()}
    limits = CoreLimits(**{name: given[name] for name in given.keys() & _LIMITS})
    core = ObservedCore(limits, header["epoch"], observer=observer)
    core.local_cache_is_stale = header["local_cache_tainted"]
    core.next_id = itertools.count(header["last_id"] + 1).__next__
    return core


def _follow(core: Core, line: Mapping[str, Any], transitions: list[Transition]) -> None:
    """Gives the core a line of an earlier format, if it still has that event.

    The request's last transition gets the wait that the trace has recorded.
    """
    if line["event"] in EVENTS or line["event"] in ("id", "tick"):
        _give(core, line)
    if line["event"] == "AdmissionAsked" and transitions and line.get("commands"):
        wait = line["commands"][-1].get("wait", Wait.ROOM.value)
        transitions[-1] = attrs.evolve(transitions[-1], wait=wait)


def _give(core: Core, line: Mapping[str, Any]) -> str:
    """Replays one line of a trace. Returns what the core did differently, or an empty string."""
    now_s = line["now_s"]
    if line["event"] == "id":
        core.next_id()
        return ""
    event = None if line["event"] == "tick" else decode_event(line)
    try:
        out = core.tick(now_s) if event is None else core.step(event, now_s)
    except UmbpError as error:
        expected = line.get("error", "commands")
        found = type(error).__name__
        return "" if expected == found else f"{found} ({error}), recorded {expected}"
    if "error" in line:
        return f"no error, recorded {line['error']}"
    commands = encode_commands(out)
    if commands == line["commands"]:
        return ""
    # Deadlines of the same moment fire in any order.
    if event is None and sorted(commands, key=str) == sorted(line["commands"], key=str):
        return ""
    return f"{json.dumps(commands)}, recorded {json.dumps(line['commands'])}"
