# SPDX-License-Identifier: Apache-2.0
"""Says where the time of a round goes, from the rows of ``inside/timeline_probe.py``."""

import itertools
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import attrs

from benchmarks.serve.figures import timed_turns
from benchmarks.serve.rounds import name_in, name_of

FIRST_TOKENS: Final = "first tokens"
STEPS: Final = "steps"
HOOKS: Final = "hooks"
PARTS: Final = ("arrival", "hash", "queue", "room", "load", "plan", "wait", "step", "rest", "reply")
"""The parts of a time to the first token. They end when the engine has the request, vLLM has hashed
it, the scheduler takes it, it has blocks, the plan of its first step begins and ends, the GPU
begins and ends that step, and the scheduler and the client have the token."""

_GRAPH_TOKENS: Final = 512
_BESIDE: Final = {"load": "a plain load", "staged": "an overlapped load", "store": "a store"}

Summary = dict[str, dict[str, dict[str, float]]]
"""Figures by table, row and column. Times are milliseconds."""


@attrs.define
class _Step:
    begin_s: float
    planned_s: float
    tokens: int
    decoding: int
    host_s: float
    hooks_s: float = 0.0
    on_gpu_s: list[float] = attrs.field(factory=list)
    """When the GPU has reached the begin and the end of each launch."""


@attrs.define
class _Request:
    moments_s: dict[str, float] = attrs.field(factory=dict)
    step: _Step | None = None
    mode: str = "no load"


class _Timeline:
    """The rows, sorted into requests, steps and umbp's copies."""

    def __init__(self, rows: Iterable[Sequence[Any]]) -> None:
        self.steps: list[_Step] = []
        self.hooks: list[tuple[str, float, float]] = []
        self.copies: list[tuple[str, float, float]] = []
        self.by_name: defaultdict[str, _Request] = defaultdict(_Request)
        self._staged_s: dict[int, float] = {}
        for label, begin_s, end_s, detail, *on_gpu_s in sorted(rows, key=lambda row: row[1]):
            if label == "plan":
                self._plan(begin_s, end_s, detail)
            elif label == "launch" and self.steps:
                self.steps[-1].host_s += end_s - begin_s
                self.steps[-1].on_gpu_s += on_gpu_s if all(on_gpu_s) else (begin_s, end_s)
            elif label.startswith("hook "):
                self._hook(label.removeprefix("hook "), begin_s, end_s, detail)
            else:
                self._note(label, begin_s, end_s, detail)

    def request(self, request_id: str) -> _Request:
        return self.by_name[name_in(request_id)]

    def _plan(self, begin_s: float, end_s: float, detail: Mapping[str, Any]) -> None:
        step = _Step(begin_s, end_s, detail["tokens"], detail["decoding"], end_s - begin_s)
        self.steps.append(step)
        for request in map(self.request, detail["new"]):
            request.step = request.step or step
        for key, mode in detail["modes"].items():
            self.request(key).mode = mode

    def _hook(self, name: str, begin_s: float, end_s: float, detail: Any) -> None:
        self.hooks.append((name, begin_s, end_s))
        if self.steps:
            self.steps[-1].hooks_s += end_s - begin_s
        if detail is not None:
            request = self.request(detail[0])
            request.moments_s.setdefault("room", end_s)
            if detail[1] and request.mode == "no load":
                request.mode = "plain load"

    def _note(self, label: str, begin_s: float, end_s: float, detail: Any) -> None:
        if label == "hash":
            self.request(detail).moments_s |= {"arrival": begin_s, "hash": end_s}
        elif label == "add":
            self.request(detail).moments_s["queue"] = begin_s
        elif label == "update":
            for key in detail:
                self.request(key).moments_s["rest"] = end_s
        elif label == "job":
            self.copies.append((detail, begin_s, end_s))
        elif label == "staged":
            self._staged_s[detail] = begin_s
        elif label == "arrived":
            self.copies += [("staged", self._staged_s.pop(job, end_s), end_s) for job in detail]

    def kind_of(self, step: _Step) -> str:
        if step.tokens > step.decoding:
            size = "over" if step.tokens > _GRAPH_TOKENS else "up to"
            return f"prefill, {size} {_GRAPH_TOKENS} tokens"
        beside = {
            kind
            for kind, begin_s, end_s in self.copies
            if begin_s < step.on_gpu_s[-1] and end_s > step.begin_s
        }
        return next((f"decode beside {_BESIDE[one]}" for one in _BESIDE if one in beside), "decode")


