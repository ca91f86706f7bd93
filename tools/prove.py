# SPDX-License-Identifier: Apache-2.0
"""Runs the tests in tests/property, and checks that tests catch deliberate bugs (mutants).

make prove
make prove ARGS="--check"                           # do all mutants still fit the source?
make prove ARGS="--only preemption --only fsm/"     # some mutants, and nothing else
"""

from __future__ import annotations

import argparse
import concurrent.futures
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from setup_env import runner
from setup_env.profiles import read_profiles

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests" / "mutants"))

from mutants import MUTANTS, Mutant  # noqa: E402
from mutate import copy_project, stale  # noqa: E402

PROFILES: Final = ("dev", "ci", "long", "nightly")
# One failing example is enough to catch a mutant, so this profile does not shrink it.
MUTANT_PROFILE: Final = "mutant"
MUTANT_TIMEOUT_S: Final = 900
_LONG: Final = ("test_scheduler_machine.py", "test_exhaustive.py")


class _Failure(NamedTuple):
    """A test that has failed, and the profile of its environment."""

    profile: str
    test: str


def main() -> int:
    """Returns 0 if all tests pass and catch every mutant."""
    parser = argparse.ArgumentParser(description="Runs the proof and says what it covered.")
    parser.add_argument("--profile", choices=PROFILES, default="long")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="mutants at a time")
    parser.add_argument("--no-mutants", action="store_true", help="leave the mutants out")
    parser.add_argument(
        "--only",
        action="append",
        metavar="TEXT",
        help="only the mutants with this text in their name or file; may be repeated",
    )
    parser.add_argument("--check", action="store_true", help="only see that the mutants apply")
    options = parser.parse_args()
    for text in options.only or ():
        if not _choose([text]):
            parser.error(f"no mutant has {text!r} in its name or file: see tests/mutants")
    chosen = [] if options.no_mutants else _choose(options.only or [""])
    problems = stale(ROOT, chosen)
    if problems or options.check:
        count = f"prove: {len(chosen) - len(problems)} of {len(chosen)} mutants apply"
        print(*problems, count, sep="\n")
        return int(bool(problems))
    held, summary = True, ""
    if not options.only:
        held, states, examples = _hold(options.profile, options.jobs)
        verdict = "everything held" if held else "NOT EVERYTHING HELD"
        summary = f"{verdict}; {states:,} states searched, {examples:,} examples run, "
    has_run = held and not options.only and options.profile == "long"
    caught = _hunt(chosen, options.jobs, properties_pass=has_run)
    print(f"prove: {summary}{caught} of {len(chosen)} mutants caught")
    return 0 if held and caught == len(chosen) else 1


def _choose(texts: Sequence[str]) -> list[Mutant]:
    return [one for one in MUTANTS if any(text in one.name or text in one.file for text in texts)]


def _profiles() -> list[str]:
    """Returns the profile with the newest vLLM, and then the one with the oldest."""
    available = [profile for profile in runner.PROFILES if profile in read_profiles()]
    return list(dict.fromkeys((available[-1], available[0])))


def _environment(profile: str, project: Path) -> dict[str, str]:
    inherited = {**os.environ, "PYTHONPATH": str(project)}
    return runner.profile_environment(profile, ROOT / read_profiles()[profile], inherited)


def _hold(profile: str, jobs: int) -> tuple[bool, int, int]:
    """Runs the tests in tests/property, several files at a time.

    Returns:
        Whether all tests passed, how many states they visited, and how many examples they tried.
    """
    with tempfile.TemporaryDirectory() as scratch:
        proof = Path(scratch) / "proof.jsonl"
        environment = {
            **_environment(_profiles()[0], ROOT),
            "UMBP_HYPOTHESIS_PROFILE": profile,
            "UMBP_PROOF_FILE": str(proof),
        }

        def hold(file: Path) -> bool:
            status, output = _run_tests([str(file)], str(ROOT), environment, None)
            if status != 0:
                sys.stdout.write(output)
            print(f"property: {file.name}: {output.rstrip().rpartition(chr(10))[2]}", flush=True)
            return status == 0

        # The longest files start first, so that all end at about the same time.
        files = sorted(
            (ROOT / "tests" / "property").glob("test_*.py"),
            key=lambda file: (file.name not in _LONG, file.name),
        )
        with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
            held = all(list(pool.map(hold, files)))
        facts = _facts(proof)
    states = sum(fact.get("states", 0) for fact in facts)
    return held, states, sum(fact.get("examples", 0) for fact in facts)


