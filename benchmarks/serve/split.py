# SPDX-License-Identifier: Apache-2.0
"""Splits the time from a request to its first token, by the states that umbp's trace shows."""

import bisect
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import attrs

from benchmarks.serve.client import LOADED
from benchmarks.serve.figures import timed_turns
from benchmarks.serve.rounds import name_in, name_of
from umbp.trace.replay import Played, Transition, play

PARTS: Final = ("arrival", "room", "lookup", "load", "step")
"""A request is in one part at any moment, so the parts add up to its time to the first token.

arrival: From the client to the scheduler, which takes requests only between steps.
room: It waits for its turn, for blocks, or for a place in the batch.
lookup: It waits for the pool's answer.
load: It waits for a load, or for its pins. What a load overlaps with the step is part of the step.
step: From its first step until the client has the token.
"""
_WAITS: Final = {"lookup_limit": "lookup", "shared_load": "load", "gpu_hit": "load"}
_STATES: Final = {"ASKING": "lookup", "LOADING": "load"}
_ADMITTED: Final = ("RUNNING", "STORING", "FINISHED")


@attrs.define
class History:
    """When a request entered each part, and when it began loads of how many blocks."""

    changes: list[tuple[float, str]] = attrs.field(factory=list)
    loads: list[tuple[float, int]] = attrs.field(factory=list)

    def note(self, now_s: float, move: Transition, *, waits_for_pins: bool) -> None:
        """Notes a transition of the request."""
        computes = bool(self.changes) and self.changes[-1][1] == "step"
        if move.event == "ComputeAdmitted" or (computes and move.target in _ADMITTED):
            part = "step"
        elif waits_for_pins:
            part = "load"
        else:
            part = _STATES.get(move.target) or _WAITS.get(move.wait, "room")
        self.changes.append((now_s, part))

    def split(self, sent_s: float, first_token_s: float) -> dict[str, float]:
        """Returns the seconds in each part, between two moments."""
        until = bisect.bisect(self.changes, first_token_s, key=lambda change: change[0])
        changes = [(sent_s, "arrival"), *self.changes[:until]]
        ends_s = [*(begin_s for begin_s, _ in changes[1:]), first_token_s]
        found = dict.fromkeys(PARTS, 0.0)
        for (begin_s, part), end_s in zip(changes, ends_s, strict=True):
            found[part] += end_s - begin_s
        return found

    def blocks(self, begin_s: float, end_s: float) -> int:
        """Returns the blocks of the loads that began between two moments."""
        return sum(blocks for at_s, blocks in self.loads if begin_s <= at_s <= end_s)


def read(reports: Path) -> Iterable[Played]:
    """Replays the trace of a running engine, without a line that it may be writing."""
    traces = list(reports.glob("*.trace.jsonl"))
    if len(traces) != 1:
        raise RuntimeError(f"it has written {len(traces)} traces, expected 1")
    return play(traces[0].read_text(encoding="utf-8").split("\n")[:-1], str(traces[0]))


def histories(played: Iterable[Played]) -> dict[str, History]:
    """Returns the history of each request in a trace, by vLLM's id."""
    found: defaultdict[str, History] = defaultdict(History)
    for one in played:
        commands = one.line.get("commands", ())
        pins = any(command["command"] == "PinObjects" for command in commands)
        for move in one.transitions:
            if move.job_id is None:
                found[move.request_id].note(one.now_s, move, waits_for_pins=pins)
        for command in commands:
            if command["command"] == "StartLoad":
                found[command["request_id"]].loads.append((one.now_s, command["blocks"]))
    return dict(found)


def of_round(
    played: Iterable[Played],
    seed: str,
    sample: Mapping[str, Any],
    sent_s: Mapping[str, float],
) -> Sequence[Mapping[str, float]]:
    """Returns turn, user, bytes and parts of each timed request that had a load of its own."""
    requests = histories(played)
    named = {name_in(key): one for key, one in requests.items()}
    # The trace counts blocks, and the metrics count bytes. All blocks are about equally large.
    blocks = sum(one.blocks(sample["begun_s"], math.inf) for one in requests.values())
    block_bytes = sample[LOADED] / max(blocks, 1)
    found = []
    for (turn, user), waited_s in timed_turns(sample).items():
        name = name_of(seed, turn, user)
        if name not in named:
            raise RuntimeError(f"its trace lacks request {name}")
        span = sent_s[name], sent_s[name] + waited_s
        if blocks := named[name].blocks(*span):
            own = {"turn": turn, "user": user, "bytes": round(blocks * block_bytes)}
            found.append(own | named[name].split(*span))
    return found