def _parts_ms(request: _Request, sent_s: float, waited_s: float) -> list[float]:
    if (step := request.step) is None:
        raise RuntimeError("its timeline lacks the step of a request")
    ends_s = request.moments_s | {
        "room": min(request.moments_s.get("room", step.begin_s), step.begin_s),
        "load": step.begin_s,
        "plan": step.planned_s,
        "wait": step.on_gpu_s[0],
        "step": step.on_gpu_s[-1],
        "reply": sent_s + waited_s,
    }
    moments_s = [sent_s, *(ends_s[part] for part in PARTS)]
    return [1e3 * (end_s - begin_s) for begin_s, end_s in itertools.pairwise(moments_s)]


def _means(rows: Sequence[Sequence[float]], columns: Sequence[str]) -> dict[str, float]:
    means = map(statistics.fmean, zip(*rows, strict=True))
    return {"count": len(rows), **dict(zip(columns, means, strict=True))}


def _of_steps(timeline: _Timeline, begin_s: float, end_s: float) -> dict[str, dict[str, float]]:
    """A running request waits from the end of one step to the end of the next."""
    computing = [step for step in timeline.steps if step.tokens and step.on_gpu_s]
    rows, waits_s, tokens = defaultdict(list), defaultdict[str, float](float), 0
    for before, step in itertools.pairwise(computing):
        if begin_s <= step.begin_s <= end_s:
            kind, last_s = timeline.kind_of(step), step.on_gpu_s[-1]
            times_s = (last_s - step.on_gpu_s[0], step.host_s, step.hooks_s)
            rows[kind].append([1e3 * one for one in times_s])
            waits_s[kind] += step.decoding * (last_s - before.on_gpu_s[-1])
            tokens += step.decoding
    return {
        kind: _means(rows[kind], ("GPU", "host", "hooks"))
        | {"of ITL": 1e3 * waits_s[kind] / max(tokens, 1)}
        for kind in sorted(rows)
    }


def summarize(
    rows: Iterable[Sequence[Any]], seed: str, sample: Mapping[str, Any], sent_s: Mapping[str, float]
) -> Summary:
    """Returns the means of a round's timed turns, of its steps, and of the connector's hooks."""
    timeline, turns, hooks = _Timeline(rows), defaultdict(list), defaultdict(list)
    begin_s, end_s = sample["begun_s"], sample["begun_s"] + sample["total_s"]
    for (turn, user), waited_s in timed_turns(sample).items():
        request = timeline.by_name[name := name_of(seed, turn, user)]
        for mode in ("all", request.mode):
            turns[mode].append([1e3 * waited_s, *_parts_ms(request, sent_s[name], waited_s)])
    for hook, called_s, returned_s in timeline.hooks:
        if begin_s <= called_s <= end_s:
            hooks[hook].append(1e3 * (returned_s - called_s))
    longest = sorted(hooks, key=lambda hook: -sum(hooks[hook]))[:5]
    return {
        FIRST_TOKENS: {mode: _means(turns[mode], ("TTFT", *PARTS)) for mode in sorted(turns)},
        STEPS: _of_steps(timeline, begin_s, end_s),
        HOOKS: {one: {"count": len(hooks[one]), "total": sum(hooks[one])} for one in longest},
    }
