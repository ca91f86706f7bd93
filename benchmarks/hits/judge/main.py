# SPDX-License-Identifier: Apache-2.0
"""Runs random set-ups with umbp, vLLM's connectors, vLLM alone and the last release of umbp.

python -m benchmarks.hits.judge [--count 150] [--draws 7 12] [--disk] [--json FILE]
"""

import argparse
import contextlib
import importlib.metadata
import itertools
import queue
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import attrs
import numpy as np

from benchmarks.hits.clock.cases import ALONE, PEERS, WITH_DISK
from benchmarks.hits.judge import verdict
from benchmarks.hits.judge.setups import BACKENDS, Setup, draw_setup
from benchmarks.hits.judge.verdict import OURS, OURS_WITH_DISK, Figures, Gap, Key, Outcome
from benchmarks.hits.judge.versions import TREE, Workers, commit_of, last_release
from umbp.errors import ConfigError

_REPEATS: Final = range(1, 4), range(4, 12)
"""The further seeds of a draw. Each batch runs only if umbp is behind without it.

A class may have only a dozen turns in a run, so three seeds can be a quarter off by chance.
"""
_NO_RELEASE: Final = "none"


@attrs.frozen
class Finding:
    """The first runs of a draw, and the gaps that the repeats have confirmed."""

    setup: Setup
    outcomes: dict[str, Outcome]
    gaps: list[Gap]
    repeated: list[Gap]
    repeat_count: int
    error: str

    @property
    def is_lost(self) -> bool:
        """Whether umbp has failed, or is still behind."""
        return bool(self.error) or any(one.is_behind for one in self.repeated)

    def __str__(self) -> str:
        has_disk = any(one.startswith(OURS_WITH_DISK) for one in self.outcomes)
        lines = [
            str(self.setup),
            *[f"  {self.setup.disk}"] * has_disk,
            *verdict.rows(self.outcomes),
        ]
        lines += (f"  with {self.repeat_count} more seeds, {one}" for one in self.repeated)
        return "\n".join(lines)


@attrs.frozen
class Judge:
    """Runs draws. A contender is a connector of vLLM, ``umbp`` or ``umbp+disk``.

    With ``@COMMIT`` behind it, umbp has that version.
    """

    ours: str
    rivals: Sequence[str]
    known: dict[Key, Outcome]
    path: Path | None = None

    def judge(self, workers: Workers, number: int) -> Finding:
        """Runs a draw, and repeats it with the rivals that umbp is behind."""
        setup = draw_setup(number)
        first = self._run(workers, setup, 0, [self.ours, *self.rivals])
        gaps = self._gaps(setup, [first])
        ahead = [one.rival for one in gaps if one.is_behind]
        more: list[dict[str, Outcome]] = []
        repeated: list[Gap] = []
        for seeds in _REPEATS:
            if any(one.is_behind for one in (repeated if more else gaps)):
                more += (self._run(workers, setup, seed, [self.ours, *ahead]) for seed in seeds)
                repeated = self._gaps(setup, more)
        error = max(one[self.ours].error for one in (first, *more))
        return Finding(setup, first, gaps, repeated, len(more), error)

    def _gaps(self, setup: Setup, seeds: Sequence[dict[str, Outcome]]) -> list[Gap]:
        gaps = []
        for rival in filter(self.ours.__ne__, seeds[0]):
            pairs: list[tuple[Figures, Figures]] = [
                (ours, theirs)
                for one in seeds
                if (ours := one[self.ours].figures) and (theirs := one[rival].figures)
            ]
            if pairs:
                gaps.append(Gap.of(setup, rival, *zip(*pairs, strict=True)))
        return gaps

    def _run(
        self, workers: Workers, setup: Setup, seed: int, contenders: Sequence[str]
    ) -> dict[str, Outcome]:
        keys = {one: Key.of(setup, seed, one) for one in contenders}
        due = [one for one, key in keys.items() if key not in self.known]
        for version, some in itertools.groupby(due, self._version):
            names = list(some)
            connectors = [one.partition("@")[0] for one in names]
            outcomes = workers.run(version, setup.number, seed, connectors)
            for name, outcome in zip(names, outcomes, strict=True):
                self.known[keys[name]] = outcome
                if self.path:
                    verdict.add(self.path, keys[name], outcome)
        return {one: self.known[key] for one, key in keys.items()}

    def _version(self, contender: str) -> str:
        """vLLM's connectors run in umbp's process, which saves a plan of the engine."""
        return (contender if contender.startswith(OURS) else self.ours).partition("@")[2] or TREE


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("benchmarks.hits.judge", description=__doc__.split("\n")[0])
    add = parser.add_argument
    add("--count", type=int, default=150, help="run the draws from --first on")
    add("--first", type=int, default=0)
    add("--draws", type=int, nargs="+", help="run only these")
    add("--disk", action="store_true", help="run only the draws of `memory`, each with a disk")
    add("--ours", metavar="COMMIT", help="judge a commit, and not the working tree")
    add("--release", metavar="COMMIT", default=last_release(), help="the rival umbp, or none")
    add("--jobs", type=int, default=2, help="how many draws run at a time")
    add("--json", type=Path, help="add each run to this file, and skip the runs that it has")
    add("--again", action="store_true", help="repeat the working tree's runs even if it has them")
    return parser


