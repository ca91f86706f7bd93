# SPDX-License-Identifier: Apache-2.0
"""Runs tests/property and a short soak, and checks that tests catch deliberate bugs (mutants).

make prove
make prove ARGS="--check"                           # do all mutants still fit the source?
make prove ARGS="--only preemption --only fsm/"     # some mutants, and nothing else
"""

from __future__ import annotations

import argparse
import concurrent.futures
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from setup_env import runner
from setup_env.profiles import read_profiles
from suite.forks import Forks, Run, exit_on_sigterm
from suite.parts import ANY

if TYPE_CHECKING:
    from collections.abc import Sequence

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests" / "mutants"))

from mutants import MUTANTS, Mutant  # noqa: E402
from mutate import copy_project, files_of, stale  # noqa: E402

PROFILES: Final = ("dev", "ci", "long", "nightly")
SOAK_SCENARIOS: Final = {"dev": 24, "ci": 24, "long": 480, "nightly": 24_000}
"""The soak runs this many seeds from 0, so only a change of the code can break it."""
ALL_PAIRS_FROM: Final = 480
"""In so many seeds, each family of models must meet each feature."""
# One failing example is enough to catch a mutant, so this profile does not shrink it.
MUTANT_PROFILE: Final = "mutant"
MUTANT_TIMEOUT_S: Final = 900
TIMEOUT_S: Final = 3600
"""For one file without a mutant. A nightly run has no limit."""
_PRELOADED: Final = ("vllm.v1.core.sched.scheduler", "vllm.engine.arg_utils")
# What tests/conftest.py sets before it imports vLLM.
_VARIABLES: Final = {
    "VLLM_CONFIGURE_LOGGING": "0",
    "OMP_WAIT_POLICY": "PASSIVE",
    "PYTHONPATH": str(ROOT / "tests" / "startup"),
}
_LONG: Final = ("test_scheduler_machine.py", "test_exhaustive.py", "test_no_harm.py")


class _Failure(NamedTuple):
    """A test that has failed, and the profile of its environment."""

    profile: str
    test: str


_forks: Final[dict[tuple[int, str], Forks]] = {}
"""By thread and profile."""


def main() -> int:
    """Returns 0 if all tests pass and catch every mutant."""
    parser = argparse.ArgumentParser(description="Runs the proof and says what it covered.")
    parser.add_argument("--profile", choices=PROFILES, default="long")
    jobs = len(os.sched_getaffinity(0)) + 1  # Under a mutant, many tests wait for a deadline.
    parser.add_argument("--jobs", type=int, default=jobs, help="mutants at a time")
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
    exit_on_sigterm()
    with concurrent.futures.ThreadPoolExecutor(options.jobs) as pool:
        try:
            return _prove(pool, chosen, None if options.only else options.profile)
        finally:
            pool.shutdown(wait=False, cancel_futures=True)
            for forks in list(_forks.values()):
                forks.interrupt()  # Otherwise the threads would wait for the end of their runs.
            pool.shutdown()
            for forks in _forks.values():
                forks.close()


def _prove(pool: concurrent.futures.Executor, chosen: list[Mutant], profile: str | None) -> int:
    held, properties_pass, summary = True, False, ""
    if profile is not None:
        held, states, examples = _hold(profile, pool)
        properties_pass, held = held and profile == "long", _soak(SOAK_SCENARIOS[profile]) and held
        verdict = "everything held" if held else "NOT EVERYTHING HELD"
        summary = f"{verdict}; {states:,} states searched, {examples:,} examples run, "
        summary += f"{SOAK_SCENARIOS[profile]:,} scenarios soaked, "
    caught = _hunt(chosen, pool, properties_pass=properties_pass)
    print(f"prove: {summary}{caught} of {len(chosen)} mutants caught")
    return 0 if held and caught == len(chosen) else 1


def _choose(texts: Sequence[str]) -> list[Mutant]:
    named = ((one, " ".join([one.name, *files_of(ROOT, one)])) for one in MUTANTS)
    return [one for one, words in named if any(text in words for text in texts)]


def _profiles() -> list[str]:
    """Returns the profile with the newest vLLM, and then the one with the oldest."""
    available = [profile for profile in runner.PROFILES if profile in read_profiles()]
    return list(dict.fromkeys((available[-1], available[0])))


