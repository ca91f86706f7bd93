# SPDX-License-Identifier: Apache-2.0
"""Compares umbp with the other engines of a run, and judges the ratios."""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import attrs

from benchmarks.serve.cases import NO_HITS, RESTORE, kind_of_case
from benchmarks.serve.engines import (
    EMBEDDED,
    FLOOR,
    NO_CONNECTOR,
    OURS,
    PEERS,
    STANDALONE,
    kind_of,
)
from benchmarks.serve.figures import (
    MAIN_FIGURES,
    THROUGHPUT,
    Rounds,
    figures_of,
    has_restored,
    median,
    spread,
    values,
)

MIN_ROUNDS: Final = 3
MET: Final = "met"


@attrs.frozen
class Comparison:
    """A figure of one engine, divided by that of the best of its rivals.

    Attributes:
        limit: The target for the ratio. Tokens a second must be above it, and times below.
        within_spread: Whether the target is the upper end of the rival's spread.
        above_floor: Whether the floor's figure is subtracted from both.
    """

    case: str
    figure: str
    limit: float | None = None
    engine: str = OURS
    rivals: Sequence[str] = PEERS
    within_spread: bool = False
    above_floor: bool = False

    def is_rival(self, name: str) -> bool:
        """Says whether an engine is a rival. A peer is one with any options."""
        return (kind_of(name) if kind_of(name) in PEERS else name) in self.rivals


TARGETS: Final = (
    Comparison("chat", "TTFT p50", 0.6),
    Comparison("agent", "TTFT p50", 0.6),
    Comparison("hybrid chat", "TTFT p50", 0.5, above_floor=True),
    Comparison("hybrid agent", "TTFT p50", 0.5, above_floor=True),
    Comparison("full", THROUGHPUT, 1),
    Comparison("full_small_pool", THROUGHPUT, 1),
    Comparison("hybrid full", THROUGHPUT, 1),
    Comparison("hybrid full_small_pool", THROUGHPUT, 1),
    Comparison(RESTORE, "GPU hit", rivals=NO_CONNECTOR, within_spread=True),
    Comparison(NO_HITS, "TTFT p50", rivals=NO_CONNECTOR, within_spread=True),
    Comparison(NO_HITS, "ITL mean", rivals=NO_CONNECTOR, within_spread=True),
    Comparison("chat", "TTFT p50", 1, EMBEDDED),
    Comparison("chat", "TTFT p50", 1, STANDALONE),
)
_WITHOUT_TARGET: Final = (
    Comparison("chat", "TTFT p50", engine=FLOOR),
    Comparison("agent", "TTFT p50", engine=FLOOR),
    Comparison(RESTORE, "restored"),
)


@attrs.frozen
class Ratio:
    """The outcome of a comparison. The verdict is empty if there is no target."""

    comparison: Comparison
    rival: str
    value: float
    spread: tuple[float, float]
    limit: float | None
    verdict: str

    def __str__(self) -> str:
        """Returns a line of the report."""
        one = self.comparison
        figure = f"{one.figure} above the floor" if one.above_floor else one.figure
        text = f"{one.case}, {figure}: {one.engine} / {self.rival} = {self.value:.3f}"
        text += " ({:.2f}..{:.2f})".format(*self.spread)
        if self.limit is None:
            return text
        side = "above" if one.figure == THROUGHPUT else "at most"
        return f"{text}; target {side} {self.limit:.3f}: {self.verdict}"


def faults(label: str, entry: Mapping[str, Any]) -> dict[str, str]:
    """Returns what is wrong with each engine of a case that failed or did not restore."""
    idle = {
        name: "did not restore"
        for name, rounds in entry["samples"].items()
        if kind_of(name) not in NO_CONNECTOR and not has_restored(kind_of_case(label), rounds)
    }
    return idle | {name: f"failed: {reason}" for name, reason in entry.get("failed", {}).items()}


def compare(comparison: Comparison, entry: Mapping[str, Any]) -> Ratio | None:
    """Returns the ratio, or None if an engine for it has not run."""
    samples: Mapping[str, Rounds] = entry["samples"]
    figure = comparison.figure
    rivals = [name for name in samples if comparison.is_rival(name)]
    needed = [comparison.engine, FLOOR] if comparison.above_floor else [comparison.engine]
    if not rivals or not samples.keys() >= set(needed):
        return None
    # Rounds differ in their questions, so only those count that all have run.
    count = min(len(samples[name]) for name in (*needed, *rivals))
    best = max if figure == THROUGHPUT else min
    rival = best(rivals, key=lambda name: median(samples[name][:count], figure))
    ours, theirs = (values(samples[name][:count], figure) for name in (comparison.engine, rival))
    floor = values(samples[FLOOR][:count], figure) if comparison.above_floor else [0.0] * count
    value = _divide(*map(statistics.median, (ours, theirs, floor)))
    limit = comparison.limit
    if comparison.within_spread:
        limit = _divide(spread(theirs)[1], statistics.median(theirs), 0)
    faulty = [
        name
        for name in faults(comparison.case, entry)
        if name in needed or comparison.is_rival(name)
    ]
    if limit is None:
        verdict = ""
    elif faulty:
        verdict = f"open, because {' and '.join(faulty)} did not work"
    elif count < MIN_ROUNDS:
        verdict = f"open, with {count} of {MIN_ROUNDS} rounds"
    else:
        verdict = MET if (value > limit if figure == THROUGHPUT else value <= limit) else "missed"
    of_rounds = list(map(_divide, ours, theirs, floor))
    return Ratio(comparison, rival, value, spread(of_rounds), limit, verdict)


def _divide(ours: float, theirs: float, floor: float) -> float:
    return math.inf if theirs <= floor else (ours - floor) / (theirs - floor)


def _variants(cases: Mapping[str, Any]) -> Iterator[Comparison]:
    """Compares other backends, options and checkouts with ``umbp memory``."""
    for label, entry in cases.items():
        for name in entry["samples"]:
            if name != OURS and kind_of(name) not in (*PEERS, *NO_CONNECTOR):
                for figure in figures_of(kind_of_case(label)):
                    if figure in MAIN_FIGURES:
                        yield Comparison(label, figure, engine=name, rivals=[OURS])


def ratios(cases: Mapping[str, Any]) -> list[Ratio]:
    """Returns every ratio whose engines have run. Those with targets come last."""
    comparisons = (*_variants(cases), *_WITHOUT_TARGET, *TARGETS)
    found = (compare(one, cases[one.case]) for one in comparisons if one.case in cases)
    return [ratio for ratio in found if ratio is not None]
