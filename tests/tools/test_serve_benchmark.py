# SPDX-License-Identifier: Apache-2.0
"""The benchmark behind ``vllm serve``: its runs and its verdicts."""

import asyncio
import json
import re
import sys
from collections import Counter
from pathlib import Path

import attrs
import pytest

from benchmarks.serve import client, figures, main, plan, record, report, servers, targets, timeline
from benchmarks.serve.cases import UNDER_LOAD
from benchmarks.serve.engines import WINDOWED
from benchmarks.serve.load import Load
from benchmarks.serve.rounds import converse
from umbp.check.client import ModelAnswer

pytestmark = pytest.mark.xslow

SAMPLES = Path(__file__).with_name("serve_samples.json")


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Runs the benchmark on stand-ins for vLLM. Returns the exit status and the saved results."""
    monkeypatch.setattr(servers, "VLLM", "fake_serve")
    monkeypatch.setattr(client, "_QUIET_STEPS", 0)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    saved = tmp_path / "results.json"

    def run(*arguments):
        usual = ["--small", "--pause=0", f"--json={saved}", f"--logs={tmp_path}", "--at-once=9"]
        monkeypatch.setattr(sys, "argv", ["benchmark", *usual, *arguments])
        return main.main(), saved.exists() and json.loads(saved.read_text())

    return run


def test_engines_take_turns_and_a_failure_loses_only_its_own_rounds(run, capsys):
    refused, crashing, idle = (
        f'Offloading:fault="{fault}"' for fault in ("start", "second round", "forgets")
    )
    flags = f"--connectors=umbp memory,{refused},{crashing},{idle}", "--cases=full", "--rounds=2"
    status, results = run(*flags, "--check")
    full, printed = results["cases"]["full"], capsys.readouterr()
    turns = re.findall(r"full \d/2, (.*): end-to-end latency", printed.err)
    assert turns == ["umbp memory", crashing, idle, idle, "umbp memory"]
    assert (status, list(full["failed"])) == (1, [refused, crashing])
    assert "ValueError: wrong option" in printed.out
    assert re.findall("(.*) did not restore", printed.out) == [idle]
    assert len({rounds[0]["prompt_tokens"] for rounds in full["samples"].values()}) == 1
    first = full["samples"]["umbp memory"][0]
    assert first["restored_tokens"] == first["cached_tokens"] > 0.9 * first["prompt_tokens"]

    resumed = run(*flags, "--resume")[1]["cases"]["full"]
    assert re.findall(r"full (\d)/2, (.*): end-to", capsys.readouterr().err) == [("2", crashing)]
    assert resumed["samples"]["umbp memory"] == full["samples"]["umbp memory"]
    assert list(resumed["failed"]) == [refused]


def test_agents_under_load_run_beside_any_engine_and_their_file_shows(run, tmp_path, capsys):
    names = "umbp memory", "umbp traced", WINDOWED, "floor"
    flags = f"--connectors={','.join(names)}", "--cases=agents_beyond", "--rounds=1", "--timeline"
    status, results = run(*flags)
    entry, printed = results["cases"]["agents_beyond"], capsys.readouterr().out
    assert (status, entry["failed"], tuple(entry["samples"])) == (0, {}, names)
    assert all(rounds[0]["ended_turns"] > 0 for rounds in entry["samples"].values())
    assert f"agents_beyond, turns/min: umbp memory / {WINDOWED} = " in printed
    assert run(f"--show={tmp_path}/results.json")[0] == 0
    assert f"agents_beyond, TTFT longest: umbp memory / {WINDOWED} = " in capsys.readouterr().out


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
    _, results = run(*flags)
    assert list(results["cases"]["chat"]["samples"]) == ["none", "old"]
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


def test_flags_set_the_rounds_and_lengths_of_restores_and_gaps(run):
    flags = "--connectors=umbp memory", "--restores=2", "--gap-rounds=1", "--output-tokens=5"
    cases = run(*flags, "--tokens=128", "--cases=restore,gaps")[1]["cases"]
    restores, (gaps,) = (cases[one]["samples"]["umbp memory"] for one in ("restore", "gaps"))
    assert [one["restored_cached"] for one in restores] == [136, 136]
    assert [len(gaps[kind]) for kind in ("quiet", "hits", "restores")] == [16 * 4] * 3


def test_saved_samples_open(run, tmp_path, capsys):
    assert run(f"--show={SAMPLES}")[0] == 0
    assert "TTFT p50: umbp memory / SimpleCPUOffload = 0.693" in capsys.readouterr().out
    assert run(f"--show={SAMPLES}", "--check")[0] == 1
    missed = re.findall("^missed: .*", capsys.readouterr().out, re.M)
    assert all("joins runs" in line for line in missed)

    results, path = json.loads(SAMPLES.read_text()), tmp_path / "gaps.json"
    gaps = {"samples": {"umbp memory": [{"quiet": [1], "hits": [2], "restores": [3]}] * 2}}
    results["cases"] = {"restore": results["cases"]["restore"], "gaps": gaps}
    path.write_text(json.dumps(results))
    assert run(f"--show={path}")[0] == 0
    printed = capsys.readouterr().out
    assert "with restores: umbp memory / with hits = 1.500" in printed
    assert "umbp standalone / umbp embedded = 1.3" in printed
    assert "did not restore" not in printed


@pytest.mark.parametrize(
    ("flag", "named"),
    [
        ("--connectors=lmcache:a=1", "'lmcache'"),
        ("--option=lazy_offload", "NAME=JSON"),
        ("--models=gpt", "'gpt'"),
        ("--conversations=1", "--conversations"),
        ("--at-once=0", "--at-once"),
        (f"--also={SAMPLES.parent}", "no package umbp"),
        (f"--show={__file__}", "no results"),
    ],
)
def test_a_wrong_argument_gets_one_line(run, capsys, flag, named):
    with pytest.raises(SystemExit):
        run(flag)
    (line,) = capsys.readouterr().err.splitlines()
    assert named in line


def rounds(*seconds, restored=1, **more):
    same = {"gaps_s": [1], "answer_tokens": 2, "restored_tokens": restored, "warm_up_restored": 1}
    same |= {"prompt_tokens": 200, "cached_tokens": 100, **more}
    return [{"first_s": [[99], [one]], "total_s": one, **same} for one in seconds]


@pytest.mark.parametrize(
    ("case", "ours", "peer", "ratio", "verdict"),
    [
        ("chat", rounds(5, 6, 70), rounds(10, 10, 10), 0.6, "met"),
        ("chat", rounds(9, 21, 27), rounds(10, 20, 30), 0.9, "met"),
        ("chat", rounds(11, 16, 22), rounds(10, 18, 20), 1.1, "missed"),
        ("chat", rounds(5, 9, 9), rounds(10), 0.5, "open"),
        ("chat", rounds(5, 5, 5), rounds(90, 90, 90, restored=0), 0.125, "open"),
        ("agent_shared", rounds(9, 9, 9), rounds(10, 10, 10), 0.9, "met"),
        ("hybrid agent_shared", rounds(10, 10, 10), rounds(10, 10, 10), 1, "missed"),
        ("full", rounds(8, 8, 8), rounds(10, 10, 10), 1.25, "met"),
        ("full_small_pool", rounds(10, 10, 10), rounds(10, 10, 10, restored=0), 1, "missed"),
        ("no_hits", rounds(5, 5, 5), rounds(1, 1, 1), 1.25, "met"),
        ("no_hits", rounds(6, 6, 6), rounds(1, 1, 1), 1.5, "missed"),
    ],
)
def test_a_target_needs_three_rounds_against_the_best_of_working_peers(
    case, ours, peer, ratio, verdict
):
    samples = {"umbp memory": ours, "Offloading:a=1": peer, "LMCache": rounds(20, 40, 40)}
    samples["floor"] = rounds(3, 4, 5, restored=0)
    ratios = targets.ratios({case: {"samples": samples}})
    found = next(one for one in ratios if one.verdict and one.comparison.figure != figures.TURN)
    assert (found.value, found.verdict.partition(",")[0]) == (pytest.approx(ratio), verdict)


def judged(case, figure, samples):
    found = targets.ratios({case: {"samples": samples}})
    (one,) = (one for one in found if one.verdict and one.comparison.figure == figure)
    return round(one.value, 3), one.verdict


@pytest.mark.parametrize("case", ["agent", "agent_shared", "hybrid agent_shared"])
@pytest.mark.parametrize(
    ("loaded_bytes", "expected"),
    [(160, (1.09, "met")), (140, (1.211, "missed")), (20, (2.18, "missed"))],
)
def test_an_agents_limit_is_a_copy_that_hides_the_floors_step(case, loaded_bytes, expected):
    ours = rounds(10.9, 10.9, 10.9, loaded_bytes=loaded_bytes, loads=10, copy_bytes_per_s=2)
    samples = {"umbp memory": ours, "floor": rounds(5, 5, 5, prefill_s=3)}
    assert judged(case, "TTFT p50", samples) == expected


@pytest.mark.parametrize(("gap_s", "verdict"), [(1.02, "met"), (1.03, "missed")])
def test_running_requests_may_be_two_percent_slower_than_with_the_best_peer(gap_s, verdict):
    samples = {"umbp memory": rounds(1, 1, 1, gaps_s=[gap_s]), "Offloading": rounds(9, 9, 9)}
    samples["SimpleCPUOffload"] = rounds(1, 1, 1, gaps_s=[2])
    assert judged("chat", "ITL mean", samples) == (gap_s, verdict)


@pytest.mark.parametrize(("gaps", "verdict"), [(19, "met"), (30, "met"), (31, "missed")])
def test_an_earlier_first_token_wins_only_until_slower_tokens_have_used_it_up(gaps, verdict):
    def answering(first_s, gap_s):
        return rounds(*[first_s] * 3, gaps_s=[gap_s] * gaps, answer_tokens=gaps + 1)

    samples = {"umbp memory": answering(40, 7.5), "Offloading": answering(1, 99)}
    samples["SimpleCPUOffload"] = answering(50, 7)
    assert judged("chat", figures.TURN, samples)[1] == verdict


def test_whole_turns_have_a_target_in_every_load_that_a_peer_runs():
    of_peers = [one for one in targets.TARGETS if one.rivals == targets.PEERS]
    level = {one.case for one in of_peers if (one.figure, one.limit) == (figures.TURN, 1.02)}
    others = {one.case for one in of_peers if one.figure in (figures.TURNS, "restored")}
    assert others == {"restore", *UNDER_LOAD}
    assert level | others == set(plan.SUMMARY["SimpleCPUOffload"])
    assert not [one for one in of_peers if one.figure == "TTFT p50"]


def test_one_round_with_lost_hits_misses_the_target():
    def computing(*tokens):
        return [rounds(1, prompt_tokens=100 + one)[0] for one in tokens]

    samples = {
        "Offloading": computing(100, 100, 100, 300),
        "LMCache": computing(200, 200, 200, 100),
    }
    for last, expected in ((102, (1.02, "met")), (136, (1.36, "missed"))):
        samples["umbp memory"] = computing(90, 90, 90, last)
        assert judged("windows documents", "prefill tokens", samples) == expected


def restores(restored_s, hit_s=1.0, rate=1.0, **more):
    same = {"cold_s": 99, "hit_cached": 8, "restored_cached": 8, "copy_bytes_per_s": rate}
    return [{"restored_s": restored_s, "hit_s": hit_s, **same, **more}] * 3


@pytest.mark.parametrize("floor", ["floor", "none"])
@pytest.mark.parametrize(
    ("loaded_bytes", "ratio", "verdict"),
    [(8, 1.25, "met"), (6, 5 / 3, "missed"), (1, 2.5, "missed")],
)
def test_the_limit_is_the_longer_of_the_fastest_copy_and_the_floors_hit(
    floor, loaded_bytes, ratio, verdict
):
    samples = {
        "umbp memory": restores(5, loaded_bytes=loaded_bytes),
        "umbp traced": restores(1, loaded_bytes=99),
        floor: restores(99, hit_s=2, rate=2),
    }
    ratios = targets.ratios({"restore": {"samples": samples}})
    (found,) = (one for one in ratios if one.rival == "limit")
    assert (found.value, found.verdict) == (pytest.approx(ratio), verdict)


def test_standalone_is_judged_against_embedded():
    samples = {"umbp embedded": restores(10), "umbp standalone": restores(12)}
    assert report.judge({"cases": {"restore": {"samples": samples}}}) == [
        "restore, restored: umbp standalone / umbp embedded = 1.200 (1.20..1.20); "
        "target at most 1.100: missed"
    ]


def test_each_traced_restore_has_the_floors_time_for_the_same_turn(capsys):
    parts = {"arrival": 1, "room": 2, "lookup": 3, "load": 4, "step": 5}
    splits = [{"turn": 1, "user": user, "bytes": size} | parts for user, size in ((0, 8), (2, 1))]
    same = {"gaps_s": [1], "total_s": 1, "gpu_idle_s": None, "copy_bytes_per_s": 1}
    same |= dict.fromkeys(("cached_tokens", "prompt_tokens", "restored_tokens", "preemptions"), 1)
    samples = {
        "umbp traced": [{"first_s": [[99] * 3, [15] * 3], "splits": splits, **same}],
        "floor": [{"first_s": [[99] * 3, [2, 50, 4]], **same}],
    }
    report.print_tables({"cases": {"chat": {"samples": samples}}, "origin": {"commit": None}})
    printed = capsys.readouterr().out
    assert "2 of 3 requests had a load" in printed
    assert "first token 15000.0 ms = arrival 1000.0 + room 2000.0 + lookup 3000.0" in printed
    assert "limit 6000.0 ms (plain copy 4500.0, floor's first token 3000.0)" in printed


@attrs.frozen
class Noting(client.Client):
    """A client that notes its requests. One that is sent ahead ends only after the next one."""

    asked: list = attrs.field(factory=list)

    async def ask(self, prompt, length):
        self.asked.append((len(prompt), length))
        count = len(self.asked)
        while length == 1 and len(self.asked) == count:
            await asyncio.sleep(0)
        return ModelAnswer(len(prompt), tokens=[7] * length, times_s=[length] * length)

    async def counters(self):
        return Counter()


@pytest.mark.parametrize("opens_apart", [False, True])
def test_a_whole_turn_is_the_mean_time_to_the_last_token_of_turns_on_the_clock(
    monkeypatch, opens_apart
):
    class Timed(Noting):
        async def ask(self, prompt, length):
            times_s = [len(prompt) + at**2 for at in range(length)]
            if "request_id" in self.fields and length > 2:  # A turn before the clock has two.
                self.asked.append(times_s[-1])
            return ModelAnswer(len(prompt), tokens=[7] * length, times_s=times_s)

    monkeypatch.setattr(client, "_QUIET_STEPS", 0)
    load = Load(3, 3, 0, (40, 50), (5, 10), (3, 9), pause_s=0, opens_apart=opens_apart)
    timed = Timed(None, "", vocabulary=99)
    sample = asyncio.run(converse(timed, load, "seed"))
    assert len(timed.asked) == (6 if opens_apart else 9)
    assert figures.turn_s(sample) == pytest.approx(sum(timed.asked) / len(timed.asked))


def test_each_question_on_a_document_replaces_the_one_before(monkeypatch):
    monkeypatch.setattr(client, "_QUIET_STEPS", 0)
    load = Load(1, 3, 0, (50, 50), (10, 10), (3, 3), pause_s=0, asks_anew=True)
    noting = Noting(None, "", vocabulary=99)
    asyncio.run(converse(noting, load, "seed"))
    assert noting.asked[1:] == [(50, 3)] * 3


def test_a_timeline_splits_a_first_token_and_names_what_ran_beside_each_step():
    key = "cmpl-seed.1.0-0-abc"

    def step(at_s, tokens, end_s, **more):
        plan = {"tokens": tokens, "decoding": 2, "new": [], "modes": {}} | more
        return [
            ["plan", at_s, at_s + 1, plan, None, None],
            ["launch", at_s + 1, at_s + 3, None, at_s + 2, end_s],
        ]

    rows = [
        ["hash", 11, 13, key, None, None],
        ["add", 16, 16, key, None, None],
        *step(10, 2, 15),
        *step(16, 2, 21, modes={key: "head start"}),
        ["hook update_state_after_alloc", 16.25, 16.5, [key, 64], None, None],
        ["staged", 17.5, 18, 7, None, None],
        ["arrived", 21, 21.5, [7], None, None],
        *step(22, 602, 31, new=[key]),
        ["update", 31, 32, [key], None, None],
        ["job", 33, 34, "store", None, None],
        *step(32, 2, 37),
        *step(38, 2, 42),
    ]
    sample = {"begun_s": 10, "total_s": 99, "first_s": [[99], [25]]}
    found = timeline.summarize(rows, "seed", sample, {"seed.1.0": 10})
    parts = [1e3 * one for one in (25, 1, 2, 3, 0.5, 5.5, 1, 1, 7, 1, 3)]
    assert list(found["first tokens"]["head start"].values()) == [1, *parts]
    assert {kind: row["of ITL"] for kind, row in found["steps"].items()} == {
        "decode": 1250,
        "decode beside a store": 1500,
        "decode beside an overlapped load": 1500,
        "prefill, over 512 tokens": 2500,
    }
    assert found["hooks"] == {"update_state_after_alloc": {"count": 1, "total": 250}}


def test_a_conversation_goes_ahead_without_its_question_and_is_not_timed(monkeypatch):
    monkeypatch.setattr(client, "_QUIET_STEPS", 0)
    load = Load(1, 3, 0, (50, 50), (10, 10), (3, 3), pause_s=0.001, ahead_s=1)
    noting = Noting(None, "", vocabulary=99)
    sample = asyncio.run(asyncio.wait_for(converse(noting, load, "seed"), 60))
    assert noting.asked[1:] == [(50, 3), (53, 1), (63, 3), (66, 1), (76, 3)]
    assert (sample["first_s"], sample["answer_tokens"]) == ([[3]] * 3, 9)
