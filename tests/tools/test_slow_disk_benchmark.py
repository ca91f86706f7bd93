# SPDX-License-Identifier: Apache-2.0
"""The benchmark with a throttled disk runs on real engines, and judges its figures."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.slow_disk.main import ALWAYS, AUTO, NONE, missed_limits

pytestmark = pytest.mark.xslow


def figures(first_s, queue_s):
    return {
        NONE: {"first": [1.0], "queue": [9.0]},
        ALWAYS: {"first": [10.0], "queue": [5.0, 6.0]},
        AUTO: {"first": [first_s], "queue": queue_s},
    }


@pytest.mark.parametrize(
    ("first_s", "queue_s", "count"), [(1.4, [5.9, 7.0], 0), (1.5, [5.0], 1), (1.0, [6.1, 7.0], 1)]
)
def test_the_limits(first_s, queue_s, count):
    assert len(list(missed_limits(0.1, figures(first_s, queue_s)))) == count


@pytest.mark.e2e
def test_three_engines_give_the_same_answers_and_the_disk_is_read(tmp_path):
    script = Path(__file__).parents[2] / "benchmarks/slow_disk"
    flags = ["--speeds", "10", "--rounds", "1", "--tokens", "128", "--json", tmp_path / "r.json"]
    subprocess.run([sys.executable, script, *flags], check=True)
    found = json.loads((tmp_path / "r.json").read_text())["speeds"]["10.0"]
    assert (max(found[NONE]["cached"]), max(found[ALWAYS]["cached"])) == (0, 1)
