# SPDX-License-Identifier: Apache-2.0
"""Prints the tables and ratios of a file of results."""

import math
import statistics
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.serve.cases import RESTORE, kind_of_case
from benchmarks.serve.figures import (
    MAIN_FIGURES,
    Rounds,
    figures_of,
    median,
    spread,
    timed_turns,
    values,
)
from benchmarks.serve.limit import Limit, copy_rate, limit_of, limits_of
from benchmarks.serve.split import PARTS
from benchmarks.serve.targets import MET, TARGETS, faults, ratios
from benchmarks.serve.timeline import FIRST_TOKENS, HOOKS, STEPS, Summary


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


def _describe(limits: Sequence[Limit], middle: Callable[[Iterable[float]], float]) -> str:
    whole, copy, floor, outside = (
        1e3 * middle(getattr(one, field) for one in limits)
        for field in ("seconds", "copy_s", "floor_s", "outside_s")
    )
    after = f" after {outside:.1f}" if outside else ""
    return f"limit {whole:.1f} ms (plain copy {copy:.1f}{after}, floor's first token {floor:.1f})"


def _restores(kind: str, samples: Mapping[str, Rounds]) -> Iterator[str]:
    """Yields the limit beside each engine's restores, and their parts if it has a trace."""
    for name, rounds in samples.items():
        if any(one.get("loaded_bytes") for one in rounds) and (limits := limits_of(samples, name)):
            took_ms = median(rounds[: len(limits)], "restored" if kind == RESTORE else "TTFT p50")
            yield f"{name}: {took_ms:.1f} ms, {_describe(limits, statistics.median)}"
        if "splits" in rounds[0]:
            yield from _splits(name, samples)


def _splits(name: str, samples: Mapping[str, Rounds]) -> Iterator[str]:
    """Gives means, because medians would not add up."""
    splits = [(at, one) for at, sample in enumerate(samples[name]) for one in sample["splits"]]
    turns = sum(len(timed_turns(sample)) for sample in samples[name])
    text = f"{name}: {len(splits)} of {turns} requests had a load"
    if not splits:
        yield text
        return
    mean = {key: statistics.fmean(one[key] for _, one in splits) for key in ("bytes", *PARTS)}
    yield f"{text}, of {mean['bytes'] / 1e6:,.1f} MB. Their means:"
    parts = " + ".join(f"{part} {1e3 * mean[part]:.1f}" for part in PARTS)
    yield f"  first token {1e3 * sum(mean[part] for part in PARTS):.1f} ms = {parts}"
    found = [limit_of(samples, at, one["bytes"], one["turn"], one["user"]) for at, one in splits]
    limits = [one for one in found if one is not None]
    if len(limits) == len(splits):
        yield f"  {_describe(limits, statistics.fmean)}"
    else:
        yield "  their limit needs the same rounds of the engine floor"


def _timeline_tables(label: str, timelines: Mapping[str, Summary]) -> Iterator[Table]:
    for title in (FIRST_TOKENS, STEPS, HOOKS):
        rows = [(name, *row) for name, one in timelines.items() for row in one[title].items()]
        if not rows:
            continue
        table = Table(f"{label}, timeline", title, box=None, padding=(0, 2, 0, 0))
        for column in rows[0][2]:
            table.add_column(column, justify="right")
        for name, row, cells in rows:
            texts = (f"{one:.{0 if column == 'count' else 2}f}" for column, one in cells.items())
            table.add_row(name, row, *texts)
        yield table


def print_tables(results: Mapping[str, Any]) -> None:
    """Prints a table for each case, with a row for each engine, and then their origin."""
    console = Console(width=240, emoji=False, markup=False)
    print(
        "Medians of the rounds (spread). End-to-end latency: mean ms to the last token. "
        "TTFT: time to first token in ms. ITL: inter-token latency in ms. "
        "A ratio is the median of the ratios of the rounds."
    )
    for label, entry in results["cases"].items():
        figures = figures_of(kind_of_case(label))
        table = Table(label, box=None, padding=(0, 2, 0, 0))
        for title in ("rounds", *figures):
            table.add_column(title.replace(" ", "\n", 1), justify="right")
        for name, rounds in entry["samples"].items():
            table.add_row(name, str(len(rounds)), *(_cell(rounds, figure) for figure in figures))
        console.print(table)
        if lines := list(_restores(kind_of_case(label), entry["samples"])):
            print(f"a plain copy: {copy_rate(entry['samples']) / 1e9:.1f} GB/s", *lines, sep="\n")
        for table in _timeline_tables(label, entry.get("timelines", {})):
            console.print("", table)
        for name, fault in faults(label, entry).items():
            print(f"{name} {fault}")
        print()
    unknown = {"code": f"commit {results['origin']['commit'] or 'unknown'}"}
    for name, value in results.get("conditions", unknown).items():
        if name.startswith(("machine", "code", "vllm")):
            print(f"{name}: {value}")


def judge(results: Mapping[str, Any]) -> list[str]:
    """Prints the ratios, and returns a line for each measured target that is not met."""
    is_joined = "later_runs" in results and "conditions" not in results
    joined = "this file joins runs whose machine or code may differ" if is_joined else ""
    found = ratios(results["cases"], joined)
    print(*found, sep="\n")
    measured = [ratio.comparison for ratio in found]
    absent = [f"{one.case}, {one.figure} ({one.engine})" for one in TARGETS if one not in measured]
    if absent:
        print(f"targets without a ratio: {'; '.join(absent)}")
    return [str(ratio) for ratio in found if ratio.verdict not in ("", MET)]
