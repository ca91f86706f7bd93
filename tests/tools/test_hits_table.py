# SPDX-License-Identifier: Apache-2.0
"""A fixed part of the table of hits. It fails if umbp falls behind one of vLLM's connectors."""

import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.hits.families import MODEL_TOKENS
from benchmarks.hits.family_replay import Arrivals
from benchmarks.hits.main import main
from benchmarks.hits.rows import LOST_RATIO, ratio, read_rows, write_runs
from benchmarks.hits.trace import Row
from benchmarks.hits.traffic import TRAFFIC, Writer
from lab.releases import vllm_is_before

ROOT = Path(__file__).resolve().parents[2]
pytestmark = [pytest.mark.xslow, pytest.mark.shared]
needs_plans = pytest.mark.skipif(vllm_is_before(0, 36), reason="the table plans with vLLM 0.36")

WITH_FAILING_LOADS = """
import sys
from benchmarks.hits import table
table._pretend_gpu()
from benchmarks.hits.connectors import Umbp
def execute(self, metadata, real=Umbp.execute):
    answers, received = real(self, metadata)
    self.failed = frozenset(received)
    return answers, received
Umbp.execute = execute
sys.exit(table.main(sys.argv[1:]))
"""


def table(flags, path, program=(str(ROOT / "benchmarks" / "hits"),)):
    """Runs the table, which must meet its limits. Returns its rows."""
    # vLLM must take the code paths of a GPU from its first import.
    command = [sys.executable, *program, *flags.split(), "--json", path]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert done.returncode == 0, done.stdout + done.stderr
    return read_rows(path)[1]


@needs_plans
def test_no_kind_of_model_computes_more_than_with_vllms_connectors(tmp_path):
    flags = "--families llama gemma3 qwen3.5 --setups memory --traffic chats documents --pools 4 "
    rows = table(flags + "--connectors umbp offloading simple --seeds 0 1", tmp_path / "table.json")
    assert len(rows) == 6
    for case, row in rows.items():
        ours, offloading, _ = row
        assert ratio(row) <= LOST_RATIO, case
        assert ours.stored_bytes <= 2 * offloading.stored_bytes, case
        # The pool misses some prompts, but not most, so that its policy counts.
        assert 0.25 < offloading.computed / offloading.prompt < 0.8, case


@needs_plans
def test_draws_reuse_the_peers_and_go_on_from_their_file(tmp_path):
    peers, ours = tmp_path / "peers.json", tmp_path / "ours.json"
    flags = "--families llama --setups memory --traffic random --seeds 2 6 --connectors "
    before = table(flags + "simple", peers)
    (kept,), (outdated,) = before.values()
    assert 0 < outdated.computed < outdated.prompt
    # No run would give these counts, so they show what has run again.
    kept = kept._replace(computed=kept.prompt + 1)
    done = kept._replace(connector="umbp", computed=1)
    write_runs(peers, {"seeds": [0, 1, 2]}, [kept, outdated._replace(prompt=1, computed=1)])
    write_runs(ours, {"seeds": [2, 6]}, [done])
    after = table(flags + f"umbp --reuse {peers} --resume", ours)
    assert set(after[kept.case]) == {kept, done}
    umbp, simple = after[outdated.case]
    assert simple == outdated
    assert 0 < umbp.computed < umbp.prompt == simple.prompt


@needs_plans
def test_a_load_that_fails_is_no_hit(tmp_path):
    flags = "--families llama --setups memory --traffic documents --pools 16 --seeds 0 "
    flags += "--connectors umbp"
    ((good,),) = table(flags, tmp_path / "good.json").values()
    ((bad,),) = table(flags, tmp_path / "bad.json", ("-c", WITH_FAILING_LOADS)).values()
    assert bad.computed > 2 * good.computed


@pytest.mark.parametrize("kind", TRAFFIC)
def test_a_seed_fixes_the_traffic(kind):
    first, again, other = (
        [(one.prompt, one.answer) for one in TRAFFIC[kind](Writer(seed), 6)] for seed in (0, 0, 1)
    )
    assert first == again != other


@pytest.mark.parametrize("kind", TRAFFIC)
def test_answers_have_real_lengths_and_fit_the_model(kind):
    load = list(TRAFFIC[kind](Writer(0), 20))
    assert sum(len(one.answer) for one in load) > 250 * len(load)
    assert max(len(one.prompt) + len(one.answer) for one in load) < MODEL_TOKENS


def test_one_of_four_samples_comes_back():
    load = list(TRAFFIC["samples"](Writer(0), 1))
    first, second = load[:4], load[4].prompt
    assert all(one.prompt is first[0].prompt for one in first)
    said = [one.prompt + one.answer for one in first]
    assert sum(second[: len(one)] == one for one in said) == 1


@pytest.mark.parametrize("comes_back", [True, False])
def test_a_next_turn_of_a_trace_has_the_answer_only_if_it_comes_back(comes_back):
    rows = [Row(0, 1, 2000, 0, 0, 300), Row(1, 1, 2500, 1, 1984, 9), Row(2, 1, 900, 1, 64, 9)]
    first, second, other = Arrivals([rows], 8192, float(comes_back), 0).first(5, 1)
    assert [len(one.prompt) for one in (first, second, other)] == [2000, 2500, 900]
    assert second.prompt[:1996] == first.prompt[:1996]
    assert (second.prompt[2000:2300] == first.answer) == comes_back
    assert other.prompt[:64] == first.prompt[:64]
    assert first.conversation is second.conversation is not other.conversation


@pytest.mark.parametrize(
    ("flag", "message"), [("--longest=2000", "no prompt fits"), ("--pools=0", "--pools has 0")]
)
def test_a_bad_flag_of_a_trace_on_a_family_gets_one_line(tmp_path, capsys, flag, message):
    trace = tmp_path / "trace.csv"
    trace.write_text("stream,time_s,duration_s,input,output,back,shared\n0,0,0,100,9,0,0\n")
    with pytest.raises(SystemExit):
        main([str(trace), "--family", "llama", flag])
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--pools 0", "--pools has 0"),
        ("--jobs 0", "--jobs is 0"),
        ("--seeds -1", "--seeds has -1"),
        ("--resume", "name it with --json"),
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
