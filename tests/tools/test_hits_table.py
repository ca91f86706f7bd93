# SPDX-License-Identifier: Apache-2.0
"""A fixed part of the table of hits. It fails if umbp falls behind one of vLLM's connectors."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.hits import table
from benchmarks.hits.main import main
from benchmarks.hits.traffic import TRAFFIC, Writer
from umbp.sim.releases import vllm_is_before

ROOT = Path(__file__).resolve().parents[2]
pytestmark = pytest.mark.shared


@pytest.mark.skipif(vllm_is_before(0, 36), reason="the table plans its engines with vLLM 0.36")
def test_no_kind_of_model_computes_more_than_with_vllms_connectors(tmp_path):
    flags = "--families llama gemma3 qwen3.5 --setups memory --traffic chats documents --pools 4 "
    flags += f"--connectors umbp offloading simple --seeds 0 1 --json {tmp_path / 'table.json'}"
    # vLLM must take the code paths of a GPU from its first import.
    command = [sys.executable, str(ROOT / "benchmarks" / "hits"), *flags.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr
    _, rows = table.read_rows(tmp_path / "table.json")
    assert len(rows) == 6
    for case, row in rows.items():
        ours, offloading, _ = row
        assert table.ratio(row) <= table.LOST_RATIO, case
        assert ours.stored_bytes <= 2 * offloading.stored_bytes, case
        # The pool misses some prompts, but not most, so that its policy counts.
        assert 0.25 < offloading.computed / offloading.prompt < 0.8, case


@pytest.mark.parametrize("kind", TRAFFIC)
def test_a_seed_fixes_the_traffic(kind):
    first, again, other = (
        [(one.prompt, one.answer) for one in TRAFFIC[kind](Writer(seed), 6)] for seed in (0, 0, 1)
    )
    assert first == again != other


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--pools 0", "--pools has 0"),
        ("--jobs 0", "--jobs is 0"),
        ("--families gemma4 --setups disk", "no family runs disk"),
        ("--reuse missing.json", "name a file that --json wrote"),
        ("--json missing/table.json", "a folder that exists"),
    ],
)
def test_a_bad_flag_gets_one_line(capsys, flags, message):
    with pytest.raises(SystemExit):
        main(flags.split())
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
