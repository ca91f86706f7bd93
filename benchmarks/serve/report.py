# SPDX-License-Identifier: Apache-2.0
"""Prints the tables and ratios of a file of results."""

import math
import statistics
from collections.abc import Mapping
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.serve.cases import kind_of_case
from benchmarks.serve.figures import MAIN_FIGURES, Rounds, figures_of, spread, values
from benchmarks.serve.targets import MET, TARGETS, faults, ratios


def _cell(rounds: Rounds, figure: str) -> str:
    found = values(rounds, figure)
    middle = statistics.median(found)
    if math.isnan(middle):
        return ""
    digits = 0 if isinstance(found[0], int) else 2 if middle < 20 else 1
    text = f"{middle:.{digits}f}"
    if figure not in MAIN_FIGURES or len(found) == 1:
        return text
    low, high = spread(found)
    return f"{text} ({low:.{digits}f}..{high:.{digits}f})"


def print_tables(results: Mapping[str, Any]) -> None:
    """Prints a table for each case, with a row for each engine, and then their origin."""
    console = Console(width=240, emoji=False, markup=False)
    print("Medians of the rounds (spread). TTFT: ms to the first token. ITL: ms between tokens.")
    for label, entry in results["cases"].items():
        figures = figures_of(kind_of_case(label))
        table = Table(label, box=None, padding=(0, 2, 0, 0))
        for title in ("rounds", *figures):
            table.add_column(title.replace(" ", "\n", 1), justify="right")
        for name, rounds in entry["samples"].items():
            table.add_row(name, str(len(rounds)), *(_cell(rounds, figure) for figure in figures))
        console.print(table)
        for name, fault in faults(label, entry).items():
            print(f"{name} {fault}")
        print()
    unknown = {"code": f"commit {results['origin']['commit'] or 'unknown'}"}
    for name, value in results.get("conditions", unknown).items():
        if name.startswith(("machine", "code", "vllm")):
            print(f"{name}: {value}")


def judge(results: Mapping[str, Any]) -> list[str]:
    """Prints the ratios, and returns a line for each measured target that is not met."""
    if "later_runs" in results and "conditions" not in results:
        return ["no ratios, because this file joins runs whose machine or code may differ"]
    found = ratios(results["cases"])
    print(*found, sep="\n")
    measured = [ratio.comparison for ratio in found]
    absent = [f"{one.case} ({one.engine})" for one in TARGETS if one not in measured]
    if absent:
        print(f"targets without a ratio: {', '.join(dict.fromkeys(absent))}")
    return [str(ratio) for ratio in found if ratio.verdict not in ("", MET)]