def _hold(profile: str, pool: concurrent.futures.Executor) -> tuple[bool, int, int]:
    """Runs the tests in tests/property, several files at a time.

    Returns:
        Whether all tests passed, how many states they visited, and how many examples they tried.
    """
    with tempfile.TemporaryDirectory() as scratch:
        proof = Path(scratch) / "proof.jsonl"
        variables = {"UMBP_HYPOTHESIS_PROFILE": profile, "UMBP_PROOF_FILE": str(proof)}
        timeout_s = None if profile == "nightly" else TIMEOUT_S

        def hold(file: Path) -> bool:
            run = Run(str(ROOT), ["--timeout=0", str(file)], variables, timeout_s)
            status, output = _run_tests(run, _profiles()[0])
            if status != 0:
                sys.stdout.write(output)
            print(f"property: {file.name}: {output.rstrip().rpartition(chr(10))[2]}", flush=True)
            return status == 0

        # The longest files start first, so that all end at about the same time.
        files = sorted(
            (ROOT / "tests" / "property").glob("test_*.py"),
            key=lambda file: (file.name not in _LONG, file.name),
        )
        held = all(list(pool.map(hold, files)))
        facts = _facts(proof)
    states = sum(fact.get("states", 0) for fact in facts)
    return held, states, sum(fact.get("examples", 0) for fact in facts)


def _soak(count: int) -> bool:
    """Returns whether the first scenarios of the soak hold. Prints its summary only if not."""
    profile = _profiles()[0]
    pairs = ["--all-pairs"] if count >= ALL_PAIRS_FROM else []
    soak = subprocess.run(
        ["python", "tests/soak", "--seed=0", f"--count={count}", "--minutes=100000", *pairs],
        cwd=ROOT,
        env=runner.profile_environment(profile, ROOT / read_profiles()[profile], os.environ),
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    output = soak.stdout.rstrip()
    print(output if soak.returncode else output.rpartition("\n")[2], flush=True)
    return soak.returncode == 0


def _facts(proof: Path) -> list[dict[str, Any]]:
    if not proof.exists():
        return []
    return [json.loads(line) for line in proof.read_text(encoding="utf-8").splitlines()]


def _hunt(
    mutants: list[Mutant], pool: concurrent.futures.Executor, *, properties_pass: bool
) -> int:
    """Returns how many of the mutants a test catches.

    Raises:
        SystemExit: Such a test fails even without a mutant, so it proves nothing.
    """
    caught = [failure for failure in pool.map(_catch, mutants) if failure is not None]
    controls: dict[tuple[str, str], list[str]] = {}
    for profile, test in sorted(set(caught)):
        if not (
            properties_pass and profile == _profiles()[0] and test.startswith("tests/property/")
        ):
            controls.setdefault((profile, test.partition("::")[0]), []).append(test)
    if controls:
        count = sum(map(len, controls.values()))
        print(f"prove: running {count} of these tests without a mutant", flush=True)
    failures = pool.map(lambda key: _first_failure(controls[key], None, key[0]), controls)
    if failure := next(filter(None, failures), None):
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
        variables = {"UMBP_HYPOTHESIS_PROFILE": MUTANT_PROFILE}
        run = Run(scratch, tests, variables, MUTANT_TIMEOUT_S if mutant else TIMEOUT_S)
        status, output = _run_tests(run, profile)
        record = Path(scratch, ".pytest_cache/v/cache/lastfailed")
        failed = json.loads(record.read_bytes()) if record.exists() else tests
    if bytecode := os.environ.get("PYTHONPYCACHEPREFIX"):
        shutil.rmtree(bytecode + scratch, ignore_errors=True)  # Nothing else would remove it.
    if status == 0:
        return None
    if status != 1 or mutant is None:
        sys.stdout.write(output[-4000:])
    # With another status, pytest could not run the tests, so they have not caught the mutant.
    return _Failure(profile, next(iter(failed))) if status == 1 or mutant is None else None


def _run_tests(run: Run, profile: str) -> tuple[int, str]:
    """Returns pytest's exit status (1 if a test failed or timed out) and its output."""
    key = (threading.get_ident(), profile)
    if key not in _forks:
        folder = ROOT / read_profiles()[profile]
        environment = runner.profile_environment(profile, folder, os.environ | _VARIABLES)
        _forks[key] = Forks(environment, _PRELOADED)
    return _forks[key].run(run._replace(arguments=["-q", "-x", "-m", ANY, *run.arguments]))


if __name__ == "__main__":
    sys.exit(main())
