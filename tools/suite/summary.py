# SPDX-License-Identifier: Apache-2.0
"""The last lines of a run: the slowest files, failures, and tests that no environment ran."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from suite.results import NO_TESTS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from suite.results import Entry

NEEDS_MORE = (
    "tests/gpu/",
    "tests/ops/",
    "tests/distributed/test_nodes_on_hosts.py",
    "tests/e2e/test_engine_hosts.py",
    "tests/e2e/test_engine_store.py",
    "tests/tools/test_run_tests.py::test_the_workflow",
    "tests/unit/backends/cache/store/test_bucket.py",
    "tests/unit/sizing/test_span_files.py",
)
"""Tests that need a GPU, Prometheus, Kubernetes, systemd, jq, actionlint, SeaweedFS or root."""
NO_SET_UP_HELPS = (
    "the old engine had another platform",
    "the build for this CPU lacks",
    "this machine has no IPv6",
    "the kernel has no NUMA",
    "huge pages",
    "this copy of the project lacks commit",
    "LMCache is not installed",
    "needs a nightly build of MORI",
)
"""Parts of the reasons of tests that need another CPU, kernel or package, or git's history."""
_SLOWEST_FILES = 10


def summarize(results: Mapping[str, Sequence[Entry]], *, may_skip: tuple[str, ...] | None) -> int:
    """Prints the summary of all parts' results, and returns the exit status.

    Args:
        results: The results of each part.
        may_skip: How the tests begin that need not run anywhere. With None, all may be skipped.
    """
    named = [(name, entry) for name, entries in results.items() for entry in entries]
    everything = [entry for _, entry in named]
    durations: Counter[str] = Counter()
    for name, entry in named:
        durations[f"{name}: {entry.file}"] += entry.duration_s
    for file, duration_s in durations.most_common(_SLOWEST_FILES):
        print(f"== slow: {duration_s:4.0f} s {file}")
    for name, entries in results.items():
        print(f"== {name}: {_counts(entries)}")
    failed = [(name, entry) for name, entry in named if entry.outcome == "failed"]
    for name, entry in failed:
        print(f"== failed: {name}: {entry.test}: {entry.reason}")
    skipped = {}
    if may_skip is not None:
        skipped = skipped_everywhere(everything, may_skip)
        # pytest-xdist reports no failure if its workers die while they collect.
        skipped |= {name: "this part has no results" for name in results if not results[name]}
    for test, reason in skipped.items():
        print(f"== not run in any environment: {test}: {reason}")
    print(f"== {_counts(everything)}")
    return int(bool(failed or skipped)) if everything else NO_TESTS


def skipped_everywhere(entries: Sequence[Entry], may_skip: tuple[str, ...]) -> dict[str, str]:
    """Returns the tests that no environment ran, with the reason why they were skipped.

    A parametrized test counts as run if it ran with at least one set of parameters.
    """
    ran: set[str] = set()
    skipped: dict[str, str] = {}
    for entry in entries:
        test = entry.test.partition("[")[0]
        if entry.outcome != "skipped":
            ran.update((test, entry.file))  # Another environment may have skipped the whole file.
        elif not (test.startswith(may_skip) or any(one in entry.reason for one in NO_SET_UP_HELPS)):
            skipped[test] = entry.reason
    return {test: reason for test, reason in sorted(skipped.items()) if test not in ran}


def _counts(entries: Sequence[Entry]) -> str:
    counts = Counter(entry.outcome for entry in entries)
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in ("passed", "failed", "skipped"))
