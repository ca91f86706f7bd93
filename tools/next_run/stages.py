# SPDX-License-Identifier: Apache-2.0
"""Runs the stages of ``make next``, the quickest first."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from setup_env import layout
from setup_env.runner import in_front
from suite import parts, processors, results
from suite.vllm_imports import meets_vllm

from next_run import findings
from next_run.findings import Finding, Weight

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator, Mapping, Sequence
    from pathlib import Path

SOAK_MINUTES: Final = 5
_WORKERS_MAX: Final = 4
_PROGRESS_S: Final = 30
_MAIN_TESTS: Final = (
    *("tests/cases/", "tests/property/", "tests/unit/", parts.ONE_RESTORE),
    *("tests/e2e/test_hybrid_restore.py", "tests/e2e/test_served.py"),
)
_FURTHER_ENGINES: Final = (
    "engine_identity",
    "engine_kv_events",
    "engine_lazy",
    "engine_load_failures",
    "engine_overlap",
    "engine_preemption",
    "engine_reset",
    "engine_stages",
    "engine_tensor_parallel",
    "hybrid_scheduling",
    "last_stores",
)
"""These use patches that the simulator does not reach."""


class Release(NamedTuple):
    """A release of vLLM, and the environment variables of the programs that use it."""

    version: str
    variables: Mapping[str, str]


class Trial:
    """Tries umbp on the release ``new``. ``old`` is the last supported one before it."""

    def __init__(self, new: Release, old: Release, folder: Path) -> None:
        self._new, self._old, self._folder = new, old, folder
        self._begun_s = time.monotonic()
        self._cannot_start = False

    def run(self) -> int:
        """Prints the verdict, also after Ctrl-C, and returns the exit status."""
        shutil.rmtree(self._folder, ignore_errors=True)
        self._folder.mkdir(parents=True)
        found: list[Finding] = []
        stages = {
            "names, places and settings": self._facts,
            "restored tokens of real engines": self._workloads,
            "tests": self._tests,
            "both soaks": self._soaks,
        }
        to_come = list(stages)
        with contextlib.suppress(KeyboardInterrupt):
            while to_come and not self._cannot_start:
                self._say(f"{len(stages) - len(to_come) + 1} of {len(stages)}: {to_come[0]}")
                for finding in stages[to_come[0]]():
                    found.append(finding)
                    if finding.weight is not Weight.NOTE:
                        self._say(finding.title)
                del to_come[0]
        if to_come:
            found.append(Finding(Weight.OBSTACLE, f"These have not run: {'; '.join(to_come)}"))
        text = findings.verdict(found, self._new.version)
        (self._folder / "verdict.txt").write_text(f"{text.strip()}\n", encoding="utf-8")
        self._say(f"compared with {self._old.version}; the logs are in {self._folder}")
        print(text, flush=True)
        return findings.exit_status(found)

    def _facts(self) -> Iterator[Finding]:
        files = yield from self._on_both("facts", ["python", "-m", "next_run.facts"])
        if files:
            new, old = (json.loads(one.read_text(encoding="utf-8")) for one in files)
            self._cannot_start = findings.PACKAGES in new
            yield from findings.of_facts(new, old)

    def _workloads(self) -> Iterator[Finding]:
        files = yield from self._on_both("engines", ["python", "tests/next/workloads.py"])
        if files:
            new, old = (json.loads(one.read_text(encoding="utf-8")) for one in files)
            for name, one in new.items():
                before = f"{old[name]['restored']:,}" if name in old else "no engine"
                self._say(f"{name}: {one['restored']:,} tokens; {before} on {self._old.version}")
            # Nearly all tests would repeat that error.
            self._cannot_start = all(one["error"] for one in new.values())
            yield from findings.of_workloads(new, old, self._old.version)

    def _tests(self) -> Iterator[Finding]:
        main = [one for one in parts.files() if one.startswith(_MAIN_TESTS)]
        main = [one for one in main if meets_vllm(layout.ROOT / one)]
        engines = [f"tests/e2e/test_{name}.py" for name in _FURTHER_ENGINES]
        calls = {"main": ["-m", "not (mori or xslow)", *main], "e2e": ["-m", "not mori", *engines]}
        entries = [
            entry
            for name, arguments in calls.items()
            for entry in results.run(arguments, self._new.variables, self._folder / f"{name}.xml")
        ]
        self._say(f"{sum(one.outcome == 'passed' for one in entries):,} tests have passed")
        yield from findings.of_tests(entries)

    def _soaks(self) -> Iterator[Finding]:
        jobs = max(1, min(processors.usable(), 2 * _WORKERS_MAX) // 2)
        # With the same seeds each time, a failure is due to the release.
        soak = ["python", "tests/soak", f"--minutes={SOAK_MINUTES}", f"--jobs={jobs}", "--seed=1"]
        flags = {"in the simulator": "--shrink-s=30", "with real engines": "--engines"}
        logs = [self._folder / "soak.log", self._folder / "soak-engines.log"]
        commands = [([*soak, flag], self._new.variables) for flag in flags.values()]
        for name, status, log in zip(flags, self._wait(commands, logs), logs, strict=True):
            self._say(f"{name}: {_last_line(log)}")
            yield from findings.of_soak(name, status, _text(log))

    def _on_both(self, name: str, command: Sequence[str]) -> Generator[Finding, None, list[Path]]:
        """Returns the files that a program has written on both releases, unless it has failed."""
        releases = {"new": self._new, "old": self._old}
        files = [self._folder / f"{name}-{age}.json" for age in releases]
        logs = [file.with_suffix(".log") for file in files]
        commands = [
            ([*command, str(file)], in_front(layout.ROOT / "tools", one.variables))
            for file, one in zip(files, releases.values(), strict=True)
        ]
        statuses = self._wait(commands, logs)
        for one, status, log in zip(releases.values(), statuses, logs, strict=True):
            if status:
                title = f"`{' '.join(command)}` fails on {one.version}; see {log.name}"
                yield Finding(Weight.OBSTACLE, title, [_last_line(log)])
        return [] if any(statuses) else files

    def _wait(
        self, commands: Sequence[tuple[Sequence[str], Mapping[str, str]]], logs: Sequence[Path]
    ) -> list[int]:
        """Runs commands side by side, and returns their exit statuses."""
        with contextlib.ExitStack() as stack:
            processes = []
            for (command, variables), log in zip(commands, logs, strict=True):
                output = stack.enter_context(log.open("w", encoding="utf-8"))
                process = subprocess.Popen(
                    command, env=variables, stdin=subprocess.DEVNULL, stdout=output, stderr=output
                )
                processes.append(stack.enter_context(process))
            for process, log in zip(processes, logs, strict=True):
                while process.returncode is None:
                    try:
                        process.wait(_PROGRESS_S)
                    except subprocess.TimeoutExpired:
                        self._say(f"{log.name}: {_last_line(log)[:100]}")
            return [process.returncode for process in processes]

    def _say(self, text: str) -> None:
        print(f"== [{(time.monotonic() - self._begun_s) / 60:4.1f} min] {text}", flush=True)


def _text(log: Path) -> str:
    return log.read_text(encoding="utf-8", errors="replace")


def _last_line(log: Path) -> str:
    return _text(log).strip().rpartition("\n")[2]
