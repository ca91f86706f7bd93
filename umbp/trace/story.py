# SPDX-License-Identifier: Apache-2.0
"""Shows the history of one request as text."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from umbp.trace.replay import Played, Transition

_HIDDEN: Final = ("event", "request_id", "now_s", "commands", "error", "parts", "rest", "source")


def tell(played: Iterable[Played], request_id: str) -> Iterator[str]:
    """Yields each event of a request as text, with the transitions and commands that it caused.

    Times are seconds since the beginning of the trace.
    """
    begin_s: float | None = None
    lives: dict[int | None, int] = {}
    for one in played:
        begin_s = one.now_s if begin_s is None else begin_s
        moved = [move for move in one.transitions if move.request_id == request_id]
        named = (one.line, *one.line.get("commands", ()))
        if not moved and all(part.get("request_id") != request_id for part in named):
            continue
        yield f"{one.now_s - begin_s:10.4f} s  {one.line['event']}{_facts(one.line)}"
        for move in moved:
            yield f"{'':14}{_describe(move, lives)}"
        for command in one.line.get("commands", ()):
            if command.get("request_id", request_id) == request_id:
                yield f"{'':14}-> {command['command']}{_facts(command, ('command',))}"
        if "error" in one.line:
            yield f"{'':14}refused: {one.line['error']}"
        if one.difference:
            yield f"{'':14}replay: {one.difference}"


def _facts(line: Mapping[str, Any], hidden: Iterable[str] = ()) -> str:
    left_out = (*_HIDDEN, *hidden)
    facts = [f"{name}={value}" for name, value in line.items() if name not in left_out]
    facts += [f"group {group}: blocks {ids}" for group, ids in line.get("parts", ())]
    return "  " + ", ".join(facts) if facts else ""


def _describe(move: Transition, lives: dict[int | None, int]) -> str:
    who = f"{move.kind} {move.job_id}"
    if move.job_id is None:
        # A generation is an id, and users expect a count.
        who = f"life {lives.setdefault(move.generation, len(lives) + 1)}"
    wait = f", wait: {move.wait}" if move.wait else ""
    if move.source == move.target:
        return f"{who}: {move.event}, stays {move.target}{wait}"
    return f"{who}: {move.event}, {move.source} to {move.target}{wait}"
