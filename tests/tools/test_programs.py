# SPDX-License-Identifier: Apache-2.0
"""Every program that ``make`` runs starts. The tests of its parts import them from other paths."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PROGRAMS = [
    "tests/faults/run_faults.py",
    "tools/prove.py",
    "benchmarks/needle",
    "benchmarks/serve",
    "benchmarks/conversations",
    "benchmarks/gpu_restore",
    *(str(path.relative_to(ROOT)) for path in ROOT.glob("benchmarks/[!_]*.py")),
]

pytestmark = pytest.mark.shared


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_shows_its_help(program: str) -> None:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    shown = subprocess.run(
        [sys.executable, program, "--help"],
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert shown.returncode == 0, shown.stderr
    assert "usage:" in shown.stdout


def test_the_calls_of_a_block_are_counted() -> None:
    counted = subprocess.run(
        [sys.executable, "benchmarks/calls.py", "--check"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert counted.returncode == 0, counted.stdout + counted.stderr
    lookup, whole = map(int, re.findall(r"(\d+) calls", counted.stdout))
    assert 0 < lookup < whole


def test_the_hooks_before_a_first_token_are_profiled(tmp_path):
    profiled = subprocess.run(
        [sys.executable, "-m", "benchmarks.serve.hooks", "--tokens=256", "--rounds=2"],
        cwd=ROOT,
        env=os.environ | {"XDG_CACHE_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert profiled.returncode == 0, profiled.stdout + profiled.stderr
    assert re.findall(r"^(\w+): [1-9][\d,]* µs$", profiled.stdout, re.M) == ["hit", "restored"]
    assert "get_num_new_matched_tokens" in profiled.stdout
