# SPDX-License-Identifier: Apache-2.0
"""The stand-in for RDMA moves bytes, and refuses what a network card would refuse."""

import os
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.mori  # Only that profile has the stand-in.


def test_its_own_test_passes() -> None:
    test = Path(os.environ.get("UMBP_VERBS_TCP", "/nowhere")) / "selftest"
    if not test.exists():
        pytest.skip("the stand-in for RDMA is not built: `make setup` says why")
    ended = subprocess.run([test], capture_output=True, text=True, timeout=120, check=False)
    assert (ended.returncode, ended.stdout) == (0, "selftest: ok\n"), ended.stderr
