# SPDX-License-Identifier: Apache-2.0
"""The folder of a report. All its results come from one kind of machine, and one commit."""

import fcntl
import json
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from benchmarks.common.results import note, save
from gpu_run import CannotRun

_LOCK_PATIENCE_S: Final = 20.0
"""The steps of a run that was killed end within this time."""
_ELSEWHERE: Final = 'move it away, or name a new one with ARGS="--into FOLDER"'


class Folder:
    """Knows the files of a report, and which steps have ended."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.page = path / "report.md"
        self.samples = path / "samples.json"
        self.tables = path / "speed.txt"
        self.check = path / "check.txt"
        self.logs = path / "logs"
        self._file = path / "state.json"
        self.state: dict[str, Any] = {"about": {}, "begun": {}, "ended": {}}

    def log(self, step: str) -> Path:
        """Returns the file with a step's output."""
        return self.logs / f"{step}.log"

    def journal(self, step: str) -> Path:
        """Returns the file with the results of a step's tests."""
        return self.logs / f"{step}.jsonl"

    def open(self) -> int:
        """Creates or reads the folder. Returns its lock, which steps hold until they have ended."""
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            lock = self._lock()
            if self._file.exists():
                saved = json.loads(self._file.read_text(encoding="utf-8"))
                self.state = {name: dict(saved[name]) for name in self.state}
            elif any(self.path.iterdir()):
                raise CannotRun(f"{self.path} has other files than a report; {_ELSEWHERE}")
            self._save()
            self.logs.mkdir(exist_ok=True)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise CannotRun(f"{self.path} cannot be used ({error!r}); {_ELSEWHERE}") from None
        return lock

    def _lock(self) -> int:
        lock, give_up_s = os.open(self.path, os.O_RDONLY), 0.0
        while True:
            with suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return lock
            if not give_up_s:
                note(f"waiting for the last run in {self.path} to end")
                give_up_s = time.monotonic() + _LOCK_PATIENCE_S
            if time.monotonic() > give_up_s:
                raise CannotRun(f"another run writes {self.path}; wait for it, or stop it")
            time.sleep(0.1)

    def belongs_to(self, about: Mapping[str, str]) -> None:
        """Notes what the report is about. Raises an error if it has results of something else."""
        for name, before in self.state["about"].items():
            if self.state["begun"] and about.get(name) != before:
                raise CannotRun(
                    f"{self.path} has {name} {before!r}, and this run {about.get(name)!r}; "
                    f"a report cannot join them, so {_ELSEWHERE}"
                )
        self.state["about"] = dict(about)
        self._save()

    def begin(self, step: str, what: str, omissions: Sequence[str]) -> None:
        """Notes what a step does. A later run may plan it otherwise, with more free memory."""
        begun = self.state["begun"].setdefault(step, {"seconds": 0})
        begun |= {"what": what, "omissions": list(omissions)}
        self._save()

    def add_time(self, step: str, seconds: float) -> None:
        """Notes that a step has run for some time."""
        self.state["begun"][step]["seconds"] += seconds
        self._save()

    def note_evicted(self, step: str, ms: int, *, is_own: bool) -> None:
        """Keeps the largest ``evicted_ms`` of a step."""
        begun = self.state["begun"][step]
        if "evicted" not in begun or ms > begun["evicted"][0]:
            begun["evicted"] = [ms, is_own]
            self._save()

    def end(self, step: str, verdict: str, details: str) -> None:
        """Notes that a step need not run again."""
        self.state["ended"][step] = [verdict, details]
        self._save()

    def measure_again(self, steps: Iterable[str]) -> None:
        """Forgets these steps of the benchmark, and puts their samples among the logs."""
        for step in steps:
            self.state["ended"].pop(step, None)
            self.state["begun"].pop(step, None)
        self._save()
        self.samples.replace(self.logs / f"samples-{self.samples.stat().st_mtime:.0f}.json")
        self.tables.unlink(missing_ok=True)

    def _save(self) -> None:
        save(self._file, self.state)
