# SPDX-License-Identifier: Apache-2.0
"""The rows of the table of hits: how they are printed, kept in a file, and judged."""

import heapq
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from benchmarks.hits.family_draws import draw_of
from benchmarks.hits.result_files import locked, replace_text

LOST_RATIO: Final = 1.05
"""umbp loses a hand-made row if it computes more than this many times the best peer's tokens."""
DRAWS_LIMIT: Final = 1.10
"""The same for the 95th percentile of the draws."""

RANDOM: Final = "random"
PEERS: Final = ("offloading", "simple")
CONNECTORS: Final = ("umbp", "umbp-lru", *PEERS)

_WORST_SHOWN: Final = 5
_ROW: Final = "{:<13}{:<9}{:<15}{:>5}{:>30}{:>8}{:>30}  {}"
_GROUP: Final = "{:<13}{:>6}{:>8}{:>17}{:>7}"


class Case(NamedTuple):
    """A row of the table. ``pool`` is in multiples of the GPU's KV cache."""

    family: str
    setup: str
    traffic: str
    pool: float

    @property
    def seed(self) -> int | None:
        """The seed of a draw. None: the traffic is hand-made, or a trace."""
        kind, _, seed = self.traffic.partition(" ")
        return int(seed) if kind == RANDOM and seed.isdecimal() else None

    @property
    def key(self) -> tuple[object, ...]:
        """What the command line chooses. The pool of a draw follows from its seed."""
        return self if self.seed is None else self[:-1]


class Run(NamedTuple):
    """What one connector has counted in a case. A hand-made one sums all seeds."""

    case: Case
    connector: str
    prompt: int
    computed: int
    stored_bytes: int


class Spread(NamedTuple):
    """The number of some ratios, and their median, 95th percentile and greatest."""

    draws: int
    median: float
    high: float
    worst: float


def ratio(row: Iterable[Run]) -> float | None:
    """Returns the tokens that umbp computes in a case, over those of the best peer."""
    computed = {one.connector: one.computed for one in row}
    peers = [computed[name] for name in PEERS if name in computed]
    return computed["umbp"] / min(peers) if peers and "umbp" in computed else None


def spreads(ratios: Mapping[Case, float]) -> dict[str, Spread]:
    """Returns the spread of the draws of each family, of each set-up, and of ``all``."""
    draws = {case: found for case, found in ratios.items() if case.seed is not None}
    groups: dict[str, list[float]] = {}
    for field in ("family", "setup", None):
        for case, found in draws.items():
            groups.setdefault(getattr(case, field) if field else "all", []).append(found)
    return {
        name: Spread(len(own), *map(float, np.quantile(own, [0.5, 0.95, 1])))
        for name, own in groups.items()
    }


def print_heads() -> None:
    """Prints the names of the columns."""
    print(f"Columns of four: {', '.join(CONNECTORS)}")
    heads = ("family", "set-up", "traffic", "pool", "computed %", "/ best", "GiB stored", "")
    print(_ROW.format(*heads).rstrip(), flush=True)


def print_row(case: Case, row: Sequence[Run]) -> None:
    """Prints the runs of a case."""
    runs = list(map({one.connector: one for one in row}.get, CONNECTORS))
    shares = (f"{100 * one.computed / one.prompt:7.1f}" if one else "      -" for one in runs)
    stored = (f"{one.stored_bytes / 2**30:7.2f}" if one else "      -" for one in runs)
    *names, pool = case
    found, limit = ratio(row), LOST_RATIO if case.seed is None else DRAWS_LIMIT
    judged = ("-", "") if found is None else (f"{found:.2f}", "LOST" * (found > limit))
    cells = (f"{pool:g}", "".join(shares), judged[0], "".join(stored), judged[1])
    print(_ROW.format(*names, *cells).rstrip(), flush=True)


def read_rows(path: Path) -> tuple[dict[str, Any], dict[Case, list[Run]]]:
    """Returns the settings in a file of results, and the runs of each case."""
    results = json.loads(path.read_text(encoding="utf-8"))
    return results, _by_case(Run(Case(*case), *rest) for case, *rest in results.pop("runs"))


def write_runs(path: Path, settings: Mapping[str, Any], runs: Sequence[Run]) -> None:
    """Replaces a file of results."""
    replace_text(path, json.dumps({**settings, "runs": runs}) + "\n")


def add_row(path: Path, case: Case, row: Sequence[Run]) -> None:
    """Puts the runs of a case into a file of results, to which other processes add, too."""
    with locked(path):
        settings, rows = read_rows(path)
        others = [run for one, runs in rows.items() if one.key != case.key for run in runs]
        write_runs(path, settings, [*others, *row])


def _by_case(runs: Iterable[Run]) -> dict[Case, list[Run]]:
    rows: dict[Case, list[Run]] = {}
    for run in runs:
        rows.setdefault(run.case, []).append(run)
    return rows


def verdict(runs: Iterable[Run]) -> int:
    """Prints how umbp compares with the best peer. Returns 1 if it misses a limit."""
    ratios = {case: found for case, row in _by_case(runs).items() if (found := ratio(row))}
    drawn = {case: found for case, found in ratios.items() if case.seed is not None}
    others = {case: found for case, found in ratios.items() if case.seed is None}
    return int(any([drawn and _misses_draws(drawn), others and _loses_rows(others)]))


def _misses_draws(ratios: Mapping[Case, float]) -> bool:
    print("\nThe worst draws, with the flags that run each alone:")
    for case in heapq.nlargest(_WORST_SHOWN, ratios, key=ratios.__getitem__):
        family, setup, *_ = case
        flags = f"--families {family} --setups {setup} --traffic {RANDOM} --seeds {case.seed}"
        print(f"{ratios[case]:.2f}  {flags}\n  {draw_of(family, setup, case.seed or 0)}")
    print("\n" + _GROUP.format("", "draws", "median", "95th percentile", "worst"))
    groups = spreads(ratios)
    for name, (count, *figures) in groups.items():
        print(_GROUP.format(name, count, *(f"{one:.2f}" for one in figures)))
    high = groups["all"].high
    print(f"The 95th percentile of all draws is {high:.3f}; the limit is {DRAWS_LIMIT:.2f}")
    return high > DRAWS_LIMIT


def _loses_rows(ratios: Mapping[Case, float]) -> bool:
    lost, worst = sum(one > LOST_RATIO for one in ratios.values()), max(ratios.values())
    where = ", ".join(str(one) for one in max(ratios, key=lambda case: ratios[case]))
    print(f"umbp loses {lost} of {len(ratios)} cases; the worst ratio is {worst:.2f} ({where})")
    return lost > 0
