# SPDX-License-Identifier: Apache-2.0
"""Runs each test in the environments that can change its result: `make test`.

    python3 tools/run_tests.py tests/unit -x

`tests/support/suite_parts.py` says which tests run where. The arguments go to pytest. A test that
no environment ran is an error, unless an environment is missing.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from setup_env import layout
from setup_env.profiles import read_profiles
from setup_env.runner import PROFILES, profile_environment
from suite.summary import summarize
from suite.workers import SEARCH, Workers

if TYPE_CHECKING:
    from collections.abc import Mapping

_WORKERS_MAX = 4
"""Each keeps several engines in memory."""


def main() -> int:
    """Returns 0 if all tests passed and each ran in at least one environment."""
    folders = read_profiles()
    if not folders:
        print("run_tests: no environment is set up: run `make setup`", file=sys.stderr)
        return 2
    # With more workers than processors, tests of deadlines would fail.
    count = min(len(os.sched_getaffinity(0)), _WORKERS_MAX)
    with tempfile.TemporaryDirectory() as scratch:
        results = Workers(environments(folders), sys.argv[1:], Path(scratch)).run(count)
    return summarize(results, must_run_all=all(profile in folders for profile in PROFILES))


def environments(folders: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Returns the environment variables of each part of the suite. The longest parts come first."""

    def part(profile: str, tests: str, **more: str) -> dict[str, str]:
        variables = profile_environment(profile, layout.ROOT / folders[profile], os.environ)
        return {**more, **variables, "UMBP_TESTS": tests}

    available = [profile for profile in PROFILES if profile in folders]
    *older, newest = available
    # The searches get little time as long as other tests compute.
    patient = {"PYTEST_ADDOPTS": f"{os.environ.get('PYTEST_ADDOPTS', '')} -o timeout=3600"}
    return {
        newest: part(newest, "profile"),
        "shared": part(available[0], "shared"),  # It has MORI, if any environment does.
        **{profile: part(profile, "older", UMBP_HYPOTHESIS_PROFILE="older") for profile in older},
        SEARCH: part(newest, "search") | patient,
    }


if __name__ == "__main__":
    sys.exit(main())
