# SPDX-License-Identifier: Apache-2.0
"""Compares umbp with the other engines of a run, and judges the ratios."""

import math
import operator
import statistics
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import attrs

from benchmarks.serve.cases import DOCUMENT_LABELS, GAPS, NO_HITS, RESTORE, UNDER_LOAD, kind_of_case
from benchmarks.serve.engines import (
    EMBEDDED,
    FLOOR,
    NO_CONNECTOR,
    OURS,
    PEERS,
    SHARED,
    STANDALONE,
    kind_of,
)
from benchmarks.serve.figures import (
    COMPUTED,
    MAIN_FIGURES,
    THROUGHPUT,
    TURN,
    TURNS,
    Rounds,
    figures_of,
    has_restored,
    spread,
    values,
)
from benchmarks.serve.limit import LIMIT, limits_of

MIN_ROUNDS: Final = 3
MET: Final = "met"
_LEVEL: Final = 1.02
_RATES: Final = (THROUGHPUT, TURNS)
_SIDES: Final = {
    "above": operator.gt,
    "at least": operator.ge,
    "below": operator.lt,
    "at most": operator.le,
}


@attrs.frozen
class Comparison:
    """A figure of one engine, divided by that of its strongest rival in the same round.

    Attributes:
        limit: The target for the ratio. Rates must be above it, and times below.
        within_spread: Whether the target is the upper end of the rival's spread.
        rival_figure: The rival's figure, if it is another one.
        in_every_round: Whether the worst round counts, each against its own best rival.
    """

    case: str
    figure: str
    limit: float | None = None
    engine: str = OURS
    rivals: Sequence[str] = PEERS
    within_spread: bool = False
    rival_figure: str = ""
    in_every_round: bool = False

    @property
    def side(self) -> str:
        """Where the ratio must be. A limit of 1 asks for a lead."""
        if self.figure in _RATES:
            return "above" if self.limit == 1 else "at least"
        return "below" if self.limit == 1 else "at most"

    def is_rival(self, name: str) -> bool:
        """Says whether an engine is a rival. A peer is one with any options."""
        return (kind_of(name) if kind_of(name) in PEERS else name) in self.rivals


