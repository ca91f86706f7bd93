# SPDX-License-Identifier: Apache-2.0
"""Completes turns that hold only their new tokens, as load generators write them."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Final

from umbp.sizing.limits import REQUEST_TOKENS_MAX
from umbp.sizing.log import BadLog, LogEntry

IF_NEW_TOKENS: Final = "if turns hold only their new tokens, give --new-tokens-only"


def later_turns(entries: Sequence[LogEntry]) -> Iterator[tuple[LogEntry, LogEntry]]:
    """Yields (the turn before, the turn) for each request but the first of its session."""
    last: dict[int | str, LogEntry] = {}
    for entry in entries:
        if entry.session is not None:
            if entry.session in last:
                yield last[entry.session], entry
            last[entry.session] = entry


def why_untimed(entries: Sequence[LogEntry]) -> str | None:
    """Returns a message if many turns lack a time, and nearly all of them are later turns."""
    later = [turn.time == "" for _, turn in later_turns(entries)]
    untimed = sum(entry.time == "" for entry in entries)
    if sum(later) < 2 or sum(later) * 4 <= len(later) or (untimed - sum(later)) * 10 > untimed:
        return None
    return (
        f"has no time in {sum(later):,} of {len(later):,} later turns; {IF_NEW_TOKENS}, which also "
        "reads their delay; otherwise give each turn a time, or see --time-field"
    )


def time_turns(entries: Sequence[LogEntry]) -> bool:
    """Places each turn without a time after the turn before. Returns whether there is one."""
    untimed = [(before, turn) for before, turn in later_turns(entries) if turn.time == ""]
    for before, turn in untimed:
        turn.time = before.time
        with contextlib.suppress(ValueError):  # Beside a date, a delay has no known unit.
            turn.time = float(before.time) + max(turn.delay, 0)
    return bool(untimed)


def join_turns(entries: Sequence[LogEntry]) -> None:
    """Puts the prompt and the output of the turn before in front of each turn."""
    if all(entry.session is None for entry in entries):
        raise BadLog("has no conversations for --new-tokens-only; see --session-field")
    for before, turn in later_turns(entries):
        turn.input_length += before.input_length + (before.output_length or 0)
        turn.keys = turn.chars = b""  # These hashes do not begin where the prompt does.
        if turn.input_length > REQUEST_TOKENS_MAX:
            raise BadLog(
                f"line {turn.number}: the turns add up to {turn.input_length:,} tokens; if they "
                "hold whole prompts, omit --new-tokens-only"
            )
