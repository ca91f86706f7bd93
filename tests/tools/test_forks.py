# SPDX-License-Identifier: Apache-2.0
"""Each run of `make prove` tests the code of its own folder, and ends within its time limit."""

import contextlib
import fcntl
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from suite.forks import Forks, Run
from waiting import until

pytestmark = pytest.mark.slow

TEST = """
import subprocess, sys, umbp
def test_it():
    assert umbp.IS_RIGHT
    subprocess.run([sys.executable, "-c", "import umbp; assert umbp.IS_RIGHT"], cwd="/", check=True)
"""
LEAVE = """
import fcntl, os, time
def test_it():
    with open("lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if os.fork() == 0:
            time.sleep(600)
"""
HANG = """
import fcntl, pathlib, time
def test_it():
    with open("lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        pathlib.Path("locked").touch()
        time.sleep(90)
"""
PROVE = """
import prove
from suite.forks import Run
prove._PRELOADED, prove._VARIABLES = (), {{}}
run, profile = {run!r}, prove._profiles()[0]
prove._prove = lambda pool, *_: pool.submit(prove._run_tests, run, profile).result()
prove.main()
"""


def opened(*preloaded):
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    variables = os.environ | {"PATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return contextlib.closing(Forks(variables, preloaded))


def run_in(folder, test, umbp="", timeout_s=300):
    folder.mkdir(exist_ok=True)
    (folder / "umbp.py").write_text(umbp)
    (folder / "test_it.py").write_text(test)
    return Run(str(folder), ["-q"], {}, timeout_s)


def test_each_run_and_its_children_import_the_umbp_of_its_folder(tmp_path):
    with opened("json") as forks:
        for number, is_right in enumerate((True, False, True)):
            run = run_in(tmp_path / str(number), TEST, f"IS_RIGHT = {is_right}")
            status, output = forks.run(run)
            assert status == int(not is_right)
            assert ("1 passed" if is_right else "1 failed") in output


def test_a_run_that_hangs_fails_and_the_next_one_works(tmp_path):
    with opened() as forks:
        hanging = run_in(tmp_path / "a", "import time; time.sleep(600)", timeout_s=1)
        assert forks.run(hanging) == (1, "the tests did not end within 1 s\n")
        assert forks.run(run_in(tmp_path / "b", "def test_it(): pass"))[0] == 0


def is_free(folder):
    with (folder / "lock").open() as lock, contextlib.suppress(BlockingIOError):
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True


def test_a_run_leaves_no_process(tmp_path):
    with opened() as forks:
        assert forks.run(run_in(tmp_path, LEAVE))[0] == 0
        until(lambda: is_free(tmp_path))


def test_sigterm_ends_the_proof_and_its_run(tmp_path):
    run = run_in(tmp_path, HANG)
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-c", PROVE.format(run=run), "--no-mutants"]
    proof = subprocess.Popen(command, cwd=Path(__file__).parents[2] / "tools", env=variables)
    try:
        until((tmp_path / "locked").exists)
        proof.terminate()
        assert proof.wait(30) == 128 + signal.SIGTERM
        until(lambda: is_free(tmp_path))
    finally:
        proof.kill()
        proof.wait()


def test_a_process_that_has_imported_umbp_runs_nothing(tmp_path):
    with opened("umbp") as forks, pytest.raises(SystemExit, match="imports umbp"):
        forks.run(run_in(tmp_path, "def test_it(): pass"))
