# SPDX-License-Identifier: Apache-2.0
"""Calls pytest once in each environment that can change the result of a test.

    python3 tools/run_tests.py                      # all tests, as `make test-all` does
    python3 tools/run_tests.py tests/unit -k reset
    python3 tools/run_tests.py --scope ci           # what CI runs after `make test`

`tools/suite/parts.py` lists the calls. Other arguments go to pytest. In a whole run with all
environments, a test that is skipped in each of them is an error.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import sys
import time
from pathlib import Path

from setup_env import layout, vllm_release
from setup_env.console import SetupError
from setup_env.profiles import read_profiles
from setup_env.runner import PROFILES
from suite import parts, results
from suite.summary import NEEDS_MORE, summarize


def main() -> int:
    """Returns 0 if all tests passed and each ran in at least one environment."""
    parser = argparse.ArgumentParser(description="Runs the tests.", allow_abbrev=False)
    parser.add_argument("--scope", choices=("ci", "all"), default="all")
    parser.add_argument(
        "--after", type=Path, metavar="XML", help="adds the results of `make test` to the summary"
    )
    options, arguments = parser.parse_known_args()
    if any(one.startswith("-m") for one in arguments):
        parser.error("each call has its own -m: use -k, or call pytest through tools/run.py")
    folders = read_profiles()
    if not folders:
        print("run_tests: no environment is set up: run `make setup`", file=sys.stderr)
        return 2
    found = {}
    if options.after:
        missing = [results.Entry("pytest", "failed", f"{options.after} does not exist")]
        found["make test"] = results.read(options.after) if options.after.exists() else missing
    os.chdir(layout.ROOT)
    paths = [one for one in arguments if one.startswith(("tests", "./tests", str(layout.ROOT)))]
    others = [one for one in arguments if one not in paths]
    chosen = parts.of_ci(folders) if options.scope == "ci" else parts.of_all(folders)
    chosen = [parts.narrowed(part, paths or ["tests"]) for part in chosen]
    chosen = [part for part in chosen if part.files]
    if not chosen:
        parser.error(f"{' '.join(paths)} has no test of this scope")
    try:
        for release in sorted({part.release for part in chosen if part.release}):
            _prepare(release, layout.ROOT / folders["newest"])
    except SetupError as error:
        print(f"run_tests: {error}\n{error.detail}", file=sys.stderr)
        return 2
    for number, part in enumerate(chosen, 1):
        print(f"== part {number} of {len(chosen)}, {part.name}: -m '{part.markers}'", flush=True)
        begun_s = time.monotonic()
        report = layout.LOGS / f"tests-{part.name}.xml"
        selected = ["-m", part.markers, *others, *part.files]
        found[part.name] = results.run(selected, part.variables(folders), report)
        print(f"== {part.name} took {time.monotonic() - begun_s:.0f} s", flush=True)
    is_whole = not arguments and set(folders) >= set(PROFILES)
    # CI installs all that its tests need.
    may_skip = () if options.scope == "ci" else NEEDS_MORE
    return summarize(found, may_skip=may_skip if is_whole else None)


def _prepare(version: str, environment: Path) -> None:
    if not layout.release_folder(version).exists():
        print(f"== downloading vLLM {version}, once", flush=True)
    with layout.LOCK.open("w", encoding="utf-8") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        vllm_release.prepare(version, environment)


if __name__ == "__main__":
    sys.exit(main())
