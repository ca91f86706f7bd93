# SPDX-License-Identifier: Apache-2.0
"""Prints what a trace says of its requests, and whether the core still does the same."""

import difflib
import json
import re
from collections.abc import Sequence
from pathlib import Path

from umbp.errors import ConfigError
from umbp.explain import read_report
from umbp.explain.files import TRACES, newest, reports_in
from umbp.trace.perfetto import as_perfetto
from umbp.trace.replay import Played, play
from umbp.trace.story import tell
from umbp.utils.console import say


def show_trace(file: Path, perfetto: Path | None, request: str | None, *, shows_all: bool) -> int:
    """Runs ``umbp trace``. Returns 1 if the replay differs from the trace."""
    files = reports_in(file, TRACES)
    if request and file.is_dir():
        # Each data-parallel engine has a trace, and keeps the one before it.
        files = [one for one in (*files, *file.glob(f"{TRACES}.1")) if _has(one, request)] or files
    played = _read(newest(files, "traces"))
    if perfetto is not None:
        _write(perfetto, json.dumps(as_perfetto(played)))
    if request is not None:
        for name in _meant(played, request):
            if name != request:
                say(f"request {name}")
            say(*tell(played, name))
    differences = [one for one in played if one.difference]
    for one in differences if shows_all else differences[:1]:
        say(f"line {one.number}, {one.line['event']}: {one.difference}")
    if request is None:
        say(_summary(played, len(differences)))
    return 1 if differences else 0


def _read(path: Path) -> list[Played]:
    lines = read_report(path, "*.trace.jsonl").splitlines()
    if lines and not lines[-1].endswith("}"):
        # The engine died while it wrote this line.
        del lines[-1]
    if not lines:
        raise ConfigError(f"{path} is empty; name a file *.trace.jsonl")
    return list(play(lines, str(path)))


def _write(path: Path, text: str) -> None:
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(
            f"--perfetto {path}: cannot be written ({error.strerror}); name another file"
        ) from error


def _has(path: Path, request: str) -> bool:
    return json.dumps(request)[1:-1] in read_report(path, TRACES)


def _meant(played: Sequence[Played], request: str) -> list[str]:
    """Returns vLLM's own ids for the id that a client has, or for the beginning of one id."""
    named = (part for one in played for part in (one.line, *one.line.get("commands", ())))
    ids = list(dict.fromkeys(str(part["request_id"]) for part in named if part.get("request_id")))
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


def _summary(played: Sequence[Played], differences: int) -> str:
    # A transfer of free blocks belongs to no request.
    requests = {move.request_id for one in played for move in one.transitions} - {""}
    seconds = played[-1].now_s - played[0].now_s if played else 0.0
    verdict = (
        f"{differences} of them differ in the replay" if differences else "the replay is equal"
    )
    if played and played[0].difference is None:
        verdict = "an earlier release wrote the trace, so its commands are not compared"
    return f"{len(played)} events of {len(requests)} requests in {seconds:.3f} s: {verdict}"
