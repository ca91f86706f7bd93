# SPDX-License-Identifier: Apache-2.0
"""Prints the results of benchmark ``conversations``, and compares umbp with other connectors."""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from benchmarks.common.measure import percentile

OURS: Final = "umbp memory"
PEERS: Final = ("SimpleCPUOffload", "Offloading", "v1/umbp")


def later_s(sample: Mapping[str, Any]) -> list[float]:
    """Returns the times to the first token for all follow-up questions."""
    return [one for turn in sample["first_s"][1:] for one in turn]


FIGURES: Final[dict[str, Callable[[Mapping[str, Any]], float]]] = {
    "first token, ms: mean": lambda sample: 1e3 * statistics.fmean(later_s(sample)),
    "p50": lambda sample: 1e3 * percentile(later_s(sample), 0.5),
    "p90": lambda sample: 1e3 * percentile(later_s(sample), 0.9),
    "p99": lambda sample: 1e3 * percentile(later_s(sample), 0.99),
    "between tokens, ms: p50": lambda sample: 1e3 * percentile(sample["gaps_s"], 0.5),
    "p99 ": lambda sample: 1e3 * percentile(sample["gaps_s"], 0.99),
    "total, s": lambda sample: sample["total_s"],
    "all answers, s": lambda sample: sum(map(sum, [*sample["first_s"], sample["gaps_s"]])),
    "GPU idle, s": lambda sample: sample["gpu_idle_s"] or math.nan,
    "cached, %": lambda sample: 100 * sample["cached_tokens"] / sample["prompt_tokens"],
    "restored, tokens": lambda sample: sample["restored_tokens"],
    "preempted": lambda sample: sample["preemptions"],
}
"""Functions that compute a figure from one round. The report shows the median of all rounds."""

LIMITS: Final = {
    ("first token, ms: mean", "the best other connector"): 0.8,
    ("total, s", "the best other connector"): 0.95,
    ("p99 ", "the best other connector"): 1.0,
    ("first token, ms: mean", "no connector"): 0.25,
}
"""The highest allowed ratio of umbp's figure to that of another engine, by figure and engine."""


def median(record: Mapping[str, Any], name: str, figure: str) -> float:
    """Returns the median of one figure, such as an engine's total time, over all rounds."""
    return statistics.median(map(FIGURES[figure], record["samples"][name]))


def ratios(record: Mapping[str, Any]) -> dict[tuple[str, str], float]:
    """Returns the measured ratios that have a limit in ``LIMITS``."""
    names = record["samples"]
    others = {
        "the best other connector": [name for name in PEERS if name in names],
        "no connector": [name for name in ("none",) if name in names],
    }
    return {
        (figure, other): median(record, OURS, figure)
        / min(median(record, name, figure) for name in others[other])
        for figure, other in LIMITS
        if OURS in names and others[other]
    }


def failures(record: Mapping[str, Any]) -> list[str]:
    """Returns a line for every ratio that exceeds its limit."""
    return [
        f"{describe(key)}: {ratio:.3f}, at most {LIMITS[key]}"
        for key, ratio in ratios(record).items()
        if round(ratio, 2) > LIMITS[key]  # Two runs of one engine differ more than this rounding.
    ]


def describe(key: Sequence[str]) -> str:
    """Returns the name of a ratio for the report."""
    names = {"p99 ": "p99 between tokens", "total, s": "total time"}
    return f"{names.get(key[0], 'mean time to first token')}, against {key[1]}"


def print_report(record: Mapping[str, Any]) -> None:
    """Prints a row for each engine, and the ratios."""
    rounds = max(map(len, record["samples"].values()), default=0)
    table = Table(title=f"Turns after the first: medians of {rounds} rounds")
    table.add_column("engine")
    for figure in FIGURES:
        table.add_column(figure.strip(), justify="right")
    for name in record["samples"]:
        table.add_row(name, *(f"{median(record, name, figure):.1f}" for figure in FIGURES))
    console = Console(width=140)
    console.print(table)
    for key, ratio in ratios(record).items():
        console.print(f"{describe(key)}: {ratio:.3f}")
