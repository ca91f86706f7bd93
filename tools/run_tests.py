# SPDX-License-Identifier: Apache-2.0
"""Runs each test in the environments that can change its result.

    python3 tools/run_tests.py tests/unit -x
    python3 tools/run_tests.py --scope main     # the tests of `make test`
    python3 tools/run_tests.py --scope rest     # all others, after them

`tests/support/suite_parts.py` says which tests run where. Other arguments go to pytest. A test that
no environment ran is an error, unless an environment or a scope is missing.
"""

from __future__ import annotations

import argparse
import itertools
import os
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from setup_env import layout, vllm_release
from setup_env.profiles import read_profiles
from setup_env.runner import PROFILES, in_front, profile_environment
from suite import journal
from suite.summary import file_times, summarize
from suite.workers import SEARCH, Workers

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_WORKERS_MAX = 4
"""Each keeps several engines in memory."""


def main() -> int:
    """Returns 0 if all tests passed and each ran in at least one environment."""
    parser = argparse.ArgumentParser(description="Runs the tests.", allow_abbrev=False)
    parser.add_argument("--scope", choices=("main", "rest", "all"), default="all")
    options, arguments = parser.parse_known_args()
    folders = read_profiles()
    if not folders:
        print("run_tests: no environment is set up: run `make setup`", file=sys.stderr)
        return 2
    # With more workers than processors, tests of deadlines would fail.
    count = min(len(os.sched_getaffinity(0)), _WORKERS_MAX)
    parts = environments(folders, options.scope)
    # These repeat tests that also pass on a busy machine.
    older = [name for name, variables in parts.items() if variables["UMBP_TESTS"] == "older"]
    with tempfile.TemporaryDirectory() as scratch:
        results = Workers(parts, arguments, Path(scratch)).run(count, fillers=older)
    return report(results, options.scope, has_all_profiles=set(folders) >= set(PROFILES))


def report(
    results: Mapping[str, Sequence[journal.Entry]], scope: str, *, has_all_profiles: bool
) -> int:
    """Prints and records the results, and returns the exit status."""
    layout.LOGS.mkdir(exist_ok=True)
    times = "".join(f"{line}\n" for line in file_times(results))
    (layout.LOGS / f"times-{scope}.log").write_text(times, encoding="utf-8")
    record = layout.LOGS / "tests-main.jsonl"
    if scope == "main":
        record.write_text("", encoding="utf-8")
        for entry in itertools.chain(*results.values()):
            journal.append(record, entry)
    if not any(results.values()) and scope == "main":
        print("run_tests: `make test` has no such test: try `make test-all`", file=sys.stderr)
    # A test may be skipped in one scope, and run in the other with another release of vLLM.
    earlier = journal.read(record) if scope == "rest" and record.exists() else []
    if scope == "main" or (scope == "rest" and not earlier):
        return summarize(results, must_run_all=False, names_skipped=False)
    return summarize(results, must_run_all=has_all_profiles, earlier=earlier)


def environments(folders: Mapping[str, str], scope: str) -> dict[str, dict[str, str]]:
    """Returns the environment variables of each part of the suite. The longest parts come first."""

    def part(profile: str, tests: str) -> dict[str, str]:
        variables = profile_environment(profile, layout.ROOT / folders[profile], os.environ)
        variables.pop("UMBP_SCOPE", None)
        return variables | {"UMBP_TESTS": tests} | ({} if scope == "all" else {"UMBP_SCOPE": scope})

    available = [profile for profile in PROFILES if profile in folders]
    *older, newest = available
    with_mori = {"mori-new": part("mori", "mori-new")} if "mori" in folders else {}
    if with_mori and newest == "newest":
        release = layout.release_folder(vllm_release.pinned())
        with_mori["mori-new"] = in_front(release, with_mori["mori-new"])
    # The searches get little time as long as other tests compute.
    patient = {"PYTEST_ADDOPTS": f"{os.environ.get('PYTEST_ADDOPTS', '')} -o timeout=3600"}
    return {
        newest: part(newest, "profile"),
        "shared": part(available[0], "shared"),  # It has MORI, if any environment does.
        **with_mori,
        **{profile: part(profile, "older") for profile in older if scope != "main"},
        SEARCH: part(newest, "search") | patient,
    }


if __name__ == "__main__":
    sys.exit(main())
