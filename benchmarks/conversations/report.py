# SPDX-License-Identifier: Apache-2.0
"""Prints the results of benchmark ``conversations``, and compares umbp with other connectors."""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from rich.console import Console
from rich.table import Table

from benchmarks.common.engines import FLOOR
from benchmarks.common.measure import percentile
from benchmarks.conversations.cases import RESTORE
from benchmarks.gpu_restore import report as restore_report
from benchmarks.gpu_restore.report import PEERS

OURS: Final = "umbp memory"
NO_CONNECTOR: Final = ("none", FLOOR)


def first_s(sample: Mapping[str, Any]) -> list[float]:
    """Returns the times to the first token. If there are follow-up questions, only theirs."""
    return [one for turn in sample["first_s"][1:] or sample["first_s"] for one in turn]


TIMES: Final[dict[str, Callable[[Mapping[str, Any]], float]]] = {
    "TTFT mean": lambda sample: 1e3 * statistics.fmean(first_s(sample)),
    "TTFT p50": lambda sample: 1e3 * statistics.median(first_s(sample)),
    "TTFT p90": lambda sample: 1e3 * percentile(first_s(sample), 0.9),
    "ITL mean": lambda sample: 1e3 * statistics.fmean(sample["gaps_s"]),
    "ITL p50": lambda sample: 1e3 * statistics.median(sample["gaps_s"]),
    "ITL p99": lambda sample: 1e3 * percentile(sample["gaps_s"], 0.99),
}
"""Milliseconds to the first token (TTFT) and between tokens (ITL), in one round."""
FIGURES: Final[dict[str, Callable[[Mapping[str, Any]], float]]] = {
    **TIMES,
    "total s": lambda sample: sample["total_s"],
    "GPU idle s": lambda sample: sample["gpu_idle_s"] or math.nan,
    "cached %": lambda sample: 100 * sample["cached_tokens"] / sample["prompt_tokens"],
    "restored %": lambda sample: 100 * sample["restored_tokens"] / sample["prompt_tokens"],
    "preempted": lambda sample: sample["preemptions"],
}

LIMITS: Final = {
    "chat": {"TTFT p50": 0.55, "TTFT mean": 0.65, "ITL mean": 1.02, "ITL p99": 1.05},
    "agent": {"TTFT p50": 0.65, "ITL mean": 1.02, "ITL p99": 1.05},
    "no_hits": {"TTFT mean": 1.01, "ITL mean": 1.01},
}
"""The highest values of ``ratios`` that ``--check`` allows."""


def median(rounds: Sequence[Mapping[str, Any]], figure: str) -> float:
    """Returns the median of one figure, such as an engine's total time, over all rounds."""
    return statistics.median(map(FIGURES[figure], rounds))


def rivals(case: str) -> tuple[str, Sequence[str]]:
    """Returns what umbp is compared with in a case: in words, and as names of engines."""
    return (
        ("no connector", NO_CONNECTOR) if case == "no_hits" else ("the best other connector", PEERS)
    )


def ratios(case: str, samples: Mapping[str, Any], name: str = OURS) -> dict[str, float]:
    """Divides each time of an engine by the lowest such time of its rivals."""
    others = [samples[one] for one in samples if one.partition(":")[0] in rivals(case)[1]]
    if name not in samples or not others:
        return {}
    best = {figure: min(median(other, figure) for other in others) for figure in TIMES}
    return {figure: median(samples[name], figure) / low for figure, low in best.items() if low}


def failures(cases: Mapping[str, Any]) -> list[str]:
    """Returns a line for every ratio that exceeds its limit."""
    missed = restore_report.failures(cases[RESTORE]) if RESTORE in cases else []
    return missed + [
        f"{case}, {figure}, against {rivals(case)[0]}: {ratio:.3f}, at most {limits[figure]}"
        for case, limits in LIMITS.items()
        if case in cases
        for figure, ratio in ratios(case, cases[case]["samples"]).items()
        # Two runs of one engine differ more than this rounding.
        if round(ratio, 2) > limits.get(figure, math.inf)
    ]


def round_line(case: str, sample: Mapping[str, Any]) -> str:
    """Returns the figures of one round, in one line."""
    if case == RESTORE:
        return restore_report.round_line(sample)
    shown = (*TIMES, "total s", "cached %")
    return ", ".join(f"{figure} {FIGURES[figure](sample):.2f}" for figure in shown)


def print_report(cases: Mapping[str, Any]) -> None:
    """Prints a table for each case, with a row for each engine, and umbp's ratios."""
    console = Console(width=160, emoji=False)
    for case, record in cases.items():
        samples = record["samples"]
        if case == RESTORE:
            restore_report.print_report(
                record | {"prompt_tokens": record["load"]["first_tokens"][0]}
            )
            continue
        print(
            f"\n{case}: medians of the rounds; ms to the first token (TTFT), between tokens (ITL)"
        )
        table = Table("engine", box=None)
        for figure in FIGURES:
            table.add_column(figure.replace(" ", "\n", 1), justify="right")
        for name, rounds in samples.items():
            table.add_row(name, *(f"{median(rounds, figure):.2f}" for figure in FIGURES))
        console.print(table)
        for name in samples:
            found = ratios(case, samples, name)
            if found and name.partition(":")[0] not in (*PEERS, *NO_CONNECTOR):
                text = ", ".join(f"{figure} {ratio:.3f}" for figure, ratio in found.items())
                print(f"{name} against {rivals(case)[0]}: {text}")
