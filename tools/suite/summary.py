# SPDX-License-Identifier: Apache-2.0
"""The last lines of a run: the slowest files, failures, and tests that no environment ran."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from suite.workers import NO_TESTS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from suite.journal import Cost, Entry

NEEDS_MORE = (
    "tests/gpu/",
    "tests/ops/",
    "tests/distributed/test_nodes_on_hosts.py",
    "tests/e2e/test_engine_hosts.py",
    "tests/unit/sizing/test_span_files.py",
)
"""Tests that need a GPU, Prometheus, Kubernetes, systemd, jq or root. No environment has them."""
NEEDS_OTHER_CPU = "the old engine had another platform"
"""Why a test skips if no disk of an earlier release is from this kind of CPU."""
_SLOWEST_FILES = 20
_SLOW_TEST_S = 5


def summarize(
    results: Mapping[str, Sequence[Entry]],
    *,
    must_run_all: bool,
    names_skipped: bool = True,
    costs: Mapping[str, Cost] | None = None,
) -> int:
    """Prints the summary of all parts' results, and returns the exit status.

    Args:
        results: The results of each part.
        must_run_all: Whether a test that ran nowhere is an error.
        names_skipped: Whether to list such tests.
        costs: The time that each part has taken.
    """
    named = [(name, entry) for name, entries in results.items() for entry in entries]
    everything = [entry for _, entry in named]
    for line in file_times(results)[:_SLOWEST_FILES]:
        print(f"== slow: {line}")
    for name, entries in results.items():
        cost = f" in {costs[name].wall_s:.0f} s, {costs[name].cpu_s:.0f} s of CPU" if costs else ""
        print(f"== {name}: {_counts(entries)}{cost}")
    failed = [(name, entry) for name, entry in named if entry.outcome == "failed"]
    for name, entry in failed:
        print(f"== failed: {name}: {entry.test}: {entry.reason}")
    skipped = skipped_everywhere(everything) if names_skipped else {}
    for test, reason in skipped.items():
        print(f"== not run in any environment: {test}: {reason}")
    print(f"== {_counts(everything)}")
    return int(bool(failed or (skipped and must_run_all))) if everything else NO_TESTS


def file_times(results: Mapping[str, Sequence[Entry]]) -> list[str]:
    """Returns a line for each file of each part, the slowest first."""
    durations: Counter[str] = Counter()
    for name, entries in results.items():
        for entry in entries:
            durations[f"{name}: {entry.file}"] += entry.duration_s
    return [f"{duration_s:4.0f} s {file}" for file, duration_s in durations.most_common()]


def slow_tests(results: Mapping[str, Sequence[Entry]]) -> list[str]:
    """Returns a line for each slow test of each part, the slowest first."""
    times = [(one.duration_s, name, one.test) for name in results for one in results[name]]
    slow = sorted((one for one in times if one[0] >= _SLOW_TEST_S), reverse=True)
    return [f"{duration_s:4.0f} s {name}: {test}" for duration_s, name, test in slow]


def skipped_everywhere(entries: Sequence[Entry]) -> dict[str, str]:
    """Returns the tests that no environment ran, with the reason why they were skipped.

    A parametrized test counts as run if it ran with at least one set of parameters.
    """
    ran: set[str] = set()
    skipped: dict[str, str] = {}
    for entry in entries:
        test = entry.test.partition("[")[0]
        if entry.outcome != "skipped":
            ran.update((test, entry.file))  # Another environment may have skipped the whole file.
        elif not test.startswith(NEEDS_MORE) and not entry.reason.endswith(NEEDS_OTHER_CPU):
            skipped[test] = entry.reason
    return {test: reason for test, reason in sorted(skipped.items()) if test not in ran}


def _counts(entries: Sequence[Entry]) -> str:
    counts = Counter(entry.outcome for entry in entries)
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