_AGENTS: Final = ("agent", "agent_shared", "hybrid agent_shared")
_PAUSING: Final = ("chat", *_AGENTS)
_FULL: Final = ("full", "full_small_pool", "hybrid full", "hybrid full_small_pool")
_TURNS: Final = (*_PAUSING, "hybrid chat", *DOCUMENT_LABELS, *_FULL, NO_HITS)
_BELOW, *_OVERLOADED = UNDER_LOAD
TARGETS: Final = (
    *(Comparison(_BELOW, TURNS, 0.97, engine) for engine in (OURS, SHARED)),
    *(
        Comparison(case, figure, 1, engine)
        for case in _OVERLOADED
        for figure in (TURNS, "TTFT p90")
        for engine in (OURS, SHARED)
    ),
    *(Comparison(case, TURN, _LEVEL) for case in _TURNS),
    Comparison(RESTORE, "restored", 1),  # Its answer has one token.
    *(Comparison(case, "TTFT p50", 1.1, rivals=[LIMIT]) for case in _AGENTS),
    *(Comparison(case, "TTFT p90", 1) for case in _PAUSING),
    *(Comparison(case, "ITL mean", _LEVEL) for case in _PAUSING),
    *(
        Comparison(case, COMPUTED, _LEVEL, in_every_round=True)
        for case in (*_PAUSING, *DOCUMENT_LABELS)
    ),
    Comparison(RESTORE, "restored", 1.25, rivals=[LIMIT]),
    *(Comparison(case, THROUGHPUT, 1) for case in _FULL),
    Comparison(RESTORE, "GPU hit", rivals=NO_CONNECTOR, within_spread=True),
    Comparison(NO_HITS, "TTFT p50", rivals=NO_CONNECTOR, within_spread=True),
    Comparison(NO_HITS, "ITL mean", rivals=NO_CONNECTOR, within_spread=True),
    Comparison(RESTORE, "restored", 1.1, STANDALONE, rivals=[EMBEDDED]),
    Comparison(RESTORE, "restored", 1.2, SHARED, rivals=[OURS]),
)
_WITHOUT_TARGET: Final = (
    *(Comparison(case, "TTFT p50", engine=FLOOR) for case in _PAUSING),
    *(Comparison(case, "TTFT p50") for case in (*_PAUSING, *DOCUMENT_LABELS)),
    *(
        Comparison(case, figure, engine=engine)
        for case in UNDER_LOAD
        for figure in ("TTFT p50", "TTFT longest")
        for engine in (OURS, SHARED)
    ),
    *(Comparison(_BELOW, "TTFT p90", engine=engine) for engine in (OURS, SHARED)),
    *(Comparison(case, "TTFT p50") for case in ("small_pool", "hybrid chat", "hybrid agent")),
    *(Comparison(case, TURN) for case in ("small_pool", "hybrid agent")),
    Comparison(RESTORE, "cold", rivals=NO_CONNECTOR),
    Comparison(GAPS, "with restores", rivals=[OURS], rival_figure="with hits"),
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
        rival = one.rival_figure or self.rival
        text = f"{one.case}, {one.figure}: {one.engine} / {rival} = {self.value:.3f}"
        text += " ({:.2f}..{:.2f})".format(*self.spread)
        if self.limit is None:
            return text
        return f"{text}; target {one.side} {self.limit:.3f}: {self.verdict}"


def faults(label: str, entry: Mapping[str, Any]) -> dict[str, str]:
    """Returns what is wrong with each engine of a case that failed or did not restore."""
    idle = {
        name: "did not restore"
        for name, rounds in entry["samples"].items()
        if kind_of(name) not in NO_CONNECTOR and not has_restored(kind_of_case(label), rounds)
    }
    return idle | {name: f"failed: {reason}" for name, reason in entry.get("failed", {}).items()}


def compare(comparison: Comparison, entry: Mapping[str, Any], open_because: str) -> Ratio | None:
    """Returns the median of the rounds' ratios, or None if an engine for it has not run."""
    samples: Mapping[str, Rounds] = entry["samples"]
    engine, figure = comparison.engine, comparison.figure
    if LIMIT in comparison.rivals and (limits := limits_of(samples, engine)):
        samples = {**samples, LIMIT: [{"restored_s": one.seconds} for one in limits]}
    rivals = [name for name in samples if comparison.is_rival(name)]
    if not rivals or engine not in samples:
        return None
    # Rounds differ in their questions, so only those count that all have run.
    count = min(len(samples[name]) for name in (engine, *rivals))
    ours, their_figure = values(samples[engine][:count], figure), comparison.rival_figure or figure
    of_rivals = {name: values(samples[name][:count], their_figure) for name in rivals}
    paired = {name: statistics.median(map(_divide, ours, of_rivals[name])) for name in rivals}
    worst = min if figure in _RATES else max
    rival = worst(rivals, key=paired.__getitem__)
    theirs, value = of_rivals[rival], paired[rival]
    if comparison.in_every_round:
        theirs = list(map(min, zip(*of_rivals.values(), strict=True)))
        value = max(map(_divide, ours, theirs))
    limit = comparison.limit
    if comparison.within_spread:
        limit = _divide(spread(theirs)[1], statistics.median(theirs))
    faulty = [
        name
        for name in faults(comparison.case, entry)
        if name == engine or comparison.is_rival(name)
    ]
    if limit is None:
        verdict = ""
    elif open_because:
        verdict = f"open, because {open_because}"
    elif faulty:
        verdict = f"open, because {' and '.join(faulty)} did not work"
    elif count < MIN_ROUNDS:
        verdict = f"open, with {count} of {MIN_ROUNDS} rounds"
    else:
        verdict = MET if _SIDES[comparison.side](value, limit) else "missed"
    return Ratio(comparison, rival, value, spread(list(map(_divide, ours, theirs))), limit, verdict)


def _divide(ours: float, theirs: float) -> float:
    return ours / theirs if theirs else math.inf if ours else 1.0


def _variants(cases: Mapping[str, Any]) -> Iterator[Comparison]:
    """Compares other backends, options and checkouts with ``umbp memory``."""
    for label, entry in cases.items():
        for name in entry["samples"]:
            if name != OURS and kind_of(name) not in (*PEERS, *NO_CONNECTOR):
                for figure in figures_of(kind_of_case(label)):
                    if figure in MAIN_FIGURES:
                        yield Comparison(label, figure, engine=name, rivals=[OURS])


def ratios(cases: Mapping[str, Any], open_because: str = "") -> list[Ratio]:
    """Returns every ratio whose engines have run. Those with targets come last."""
    comparisons = (*_variants(cases), *_WITHOUT_TARGET, *TARGETS)
    found = (
        compare(one, cases[one.case], open_because) for one in comparisons if one.case in cases
    )
    return [ratio for ratio in found if ratio is not None]
