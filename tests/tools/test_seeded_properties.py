# SPDX-License-Identifier: Apache-2.0
"""``make test`` tries the same examples everywhere, and the nightly proof tries new ones."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TESTS = Path(__file__).parents[1]
PROPERTY = """
import sys
import conftest
from hypothesis import given, settings, strategies
for name in sys.argv[1:]:
    __import__(name)

@settings(max_examples=300, database=None)
@given(strategies.integers(0, 1 << 32))
def show(number):
    print(number)

show()
"""


def examples(*imported, **variables):
    unset = ("CI", "UMBP_HYPOTHESIS_PROFILE")
    variables |= {name: value for name, value in os.environ.items() if name not in unset}
    folders = (TESTS, TESTS / "startup", TESTS / "support", TESTS.parent, TESTS.parent / "tools")
    variables["PYTHONPATH"] = os.pathsep.join(map(str, folders))
    command = [sys.executable, "-c", PROPERTY, *imported]
    return subprocess.check_output(command, env=variables, text=True).split()


@pytest.mark.xslow
def test_the_examples_depend_neither_on_the_machine_nor_on_earlier_imports():
    first = examples()
    assert len(first) == 300
    assert examples("umbp.sizing.times", "umbp.fsm", CI="true") == first


@pytest.mark.xslow
@pytest.mark.parametrize("profile", ["dev", "nightly"])
def test_other_profiles_draw_new_examples_also_in_ci(profile):
    first, second = (examples(UMBP_HYPOTHESIS_PROFILE=profile, CI="true") for _ in range(2))
    assert first != second
