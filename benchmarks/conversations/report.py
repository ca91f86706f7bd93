# SPDX-License-Identifier: Apache-2.0
"""The ratios and limits of the command ``conversations``."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from benchmarks.gpu_restore import report as restore_report
from benchmarks.serve.cases import GAPS, RESTORE, kind_of_case
from benchmarks.serve.engines import NO_CONNECTOR, OURS, PEERS
from benchmarks.serve.figures import TIMES, median

LIMITS: Final = {
    "chat": {"TTFT p50": 0.55, "TTFT mean": 0.65, "ITL mean": 1.02, "ITL p99": 1.05},
    "agent": {"TTFT p50": 0.65, "ITL mean": 1.02, "ITL p99": 1.05},
    "no_hits": {"TTFT mean": 1.01, "ITL mean": 1.01},
}
"""The highest values of ``ratios`` that ``--check`` allows."""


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


def judge(results: Mapping[str, Any]) -> list[str]:
    """Prints the ratios of each engine with umbp, and returns the missed limits."""
    cases = results["cases"]
    for case, entry in cases.items():
        if kind_of_case(case) in (RESTORE, GAPS):
            continue
        for name in entry["samples"]:
            found = ratios(case, entry["samples"], name)
            if found and name.partition(":")[0] not in (*PEERS, *NO_CONNECTOR):
                text = ", ".join(f"{figure} {ratio:.3f}" for figure, ratio in found.items())
                print(f"{case}: {name} against {rivals(case)[0]}: {text}")
    if RESTORE in cases:
        restore_report.print_ratios(cases[RESTORE])
    return failures(cases)
