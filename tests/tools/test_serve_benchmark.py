# SPDX-License-Identifier: Apache-2.0
"""The benchmark behind ``vllm serve``: its plan, its runs and its verdicts."""

import json
import re
import sys
from pathlib import Path

import pytest

from benchmarks.conversations import main as conversations
from benchmarks.gpu_restore import main as gpu_restore
from benchmarks.serve import client, main, record, servers, targets
from benchmarks.serve.cases import LOADS
from benchmarks.serve.engines import Pool
from benchmarks.serve.plan import plan

PUBLISHED = Path(__file__).parents[2] / "benchmarks/results/conversations_h200.json"


def planned(*arguments):
    return plan(main.make_parser().parse_args(arguments))


def test_an_engine_starts_again_only_for_other_sizes_of_memory():
    (crowded, floor), (small, _), (no_hits, _) = planned(
        "--connectors=umbp memory,floor", "--cases=restore,chat,agent,full,small_pool,no_hits"
    )
    for case in ("chat", "agent", "full"):
        assert LOADS[case].tokens / crowded.memory.kv_tokens == pytest.approx(3, rel=0.1)
        assert min(floor.memory.kv_tokens, crowded.memory.pool_tokens) > LOADS[case].tokens
    assert no_hits.memory.kv_tokens > LOADS["no_hits"].tokens
    assert small.memory.pool_tokens == small.memory.kv_tokens
    assert crowded.max_tokens == floor.max_tokens == small.max_tokens == no_hits.max_tokens


def test_a_case_has_the_same_memory_whatever_runs_beside_it():
    alone, together = (planned(f"--cases={cases}")[0][0] for cases in ("full", "agent,full"))
    assert alone.memory == together.memory


def test_the_short_summary_starts_each_model_with_two_sizes_of_memory():
    sizes = [group[0].model.token_bytes >> 10 for group in planned("--summary", "--short")]
    assert sizes == [128, 128, 32, 32]


