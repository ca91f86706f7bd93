# SPDX-License-Identifier: Apache-2.0
"""Prints what a trace says of its requests, and whether the core still does the same."""

import difflib
import json
import re
from collections import deque
from collections.abc import Sequence
from pathlib import Path

from umbp.errors import ConfigError
from umbp.explain.files import TRACES, newest, read_lines, reports_in
from umbp.trace.perfetto import as_perfetto
from umbp.trace.replay import Played, play_numbered
from umbp.trace.story import tell
from umbp.utils.console import say


class _Notes:
    """Keeps what the command prints of a trace, while its events pass by.

    Attributes:
        ids: Of all requests, in their order.
        story: The first event, and those of each request whose id contains ``request``.
    """

    def __init__(self, request: str | None, *, shows_all: bool) -> None:
        self.ids: dict[str, None] = {}
        self.story: list[Played] = []
        self.differences: list[str] = []
        self._request, self._shows_all = request, shows_all
        self._moved_ids: set[str] = set()
        self._event_count = self._difference_count = 0
        self._seconds = 0.0

    def taken(self, one: Played) -> Played:
        parts = one.line, *one.line.get("commands", ())
        named = [str(part["request_id"]) for part in parts if part.get("request_id")]
        # A transfer of free blocks belongs to no request.
        moved = [move.request_id for move in one.transitions if move.request_id]
        self._moved_ids.update(moved)
        if not self.story or (
            self._request is not None and any(self._request in name for name in named + moved)
        ):
            self.story.append(one)
        self.ids.update(dict.fromkeys(named))
        if one.difference and (self._shows_all or not self.differences):
            self.differences.append(f"line {one.number}, {one.line['event']}: {one.difference}")
        self._event_count += 1
        self._difference_count += bool(one.difference)
        self._seconds = one.now_s - self.story[0].now_s
        return one

    def summary(self) -> str:
        count = self._difference_count
        verdict = f"{count} of them differ in the replay" if count else "the replay is equal"
        if self.story and self.story[0].difference is None:
            verdict = "an earlier release wrote the trace, so its commands are not compared"
        events = f"{self._event_count} events of {len(self._moved_ids)} requests"
        return f"{events} in {self._seconds:.3f} s: {verdict}"


def show_trace(file: Path, perfetto: Path | None, request: str | None, *, shows_all: bool) -> int:
    """Runs ``umbp trace``. Returns 1 if the replay differs from the trace."""
    files = reports_in(file, TRACES)
    if request and file.is_dir():
        # Each data-parallel engine has a trace, and keeps the one before it.
        files = [one for one in (*files, *file.glob(f"{TRACES}.1")) if _has(one, request)] or files
    path, notes = newest(files, "traces"), _Notes(request, shows_all=shows_all)
    played = map(notes.taken, play_numbered(read_lines(path, TRACES), str(path)))
    if perfetto is None:
        deque(played, maxlen=0)
    else:
        _write(perfetto, json.dumps(as_perfetto(played)))
    if request is not None:
        for name in _meant(list(notes.ids), request):
            if name != request:
                say(f"request {name}")
            say(*tell(notes.story, name))
    for line in notes.differences:
        say(line)
    if request is None:
        say(notes.summary())
    return 1 if notes.differences else 0


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            f"--perfetto {path}: cannot be written ({error.strerror}); name another file"
        ) from error


def _has(path: Path, request: str) -> bool:
    written = json.dumps(request)[1:-1]
    return any(written in line for _, line in read_lines(path, TRACES))


def _meant(ids: Sequence[str], request: str) -> list[str]:
    """Returns vLLM's own ids for the id that a client has, or for the beginning of one id."""
    if request in ids:
        return [request]
    # vLLM appends the number of the prompt and a random part, and prepends that of the sample.
    whole = re.compile(rf"(\d+_)?{re.escape(request)}([-_]\d+)?-[0-9a-f]{{8}}")
    if found := list(filter(whole.fullmatch, ids)):
        return found
    found = [name for name in ids if name.startswith(request)]
    if len(found) == 1:
        return found
    if not ids:
        raise ConfigError(f"--request {request}: the trace has no requests")
    problem = f"{len(found)} ids begin so" if found else "there is no such request"
    near = found[:5] or difflib.get_close_matches(request, ids, n=5, cutoff=0)
    raise ConfigError(f"--request {request}: {problem}; try {', '.join(near)}")