def _judge_of(given: argparse.Namespace) -> Judge:
    for name in ("count", "jobs"):
        if (value := getattr(given, name)) < 1:
            raise ConfigError(f"--{name} is {value}; give at least 1")
    if given.json and not given.json.parent.is_dir():
        raise ConfigError(f"--json is {given.json}; name a file in a folder that exists")
    vllm = importlib.metadata.version("vllm")
    if tuple(map(int, vllm.split(".")[:2])) < (0, 36):
        raise ConfigError(f"vLLM is {vllm}, which lacks some drawn flags; install 0.36")
    name = OURS_WITH_DISK if given.disk else OURS
    version = f"@{commit_of(given.ours, '--ours')}" if given.ours else ""
    ours, rivals = name + version, [OURS + version, *PEERS, ALONE]
    if given.release != _NO_RELEASE:
        rivals.append(f"{name}@{commit_of(given.release, '--release')}")
    runs = verdict.read(given.json) if given.json else {}
    outdated = (OURS, OURS_WITH_DISK) if given.again else ()
    known = {key: one for key, one in runs.items() if key.contender not in outdated}
    return Judge(ours, [one for one in rivals if one != ours], known, given.json)


def _numbers_of(given: argparse.Namespace) -> list[int]:
    numbers = list(given.draws or range(given.first, given.first + given.count))
    if given.disk:
        numbers = [one for one in numbers if BACKENDS[draw_setup(one).backend] == WITH_DISK]
    if not numbers:
        raise ConfigError("--disk needs a draw with the backend memory; name other draws")
    return numbers


def _findings(judge: Judge, numbers: Sequence[int], jobs: int) -> Iterable[Finding]:
    with contextlib.ExitStack() as stack:
        idle: queue.LifoQueue[Workers] = queue.LifoQueue()
        for _ in range(jobs):
            idle.put(stack.enter_context(Workers()))

        def judge_one(number: int) -> Finding:
            workers = idle.get()
            try:
                return judge.judge(workers, number)
            finally:
                idle.put(workers)

        yield from stack.enter_context(ThreadPoolExecutor(jobs)).map(judge_one, numbers)


def _sum_up(findings: Sequence[Finding], rivals: Sequence[str]) -> None:
    print(
        "umbp over each rival with the seed 0, as the 5th, 50th and 95th percentile of the draws:"
    )
    for rival in rivals:
        if gaps := [gap for one in findings for gap in one.gaps if gap.rival == rival]:
            ratios = zip(*((1 / one.turns, one.prefill, one.wait) for one in gaps), strict=True)
            turns, prefill, wait = (
                " ".join(f"{one:.2f}" for one in np.percentile(some, [5, 50, 95]))
                for some in ratios
            )
            head = f"  {rival:<20}{len(gaps):>4} draws"
            print(f"{head}   turns {turns}   urgent prefill {prefill}   p90 TTFT {wait}")
    lost = [one for one in findings if one.is_lost]
    repeated = sum(bool(one.repeated) for one in findings)
    print(f"umbp loses {len(lost)} of {len(findings)} draws; {repeated} were repeated")
    for one in lost:
        worst = max(one.repeated, key=lambda gap: gap.is_behind, default=None)
        print(f"LOST draw {one.setup.number}: {one.error or worst}")


def main(arguments: Sequence[str]) -> int:
    """Prints each draw. Returns 1 if umbp fails in one, or is still behind with more seeds."""
    parser = _parser()
    given = parser.parse_args(arguments)
    try:
        judge, numbers = _judge_of(given), _numbers_of(given)
    except ConfigError as error:
        parser.exit(2, f"{error}\n")
    findings = []
    for finding in _findings(judge, numbers, given.jobs):
        findings.append(finding)
        print(f"{len(findings)}/{len(numbers)}  {finding}\n", flush=True)
    _sum_up(findings, judge.rivals)
    return int(any(one.is_lost for one in findings))
