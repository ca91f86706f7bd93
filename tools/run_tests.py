# SPDX-License-Identifier: Apache-2.0
"""Runs each test in the environments that can change its result.

    python3 tools/run_tests.py tests/unit -x
    python3 tools/run_tests.py --scope main     # the tests of `make test`
    python3 tools/run_tests.py --scope ci       # those that CI runs after them
    python3 tools/run_tests.py --scope rest     # all others

`tests/support/suite_parts.py` says which tests run where. Other arguments go to pytest. A test that
no environment ran is an error, unless an environment or a scope is missing.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from setup_env import layout, vllm_release
from setup_env.console import SetupError
from setup_env.profiles import read_profiles
from setup_env.runner import IMAGE, PROFILES, in_front, profile_environment
from suite import processors
from suite.summary import file_times, slow_tests, summarize
from suite.workers import SEARCH, Workers

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from suite.journal import Cost, Entry

sys.path.append(str(layout.ROOT / "tests" / "support"))

from suite_parts import CI, MAIN, RELEASES_BETWEEN, REST

_WORKERS_MAX = 4
"""Each keeps several engines in memory."""


def main() -> int:
    """Returns 0 if all tests passed and each ran in at least one environment."""
    parser = argparse.ArgumentParser(description="Runs the tests.", allow_abbrev=False)
    parser.add_argument("--scope", choices=(MAIN, CI, REST, "all"), default="all")
    options, arguments = parser.parse_known_args()
    folders = read_profiles()
    if not folders:
        print("run_tests: no environment is set up: run `make setup`", file=sys.stderr)
        return 2
    # With more workers than processors, tests of deadlines would fail.
    count = min(processors.usable(), _WORKERS_MAX)
    parts = environments(folders, options.scope)
    try:
        for version in sorted(parts.keys() & RELEASES_BETWEEN.keys()):
            _prepare(version, layout.ROOT / folders["newest"])
    except SetupError as error:
        print(f"run_tests: {error}\n{error.detail}", file=sys.stderr)
        return 2
    # These repeat tests that also pass on a busy machine.
    older = [name for name, one in parts.items() if one["UMBP_TESTS"] in ("oldest", "older")]
    with tempfile.TemporaryDirectory() as scratch:
        workers = Workers(parts, arguments, Path(scratch))
        results, costs = workers.run(count, fillers=older), workers.costs()
    return report(results, options.scope, costs, has_all_profiles=set(folders) >= set(PROFILES))


def report(
    results: Mapping[str, Sequence[Entry]],
    scope: str,
    costs: Mapping[str, Cost] | None = None,
    *,
    has_all_profiles: bool,
) -> int:
    """Prints and records the results, and returns the exit status."""
    layout.LOGS.mkdir(exist_ok=True)
    times = "".join(f"{line}\n" for line in (*file_times(results), *slow_tests(results)))
    (layout.LOGS / f"times-{scope}.log").write_text(times, encoding="utf-8")
    if not any(results.values()) and scope == MAIN:
        print("run_tests: `make test` has no such test: try `make test-all`", file=sys.stderr)
    # A test may be skipped in one scope, and run in another with another release of vLLM.
    is_whole = scope == "all"
    return summarize(
        results, must_run_all=is_whole and has_all_profiles, names_skipped=is_whole, costs=costs
    )


def environments(folders: Mapping[str, str], scope: str) -> dict[str, dict[str, str]]:
    """Returns the environment variables of each part of the suite. The longest parts come first."""

    def part(profile: str, tests: str, release: str | None = None) -> dict[str, str]:
        variables = profile_environment(profile, layout.ROOT / folders[profile], os.environ)
        variables.pop("UMBP_SCOPE", None)
        variables |= {"UMBP_TESTS": tests} | ({} if scope == "all" else {"UMBP_SCOPE": scope})
        return in_front(layout.release_folder(release), variables) if release else variables

    available = [profile for profile in PROFILES if profile in folders]
    *older, newest = available
    older.sort(key=folders.__getitem__)  # The oldest Python has the oldest vLLM.
    # `shared` has MORI, if any environment does.
    parts = {"newest": part(newest, "newest"), "shared": part(available[0], "shared")}
    if "mori" in folders:
        release = vllm_release.pinned() if newest == "newest" else None
        parts["mori-new"] = part("mori", "mori-new", release)
    if older and scope != MAIN:
        parts["oldest"] = part(older[0], "oldest")
    if IMAGE in folders and scope not in (MAIN, REST):
        parts[IMAGE] = part(IMAGE, IMAGE)
    if scope not in (MAIN, CI):
        parts |= {profile: part(profile, "restore") for profile in older[1:]}
        between = RELEASES_BETWEEN if newest == "newest" else {}
        parts |= {release: part(newest, tests, release) for release, tests in between.items()}
    # The searches get little time as long as other tests compute.
    patient = {"PYTEST_ADDOPTS": f"{os.environ.get('PYTEST_ADDOPTS', '')} -o timeout=3600"}
    return parts | {SEARCH: part(newest, "search") | patient}


def _prepare(version: str, environment: Path) -> None:
    if not layout.release_folder(version).exists():
        print(f"== downloading vLLM {version}, once", flush=True)
    with layout.LOCK.open("w", encoding="utf-8") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        vllm_release.prepare(version, environment)


if __name__ == "__main__":
    sys.exit(main())
