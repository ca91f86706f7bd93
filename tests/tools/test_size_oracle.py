# SPDX-License-Identifier: Apache-2.0
"""The oracle of the pool's size: its limits, and draws on a shared pool and on MORI's."""

import importlib.util
import json
import math
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.hits.size_oracle import Deployment, Judged, main
from lab.releases import vllm_is_before

ROOT = Path(__file__).parents[2]

needs_planner = pytest.mark.skipif(vllm_is_before(0, 36), reason="the oracle plans with vLLM 0.36")


@pytest.mark.parametrize(
    ("saved", "verdict", "is_wrong"),
    [
        (30, "Too small", False),
        (1, "Too small", True),
        (1, "Disk falls behind", True),
        (19, "Large enough", False),
        (21, "Large enough", True),
        (21, "No prefix reuse", True),
        (30, "Unknown", False),
    ],
)
def test_only_a_verdict_that_is_far_off_is_wrong(saved, verdict, is_wrong):
    assert Judged(0, 10, 90, 0, verdict, 100, 100 - saved).is_wrong == is_wrong


def test_the_samples_have_no_wrong_verdict_and_their_page_quotes_them():
    files = (ROOT / "benchmarks" / "results").glob("size_oracle*.json")
    judged = [Judged(**row) for file in files for row in json.loads(file.read_text())]
    assert len({one.seed for one in judged}) == 400
    assert not any(one.is_wrong for one in judged)
    enough, small = (
        [100 * one.saved for one in judged if one.verdict == verdict]
        for verdict in ("Large enough", "Too small")
    )
    page = (ROOT / "benchmarks" / "README.md").read_text()
    assert f"saved at most {math.ceil(max(enough))} % of the prefill" in page
    assert f"and at least {math.floor(min(small))} % where" in page


@pytest.mark.parametrize("flags", ["--draws 0", "--first -1", "--json /no/such/folder/file"])
def test_a_bad_flag_is_refused_with_its_value(flags, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(flags.split())
    assert " is ".join(flags.split()) in capsys.readouterr().err


def judge(seed, folder):
    flags = f"--first {seed} --draws 1 --json {folder / 'draws'}".split()
    command = [sys.executable, "-m", "benchmarks.hits.size_oracle", *flags]
    subprocess.run(command, check=True, cwd=ROOT)
    (row,) = json.loads((folder / "draws").read_text())
    return Judged(**row)


@pytest.mark.slow
@pytest.mark.shared
@needs_planner
def test_engines_on_one_pool_count_what_a_larger_one_saves(tmp_path):
    assert Deployment.of(5) == ("llama", "umbp-shared", 2, False)
    judged = judge(5, tmp_path)
    assert judged.saved > 0.3
    assert judged.share == pytest.approx(judged.saved, abs=0.05)
    assert (judged.verdict, judged.unknown) == ("Too small", 0)


@pytest.mark.xslow
@pytest.mark.mori
@pytest.mark.skipif(not importlib.util.find_spec("mori"), reason="MORI is not installed")
@needs_planner
@pytest.mark.parametrize(("seed", "verdict"), [(61, "Too small"), (11, "Large enough")])
def test_the_embedded_pool_gets_the_verdict_that_a_larger_one_confirms(tmp_path, seed, verdict):
    assert Deployment.of(seed).connector == "umbp-embedded"
    judged = judge(seed, tmp_path)
    assert judged.verdict == verdict
    assert judged.share == pytest.approx(judged.saved, abs=0.05)