def _facts(proof: Path) -> list[dict[str, Any]]:
    if not proof.exists():
        return []
    return [json.loads(line) for line in proof.read_text(encoding="utf-8").splitlines()]


def _hunt(mutants: list[Mutant], jobs: int, *, properties_pass: bool) -> int:
    """Returns how many of the mutants a test catches.

    Raises:
        SystemExit: Such a test fails even without a mutant, so it proves nothing.
    """
    with concurrent.futures.ThreadPoolExecutor(jobs) as pool:
        caught = [failure for failure in pool.map(_catch, mutants) if failure is not None]
    for profile in _profiles():
        tests = {failure.test for failure in caught if failure.profile == profile}
        if properties_pass and profile == _profiles()[0]:
            tests = {test for test in tests if not test.startswith("tests/property/")}
        if tests:
            print(f"prove: running {len(tests)} of these tests without a mutant", flush=True)
            if failure := _first_failure(sorted(tests), None, profile):
                raise SystemExit(f"prove: {failure.test} fails without any mutant")
    return len(caught)


def _catch(mutant: Mutant) -> _Failure | None:
    """Prints and returns what catches a mutant. Some bugs show only with an old vLLM or MORI."""
    begin = time.monotonic()
    failures = (_first_failure(mutant.tests, mutant, profile) for profile in _profiles())
    failure = next(filter(None, failures), None)
    verdict = f"caught by {failure.test} in {failure.profile}" if failure else "NOT CAUGHT"
    print(f"mutant: {mutant.name}: {verdict} ({time.monotonic() - begin:.0f} s)", flush=True)
    return failure


def _first_failure(tests: Sequence[str], mutant: Mutant | None, profile: str) -> _Failure | None:
    """Runs tests in a copy of the project with this mutant."""
    with tempfile.TemporaryDirectory(prefix="umbp-mutant-") as scratch:
        copy_project(ROOT, Path(scratch), mutant)
        environment = _environment(profile, Path(scratch))
        environment["UMBP_HYPOTHESIS_PROFILE"] = MUTANT_PROFILE
        timeout_s = MUTANT_TIMEOUT_S if mutant else None
        status, output = _run_tests(tests, scratch, environment, timeout_s)
        record = Path(scratch, ".pytest_cache/v/cache/lastfailed")
        failed = json.loads(record.read_bytes()) if record.exists() else tests
    if status == 0:
        return None
    if status != 1 or mutant is None:
        sys.stdout.write(output[-4000:])
    # With another status, pytest could not run the tests, so they have not caught the mutant.
    return _Failure(profile, next(iter(failed))) if status == 1 or mutant is None else None


def _run_tests(
    arguments: Sequence[str], folder: str, environment: Mapping[str, str], timeout_s: float | None
) -> tuple[int, str]:
    """Returns pytest's exit status (1 if a test failed or timed out) and its output."""
    command = ["python", "-m", "pytest", "-q", "-x", *arguments]
    try:
        process = subprocess.run(
            # A nightly run tries more examples than pytest's usual limit allows. If the caller set
            # no limit, neither does pytest.
            [*command, "-o", f"timeout={0 if timeout_s is None else 600}"],
            cwd=folder,
            env=dict(environment),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout_s,
            check=False,
        )
    except subprocess.TimeoutExpired:
        return 1, f"the tests did not end within {timeout_s} s\n"
    return process.returncode, process.stdout


if __name__ == "__main__":
    sys.exit(main())
