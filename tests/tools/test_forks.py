# SPDX-License-Identifier: Apache-2.0
"""Each run of `make prove` tests the code of its own folder, and ends within its time limit."""

import contextlib
import fcntl
import os
import sys
from pathlib import Path

import pytest
from suite.forks import Forks, Run
from waiting import until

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


def test_a_run_leaves_no_process(tmp_path):
    def is_free():
        with (tmp_path / "lock").open() as lock, contextlib.suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True

    with opened() as forks:
        assert forks.run(run_in(tmp_path, LEAVE))[0] == 0
        until(is_free)


def test_a_process_that_has_imported_umbp_runs_nothing(tmp_path):
    with opened("umbp") as forks, pytest.raises(SystemExit, match="imports umbp"):
        forks.run(run_in(tmp_path, "def test_it(): pass"))
