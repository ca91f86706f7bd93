# SPDX-License-Identifier: Apache-2.0
"""The oracle of the pool's size: its limits, and a draw with two engines on one pool."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.hits.size_oracle import Deployment, Judged, main
from umbp.sim.releases import vllm_is_before

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("capacity", "unknown", "saved", "verdict", "is_wrong"),
    [
        (30, 0, 30, "Too small", False),
        (30, 0, 1, "Too small", True),
        (1, 0, 19, "Large enough", False),
        (1, 0, 21, "Large enough", True),
        (1, 30, 30, "Unknown", False),
    ],
)
def test_only_a_verdict_that_is_far_off_is_wrong(capacity, unknown, saved, verdict, is_wrong):
    judged = Judged(0, capacity, 100 - capacity - unknown, unknown, True, 100, 100 - saved)
    assert (judged.verdict, judged.is_wrong) == (verdict, is_wrong)


@pytest.mark.parametrize("flags", ["--draws 0", "--first -1", "--json /no/such/folder/file"])
def test_a_bad_flag_is_refused_with_its_value(flags, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(flags.split())
    assert " is ".join(flags.split()) in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.shared
@pytest.mark.skipif(vllm_is_before(0, 36), reason="the oracle plans with vLLM 0.36")
def test_engines_on_one_pool_count_what_a_larger_one_saves(tmp_path):
    assert Deployment.of(5) == ("llama", "umbp-shared", 2, False)
    command = [sys.executable, "-m", "benchmarks.hits.size_oracle", "--first", "5", "--draws", "1"]
    subprocess.run([*command, "--json", tmp_path / "draws"], check=True, cwd=ROOT)
    (row,) = json.loads((tmp_path / "draws").read_text())
    judged = Judged(**row)
    assert judged.saved > 0.3
    assert judged.share == pytest.approx(judged.saved, abs=0.05)
    assert not judged.unknown
