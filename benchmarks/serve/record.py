# SPDX-License-Identifier: Apache-2.0
"""The file of results. All its samples come from one machine and one version of the code."""

import argparse
import hashlib
import importlib.metadata
import json
import platform
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import attrs

from benchmarks.common.measure import REPOSITORY, commit_of, origin
from benchmarks.common.results import rounded, save
from benchmarks.serve.cases import Case
from benchmarks.serve.gpu import ask_gpu
from benchmarks.serve.plan import Start

Results = dict[str, Any]


def read(path: Path) -> Results:
    """Reads a file that ``--json`` has written."""
    with suppress(TypeError, ValueError):
        if "cases" in (results := dict(json.loads(path.read_text(encoding="utf-8")))):
            return results
    raise ValueError(f"{path} has no results; name a file that --json has written")


def _digest(parts: Sequence[bytes]) -> str:
    return hashlib.sha256(b"\0".join(parts)).hexdigest()[:12]


def _code(checkout: Path) -> str:
    """Names a version of umbp. The digest also covers changes that are not committed."""
    sources = [path.read_bytes() for path in sorted((checkout / "umbp").rglob("*.py"))]
    return f"commit {commit_of(checkout) or 'unknown':.12}, sources {_digest(sources)}"


def _machine(device: str) -> str:
    """Names this machine until its next boot, because rented machines share their host names."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    gpu = ask_gpu("Name") if device == "cuda" else None
    unique = _digest([boot, platform.node().encode(), str(ask_gpu("UUID")).encode()])
    return f"{gpu or device} {unique}"


def conditions(arguments: argparse.Namespace, starts: Sequence[Start]) -> dict[str, Any]:
    """Returns everything that must be equal in the runs that share a file."""
    found = {
        "machine": _machine(arguments.device),
        "code": _code(REPOSITORY),
        "--option": arguments.option,
        "--pool-share": arguments.pool_share,
        "--tensor-parallel": arguments.tensor_parallel,
        "--vllm-flag": arguments.vllm_flag,
    }
    for package in ("vllm", "torch", "amd-mori", "lmcache"):
        with suppress(importlib.metadata.PackageNotFoundError):
            found[package] = importlib.metadata.version(package)
    for checkout in {start.engine.checkout for start in starts} - {REPOSITORY}:
        found[f"code of {checkout.name}"] = _code(checkout)
    for start in starts:
        for case in start.cases:
            found[f"case {case.label}"] = f"{start.model.name}, {case.load}"
    return dict(rounded(found))


class Record:
    """Collects results, and saves them after each change.

    Args:
        arguments: The command line.
        starts: What it will measure.

    Raises:
        ValueError: The file to resume has other conditions.
    """

    def __init__(self, arguments: argparse.Namespace, starts: Sequence[Start]) -> None:
        self._path: Path | None = arguments.json
        now, this_run = conditions(arguments, starts), origin(["torch", "numpy"], sys.argv[1:])
        self.results: Results = {"benchmark": "serve", "origin": this_run, "cases": {}}
        if arguments.resume and self._path is not None and self._path.exists():
            self.results = read(self._path)
            before = self.results.get("conditions", {"machine": "unknown"})
            for name, value in before.items():
                if now.setdefault(name, value) != value:
                    raise ValueError(
                        f"{self._path} has {name} {value!r}, and this run {now[name]!r}; "
                        "a table cannot join them, so give --json a new file"
                    )
            self.results.setdefault("later_runs", []).append(this_run)
        self.results["conditions"] = now
        if self._path is not None and not self._path.exists():
            self._save()  # A wrong path fails before any server starts.

    def rounds_done(self, start: Start, case: Case) -> int:
        """Returns how many rounds of a case an engine has run, with that of its timeline."""
        entry, name = self.results["cases"].get(case.label, {}), start.engine.name
        timed = len(entry.get("samples", {}).get(name, ()))
        if timed < case.rounds:
            return timed
        return case.rounds + (name in entry.get("timelines", {}))

    def rest_of(self, start: Start) -> Start:
        """Returns a start without the cases that are complete."""
        rest = [one for one in start.cases if self.rounds_done(start, one) < start.rounds_of(one)]
        return attrs.evolve(start, cases=tuple(rest))

    def add(self, start: Start, case: Case, sample: Mapping[str, Any]) -> None:
        """Adds a round."""
        name, entry = start.engine.name, self._entry(start, case)
        entry["memory"][name] = attrs.asdict(start.memory)
        entry["samples"].setdefault(name, []).append(sample)
        entry["failed"].pop(name, None)
        self._save()

    def add_timeline(self, start: Start, case: Case, summary: Mapping[str, Any]) -> None:
        """Adds where the time of a round has gone. Recording takes time, so it is no sample."""
        entry = self._entry(start, case)
        entry.setdefault("timelines", {})[start.engine.name] = summary
        entry["failed"].pop(start.engine.name, None)
        self._save()

    def note_compile(self, start: Start) -> None:
        """Notes that a server has not found its model in vLLM's compile cache."""
        self.results.setdefault("compiled", []).append(f"{start.model.name}, {start.engine.name}")

    def fail(self, start: Start, reason: str) -> None:
        """Notes why an engine's remaining rounds are missing."""
        for case in self.rest_of(start).cases:
            self._entry(start, case)["failed"][start.engine.name] = reason
        self._save()

    def _entry(self, start: Start, case: Case) -> dict[str, Any]:
        empty = {"model": start.model.name, "load": attrs.asdict(case.load)}
        empty |= {"memory": {}, "samples": {}, "failed": {}}
        entry: dict[str, Any] = self.results["cases"].setdefault(case.label, empty)
        return entry

    def _save(self) -> None:
        save(self._path, self.results)
