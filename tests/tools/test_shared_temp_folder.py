# SPDX-License-Identifier: Apache-2.0
"""Runs of pytest side by side share one temporary folder, and each cleans it when it ends."""

import contextlib
import getpass
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PYPROJECT = Path(__file__).resolve().parents[2] / "pyproject.toml"
PASSES = "def test_it(tmp_path): pass"
WARNS = """
import warnings, pytest
def test_it(tmp_path):
    warnings.warn(pytest.PytestWarning(f"(rm_rf) error removing {tmp_path}"))
"""


@pytest.mark.parametrize(("test", "status"), [(PASSES, 0), (WARNS, 1)], ids=["passes", "warns"])
def test_a_race_for_an_old_folder_does_not_change_the_result(tmp_path, test, status):
    shared = tmp_path / f"pytest-of-{getpass.getuser()}"
    shared.mkdir(mode=0o700)
    for number in range(4):
        (shared / f"pytest-{number}").mkdir()
    for number in range(3000):
        (shared / "pytest-0" / f"old-{number}").touch()
    (tmp_path / "test_it.py").write_text(test)

    with (tmp_path / "output").open("w") as output:
        run = subprocess.Popen(
            [sys.executable, "-m", "pytest", "-c", PYPROJECT, "--rootdir=.", "test_it.py"],
            cwd=tmp_path,
            env=os.environ | {"PYTEST_DEBUG_TEMPROOT": str(tmp_path)},
            stdout=output,
            stderr=output,
        )
    # Another run puts its lock into a folder that this one is about to remove.
    for number in itertools.count():
        for folder in shared.glob("garbage-*"):
            with contextlib.suppress(FileNotFoundError):
                (folder / f"lock-{number}").touch()
        with contextlib.suppress(subprocess.TimeoutExpired):
            run.wait(0.001)
            break

    printed = (tmp_path / "output").read_text()
    assert run.returncode == status, printed
    assert ("1 failed" if status else "1 passed") in printed
    assert not (shared / "pytest-0").exists()