def test_an_option_reaches_each_umbp_engine_that_does_not_set_it(tmp_path):
    (starts,) = planned(
        "--connectors=umbp memory,umbp memory:lazy_offload=true:timeout_ms=2,Offloading",
        "--option=timeout_ms=1",
    )
    configs = [start.engine.transfer_config(Pool(1, tmp_path, 0)) for start in starts]
    plain, lazy, peer = (config["kv_connector_extra_config"] for config in configs)
    assert (plain["timeout_ms"], peer.get("timeout_ms")) == (1, None)
    assert lazy == plain | {"lazy_offload": True, "timeout_ms": 2}


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Runs a command on stand-ins for vLLM. Returns the exit status and the saved results."""
    monkeypatch.setattr(servers, "VLLM", "fake_serve")
    monkeypatch.setattr(client, "_QUIET_STEPS", 0)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    saved = tmp_path / "results.json"

    def run(*arguments, command=main):
        usual = ["--small", "--pause=0", f"--json={saved}", f"--logs={tmp_path}", "--at-once=9"]
        monkeypatch.setattr(sys, "argv", ["benchmark", *usual, *arguments])
        return command.main(), saved.exists() and json.loads(saved.read_text())

    return run


def test_engines_take_turns_and_a_failure_loses_only_its_own_rounds(run, capsys):
    refused, crashing, idle = (
        f'Offloading:fault="{fault}"' for fault in ("start", "second round", "forgets")
    )
    flags = f"--connectors=umbp memory,{refused},{crashing},{idle}", "--cases=full", "--rounds=2"
    status, results = run(*flags, "--check")
    full, printed = results["cases"]["full"], capsys.readouterr()
    turns = re.findall(r"full \d/2, (.*): TTFT", printed.err)
    assert turns == ["umbp memory", crashing, idle, idle, "umbp memory"]
    assert (status, list(full["failed"])) == (1, [refused, crashing])
    assert "ValueError: wrong option" in printed.out
    assert re.findall("(.*) did not restore", printed.out) == [idle]
    assert len({rounds[0]["prompt_tokens"] for rounds in full["samples"].values()}) == 1
    first = full["samples"]["umbp memory"][0]
    assert first["restored_tokens"] == first["cached_tokens"] > 0.9 * first["prompt_tokens"]

    resumed = run(*flags, "--resume")[1]["cases"]["full"]
    assert re.findall(r"full (\d)/2, (.*): TTFT", capsys.readouterr().err) == [("2", crashing)]
    assert resumed["samples"]["umbp memory"] == full["samples"]["umbp memory"]
    assert list(resumed["failed"]) == [refused]


def test_a_server_that_hangs_is_given_up(run):
    status, results = run('--connectors=Offloading:fault="hangs"', "--patience=0.1")
    (reason,) = results["cases"]["chat"]["failed"].values()
    assert status == 1
    assert "--patience" in reason


def test_a_file_has_one_machine_and_one_version_of_each_checkout(
    run, tmp_path, monkeypatch, capsys
):
    source = tmp_path / "old/umbp/__init__.py"
    source.parent.mkdir(parents=True)
    source.touch()
    (tmp_path / "old/COMMIT").write_text("abc123\n")
    flags = "--connectors=none", f"--also={tmp_path}/old", "--rounds=1", "--resume"
    _, results = run(*flags, command=conversations)
    assert list(results["samples"]) == ["none", "old"]
    assert "commit abc123" in results["conditions"]["code of old"]

    def refusal(*more):
        with pytest.raises(SystemExit):
            run(*flags, *more)
        assert json.loads((tmp_path / "results.json").read_text()) == results
        return capsys.readouterr().err

    assert "has case chat" in refusal("--conversations=9")
    source.write_text("changed = True")
    assert "has code of old" in refusal()
    monkeypatch.setattr(record, "commit_of", lambda _: "another")
    assert "has code 'commit" in refusal()
    monkeypatch.setattr(record.platform, "node", lambda: "another")
    assert "has machine" in refusal()


def test_gpu_restore_keeps_its_flags_and_its_file(run):
    flags = "--connectors=umbp memory", "--rounds=2", "--gap-rounds=1", "--output-tokens=5"
    _, results = run(*flags, "--tokens=128", command=gpu_restore)
    assert [one["restored_cached"] for one in results["samples"]["umbp memory"]] == [136, 136]
    assert [len(gaps) for (gaps,) in results["gaps"]["umbp memory"].values()] == [16 * 4] * 3


def test_files_of_earlier_releases_open(run, tmp_path, capsys):
    published = json.loads(PUBLISHED.read_text())
    without_cases = tmp_path / "flat.json"
    flat = {"benchmark": "conversations", "origin": published["origin"]}
    without_cases.write_text(json.dumps(flat | published["cases"]["chat"]))
    for path in (PUBLISHED, without_cases):
        assert run(f"--show={path}", command=conversations)[0] == 0
        assert "TTFT p50 0.693" in capsys.readouterr().out
    assert run(f"--show={PUBLISHED}", "--check")[0] == 1
    assert "joins runs" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("flag", "named"),
    [
        ("--connectors=lmcache:a=1", "'lmcache'"),
        ("--option=lazy_offload", "NAME=JSON"),
        ("--models=gpt", "'gpt'"),
        ("--conversations=1", "--conversations"),
        ("--at-once=0", "--at-once"),
        (f"--also={PUBLISHED.parent}", "no package umbp"),
        (f"--show={__file__}", "no results"),
    ],
)
def test_a_wrong_argument_gets_one_line(run, capsys, flag, named):
    with pytest.raises(SystemExit):
        run(flag)
    (line,) = capsys.readouterr().err.splitlines()
    assert named in line


def rounds(*seconds, restored=1):
    same = {"gaps_s": [1], "answer_tokens": 1, "restored_tokens": restored, "warm_up_restored": 1}
    return [{"first_s": [[99], [one]], "total_s": one, **same} for one in seconds]


@pytest.mark.parametrize(
    ("case", "ours", "peer", "ratio", "verdict"),
    [
        ("chat", rounds(5, 6, 70), rounds(10, 10, 10), 0.6, "met"),
        ("chat", rounds(7, 7, 7), rounds(10, 10, 10), 0.7, "missed"),
        ("chat", rounds(5, 9, 9), rounds(10), 0.5, "open"),
        ("chat", rounds(5, 5, 5), rounds(90, 90, 90, restored=0), 0.25, "open"),
        ("hybrid chat", rounds(7, 7, 7), rounds(10, 10, 10), 0.5, "met"),
        ("full", rounds(8, 8, 8), rounds(10, 10, 10), 1.25, "met"),
        ("full_small_pool", rounds(10, 10, 10), rounds(10, 10, 10, restored=0), 1, "missed"),
        ("no_hits", rounds(5, 5, 5), rounds(1, 1, 1), 1.25, "met"),
        ("no_hits", rounds(6, 6, 6), rounds(1, 1, 1), 1.5, "missed"),
    ],
)
def test_a_target_needs_three_rounds_against_the_best_of_working_peers(
    case, ours, peer, ratio, verdict
):
    samples = {"umbp memory": ours, "Offloading:a=1": peer, "LMCache": rounds(20, 20, 20)}
    samples["floor"] = rounds(3, 4, 5, restored=0)
    found = next(one for one in targets.ratios({case: {"samples": samples}}) if one.verdict)
    assert (found.value, found.verdict.partition(",")[0]) == (pytest.approx(ratio), verdict)
