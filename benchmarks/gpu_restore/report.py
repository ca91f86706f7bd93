# SPDX-License-Identifier: Apache-2.0
"""The ratios and limits of the command ``gpu_restore``."""

import statistics
from collections.abc import Mapping
from typing import Any

from benchmarks.common.measure import percentile
from benchmarks.serve.engines import PEERS

RESTORE_RATIO = "restore, of the best peer"
COLD_RATIO = "cold prefill with stores, of without"
GAP_RATIO = "99th percentile of gaps, restores of hits"
OF_MEMORY = {
    "umbp embedded": "restore with embedded, of memory",
    "umbp standalone": "restore with standalone, of memory",
}
LIMITS = {
    RESTORE_RATIO: 0.9,
    COLD_RATIO: 1.01,
    GAP_RATIO: 1.05,
    OF_MEMORY["umbp embedded"]: 1.25,
    OF_MEMORY["umbp standalone"]: 1.35,
}
"""The highest allowed value of each ratio."""


def median_s(record: Mapping[str, Any], name: str, field: str) -> float:
    """Returns an engine's median over all rounds, for a field such as ``cold_s``."""
    return float(statistics.median(sample[field] for sample in record["samples"][name]))


def is_restored(record: Mapping[str, Any], name: str) -> bool:
    """Says whether every restore brought back all tokens that the prefix cache had held."""
    return all(
        sample["restored_cached"] >= sample["hit_cached"] > 0 for sample in record["samples"][name]
    )


def ratios(record: Mapping[str, Any]) -> dict[str, float]:
    """Returns the name and the value of each measured ratio."""
    found: dict[str, float] = {}
    names = record["samples"]
    ours = "umbp memory"
    if ours not in names:
        return found
    peers = [name for name in PEERS if name in names and is_restored(record, name)]
    if peers:
        best = min(median_s(record, name, "restored_s") for name in peers)
        found[RESTORE_RATIO] = median_s(record, ours, "restored_s") / best
    for name in OF_MEMORY.keys() & names.keys():
        restored_s = median_s(record, name, "restored_s")
        found[OF_MEMORY[name]] = restored_s / median_s(record, ours, "restored_s")
    if "none" in names:
        without = median_s(record, "none", "cold_s")
        found[COLD_RATIO] = median_s(record, ours, "cold_s") / without
    of_rounds = gap_ratios(record, ours)
    if of_rounds:
        found[GAP_RATIO] = statistics.median(of_rounds)
    return found


def gap_ratios(record: Mapping[str, Any], name: str) -> list[float]:
    """Compares the times between tokens during restores with those during prefix-cache hits.

    Returns one ratio for each round. A ratio above 1 means that restores cause longer delays.
    """
    rounds = record.get("gaps", {}).get(name, {})
    pairs = zip(rounds.get("restores", []), rounds.get("hits", []), strict=False)
    return [percentile(restores, 0.99) / percentile(hits, 0.99) for restores, hits in pairs]


def failures(record: Mapping[str, Any]) -> list[str]:
    """Returns a line for every ratio that exceeds its limit."""
    missed = [
        f"{name}: {ratio:.3f}, at most {LIMITS[name]}"
        for name, ratio in ratios(record).items()
        if ratio > LIMITS[name]
    ]
    missed += [
        f"{name} did not restore all that its prefix cache had"
        for name in record["samples"]
        if name.startswith("umbp") and not is_restored(record, name)
    ]
    return missed


def print_ratios(record: Mapping[str, Any]) -> None:
    """Prints each measured ratio."""
    for name, ratio in ratios(record).items():
        print(f"{name}: {ratio:.3f}")
    of_rounds = sorted(gap_ratios(record, "umbp memory"))
    if of_rounds:
        print(f"of {len(of_rounds)} rounds: {of_rounds[0]:.2f} to {of_rounds[-1]:.2f}")


def judge(results: Mapping[str, Any]) -> list[str]:
    """Prints the ratios, and returns the missed limits."""
    record = {"samples": {}, **results["cases"].get("restore", {}), "gaps": results.get("gaps", {})}
    print_ratios(record)
    return failures(record)
