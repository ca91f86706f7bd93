# SPDX-License-Identifier: Apache-2.0
"""Keeps the runs in a file, prints their means, and judges them."""

import itertools
import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

import attrs

from benchmarks.hits.clock.cases import OURS, WITH_DEFAULTS, Contender, Load
from benchmarks.hits.clock.jobs import Figures
from benchmarks.hits.result_files import locked, replace_text
from umbp.errors import ConfigError

LEAST_RATIO: Final = 0.97
"""umbp loses if it serves fewer than this many times the turns of a peer with its defaults."""

_ROW: Final = "{:>6}  {:<46}{:>6}{:>10}{:>8}{:>8}{:>8}{:>9}{:>10}  {}"


class Key(NamedTuple):
    """Tells one run from all others."""

    load: Load
    contender: Contender
    seed: int


@attrs.frozen
class Result:
    """``notes`` has the run's versions, CPU time and failed loads."""

    key: Key
    figures: Figures
    notes: dict[str, Any] = attrs.field(factory=dict)

    def __str__(self) -> str:
        (load, contender, seed), figures = self.key, self.figures
        written = self.notes.get("written_gb_per_s")
        return (
            f"seed {seed}, {load.agents} agents, {contender}: {figures.turns_a_minute:.1f} turns a "
            f"minute, p90 {figures.ttft_p90_s:.1f} s, {figures.computed_share:.1%} computed"
            f"{'' if written is None else f', {written:.3f} GB/s written'} "
            f"({self.notes.get('cpu_s')} s of CPU)"
        )


def read(path: Path) -> dict[Key, Result]:
    """Returns the runs in a file, which need not exist yet."""
    try:
        runs = json.loads(path.read_text(encoding="utf-8"))["runs"] if path.exists() else []
        results = {}
        for one in runs:
            key = Key(Load(**one["load"]), Contender.parse(one["contender"]), one["seed"])
            results[key] = Result(key, Figures(**one["figures"]), one["notes"])
    except (OSError, ValueError, LookupError, TypeError, AttributeError, ConfigError) as error:
        raise ConfigError(
            f"--json is {path} ({error!r}); name a new file, or one that --clock wrote"
        ) from error
    return results


def add(path: Path, result: Result) -> None:
    """Adds a run to a file, or replaces it there. Several processes may fill one file."""
    with locked(path):
        lines = ",\n".join(map(_line, (read(path) | {result.key: result}).values()))
        replace_text(path, f'{{"runs": [\n{lines}\n]}}\n')


def _line(result: Result) -> str:
    load, contender, seed = result.key
    figures = {name: round(one, 4) for name, one in attrs.asdict(result.figures).items()}
    named = {"load": attrs.asdict(load), "contender": str(contender), "seed": seed}
    return json.dumps(named | {"figures": figures, "notes": result.notes})


def _by_load(results: Iterable[Result]) -> Iterator[tuple[Load, dict[Contender, list[Result]]]]:
    ordered = sorted(results, key=lambda one: (one.key.load, one.key.seed))
    for load, same in itertools.groupby(ordered, lambda one: one.key.load):
        rows: dict[Contender, list[Result]] = {}
        for one in same:
            rows.setdefault(one.key.contender, []).append(one)
        yield load, rows


def print_table(results: Iterable[Result]) -> None:
    """Prints the means of the seeds. The longest TTFT is that of any seed."""
    last = None
    for load, rows in _by_load(results):
        if last != (last := attrs.evolve(load, agents=0)):
            print(
                f"\n{load.family}, {load.engines} x {load.gpu_tokens:,} tokens, pool {load.pool:g}x"
            )
            heads = "agents", "connector", "seeds", "turns/min", "mean s", "p50 s", "p90 s"
            print(_ROW.format(*heads, "longest", "computed", "turns by seed"))
        for contender, runs in rows.items():
            turns, *waits, longest, share = zip(
                *(attrs.astuple(one.figures) for one in runs), strict=True
            )
            numbers = (f"{one:.1f}" for one in (*map(fmean, (turns, *waits)), max(longest)))
            ends = f"{fmean(share):.1%}", " ".join(f"{one:.1f}" for one in turns)
            print(_ROW.format(load.agents, str(contender), len(runs), *numbers, *ends))


class Pair(NamedTuple):
    """The turns of umbp over those of a peer, in the seeds that both have run."""

    ratio: float
    load: Load
    ours: Contender
    peer: Contender

    def __str__(self) -> str:
        where = f"{self.load.family}, {self.load.engines} x {self.load.agents} agents"
        return f"{self.ratio:.2f} ({where}: {self.ours} / {self.peer})"


def _is_rival(ours: Contender, peer: Contender) -> bool:
    """Only a shared pool has to keep up with a router that it does not have."""
    if ours.disk is not None and peer == attrs.evolve(ours, disk=None):
        return True
    is_fair = ours.sticky or not peer.sticky or ours.connector == "umbp-shared"
    has_defaults = ours.has_default_flags and peer.has_default_flags
    return ours.connector in OURS and peer.connector in WITH_DEFAULTS and has_defaults and is_fair


def pairs(results: Iterable[Result]) -> Iterator[Pair]:
    """Compares each backend with each peer that has its defaults, and a disk with no disk."""
    for load, rows in _by_load(results):
        for ours, peer in itertools.permutations(rows, 2):
            seeds = {one.key.seed for one in rows[ours]} & {one.key.seed for one in rows[peer]}
            mine, theirs = (
                sum(one.figures.turns_a_minute for one in rows[name] if one.key.seed in seeds)
                for name in (ours, peer)
            )
            if theirs and _is_rival(ours, peer):
                yield Pair(mine / theirs, load, ours, peer)


def verdict(results: Sequence[Result]) -> int:
    """Prints where umbp loses. Returns 1 if it loses anywhere."""
    found = sorted(pairs(results), key=lambda one: one.ratio)
    if not found:
        print("\nno verdict: it needs umbp and a peer, both with their defaults")
        return 0
    lost = [one for one in found if one.ratio < LEAST_RATIO]
    print(f"\numbp loses {len(lost)} of {len(found)} pairs; the worst ratio is {found[0]}")
    for one in lost:
        print(f"LOST {one}")
    return int(bool(lost))
