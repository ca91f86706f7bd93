# SPDX-License-Identifier: Apache-2.0
"""Runs steps in their order, and as many side by side as the machine has room for."""

import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import attrs

from benchmarks.common.results import note
from gpu_run import ROOT
from gpu_run.environment import in_front
from gpu_run.folder import Folder
from gpu_run.machine import Machine
from gpu_run.pauses import note_pauses
from gpu_run.steps import Kind, Step
from gpu_run.verdicts import judge

_GUARD: Final = Path(__file__).with_name("guard.py")
_POLL_S: Final = 0.1
_PROGRESS_S: Final = 30.0
_PAUSES_S: Final = 1.0


@attrs.define
class _Running:
    step: Step
    guard: "subprocess.Popen[bytes]"
    begun_s: float = attrs.field(factory=time.monotonic)
    is_overdue: bool = False
    pauses_due_s: float = 0.0

    def stop(self) -> None:
        assert self.guard.stdin is not None
        self.guard.stdin.close()


@attrs.define
class Runner:
    """Runs steps, and saves their verdicts.

    Attributes:
        lock: The folder's lock. Each step holds it, so the next run waits for their servers.
        on_change: Called when the folder may have new results.
    """

    machine: Machine
    folder: Folder
    variables: Mapping[str, str]
    lock: int
    on_change: Callable[[], object]
    _running: list[_Running] = attrs.field(factory=list, init=False)
    _begun_s: float = attrs.field(factory=time.monotonic, init=False)

    def run(self, steps: Sequence[Step], must_stop: Callable[[], bool]) -> None:
        """Returns when all steps have ended or were stopped, and no process of them is left."""
        waiting, shown_s = list(steps), time.monotonic()
        try:
            while (waiting or self._running) and not must_stop():
                self._collect()
                while waiting and self._has_room(waiting[0]):
                    self._start(waiting.pop(0))
                if self._running and time.monotonic() > shown_s + _PROGRESS_S:
                    shown_s = time.monotonic()
                    self._show_progress(len(waiting))
                    self.on_change()
                time.sleep(_POLL_S)
        finally:
            for one in self._running:
                one.stop()
                self.folder.add_time(one.step.name, time.monotonic() - one.begun_s)
            self.on_change()
            for one in self._running:
                self._say(f"{one.step.name}: stopping")
                one.guard.wait()

    def _has_room(self, step: Step) -> bool:
        together = [step, *(one.step for one in self._running)]
        gpu, host = sum(one.gpu_bytes for one in together), sum(one.host_bytes for one in together)
        return len(together) == 1 or not (
            any(one.is_alone for one in together)
            or sum(one.cores for one in together) > self.machine.cores
            or self.machine.shortage(gpu, host)
        )

    def _start(self, step: Step) -> None:
        variables = {**self.variables, **step.variables, "PYTHON": sys.executable}
        if step.kind is Kind.TESTS:
            in_front(variables, "PYTHONPATH", ROOT / "tools")  # For the plugin.
        self.folder.begin(step.name, step.what, step.omissions)
        self._say(f"{step.name}: starting ({step.what})")
        with self.folder.log(step.name).open("a", encoding="utf-8") as log:
            settings = [f"{name}={shlex.quote(value)}" for name, value in step.variables.items()]
            print("$", *settings, shlex.join(step.command), file=log, flush=True)
            guard = subprocess.Popen(
                [sys.executable, _GUARD, *step.command],
                cwd=ROOT,
                env=variables,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                pass_fds=[self.lock],
                start_new_session=True,  # Ctrl-C would look like a failure to a test.
            )
        self._running.append(_Running(step, guard))

    def _collect(self) -> None:
        for one in list(self._running):
            step, seconds = one.step, time.monotonic() - one.begun_s
            if one.guard.poll() is not None:
                one.stop()
                self._running.remove(one)
                verdict = judge(step, self.folder, None if one.is_overdue else one.guard.returncode)
                self.folder.add_time(step.name, seconds)
                self.folder.end(step.name, *verdict)
                self._say(f"{step.name}: {'; '.join(filter(None, verdict))}")
                self.on_change()
            elif seconds > step.patience_s:
                one.is_overdue = True
                one.stop()
            elif self.machine.has_rocm and seconds >= one.pauses_due_s:
                one.pauses_due_s = seconds + _PAUSES_S
                note_pauses(self.folder, step.name, one.guard.pid)

    def _show_progress(self, waiting: int) -> None:
        text = f"{', '.join(one.step.name for one in self._running)} running, {waiting} to come"
        if (first := self._running[0].step).kind is Kind.SPEED:
            log = self.folder.log(first.name).read_text(encoding="utf-8", errors="replace")
            text += f": {log.splitlines()[-1].rpartition(' s] ')[2][:100]}"
        self._say(text)

    def _say(self, text: str) -> None:
        note(f"[{time.monotonic() - self._begun_s:4.0f} s] {text}")
