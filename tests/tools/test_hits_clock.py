# SPDX-License-Identifier: Apache-2.0
"""The clock of the benchmark of hits: its arithmetic, its file, its verdict, and small runs."""

import json
import subprocess
import sys
from pathlib import Path

import attrs
import pytest

from benchmarks.hits.clock import results, samples
from benchmarks.hits.clock.cases import Contender, Load
from benchmarks.hits.clock.jobs import Blocks, Figures, Job
from benchmarks.hits.clock.results import Key, Result
from benchmarks.hits.clock.times import TIMES
from benchmarks.hits.main import main
from benchmarks.hits.trace import Turn
from lab.releases import vllm_is_before

HEADER = "stream,time_s,duration_s,input,output,back,shared\n"
LLAMA = TIMES["llama"]
LARGE = Blocks(100, 100, stand_for_small=True, context_tokens=1000)
LOAD = Load("trace.csv", "llama", 1, 1_000_000, 2048, 900, 2400, 2.0, 32)


def job_of(tokens, shared=0, answer=1, arrived_s=0.0, **times):
    turn = Turn(0, 0, tokens, [], shared_tokens=shared, answer_tokens=answer)
    return Job(0, turn, arrived_s, **times)


def result_of(text, turns, seed=1, load=LOAD):
    return Result(Key(load, Contender.parse(text), seed), Figures(turns, 1.5, 1.0, 2.0, 3.0, 0.5))


def write_trace(folder, first, added, answer, pause_s=0, turns=200):
    """Writes two equal conversations. Each prompt has the last one, and ``added`` more tokens."""
    rows = (
        f"{stream},{pause_s},0,{first + n * added},{answer},{int(n > 0)},"
        f"{(first + (n - 1) * added) * (n > 0)}\n"
        for stream in range(2)
        for n in range(turns)
    )
    (trace := folder / "trace.csv").write_text(HEADER + "".join(rows))
    return trace


def run(folder, trace, options):
    """Returns the exit status, and the figures of each contender."""
    path = folder / "runs.json"
    status = main([str(trace), "--clock", "--seeds", "1", "--json", str(path), *options.split()])
    return status, {str(key.contender): one.figures for key, one in results.read(path).items()}


def test_a_prefill_takes_the_same_time_in_any_chunks_and_more_after_a_long_prefix():
    whole_s = LLAMA.prefill_s(0, 100_000)
    assert LLAMA.prefill_s(0, 8192) + LLAMA.prefill_s(8192, 100_000) == pytest.approx(whole_s)
    assert whole_s == pytest.approx(100_000 * 21.2e-6 + 100_000**2 / 2 * 0.8e-9, rel=0.01)


def test_a_whole_hit_also_covers_the_last_part_of_a_block_that_stands_for_small_ones():
    assert job_of(400, shared=370).compute(300, 400, LARGE) == (370, 400)
    assert job_of(400, shared=370).compute(200, 400, LARGE) == (200, 400)
    real = attrs.evolve(LARGE, stand_for_small=False)
    assert job_of(400, shared=370).compute(300, 400, real) == (300, 400)


def test_a_miss_is_computed_whole_in_all_its_chunks():
    job = job_of(400, shared=370)
    assert [job.compute(n, n + 100, LARGE) for n in (0, 100, 200, 300)][-1] == (300, 400)
    assert job.computed == 400


def test_an_answer_is_no_prefill_until_a_preemption_has_lost_it():
    job = job_of(250, answer=200)
    job.compute(0, 250, LARGE)
    job.compute(250, 330, LARGE)
    assert job.computed == 250
    assert job.compute(100, 331, LARGE) == (100, 330)


@pytest.mark.parametrize(
    ("blocks", "answer", "stops"),
    [
        (LARGE, 1, [251]),
        (LARGE, 190, [251, 300, 301, 400, 401]),
        (Blocks(100, 20, False, 1000), 95, [251, 300, 301, 340]),
        (Blocks(100, 100, True, 300), 500, [251, 300]),
    ],
)
def test_the_scheduler_sees_an_answer_wherever_it_completes_a_block(blocks, answer, stops):
    job = job_of(250, answer=answer)
    job.begin_answer(7.0, blocks)
    assert (job.first_s, list(job.stops)) == (7.0, stops)


def test_figures_leave_out_the_warm_up_and_count_a_turn_that_still_waits():
    jobs = [
        job_of(100, arrived_s=0, first_s=50, ended_s=55, computed=100),
        job_of(100, arrived_s=58, first_s=62, ended_s=70, computed=20),
        job_of(300, arrived_s=70, first_s=72, ended_s=80, computed=20),
        job_of(100, arrived_s=90),
    ]
    assert attrs.astuple(Figures.of(jobs, 60, 120, 2)) == pytest.approx((1, 12, 4, 24.8, 30, 0.1))


def test_the_times_are_as_near_to_those_of_the_h200_as_the_manual_says():
    ratios = {}
    for model, _, one in samples.compare(samples.SAMPLES):
        ratios.setdefault((model, one.what), []).append(one.ratio)
    manual = (Path(__file__).parents[2] / "benchmarks/README.md").read_text()
    manual = manual.partition("| time | Llama-3.1-8B | Qwen3.5-9B | Gemma 3 4B |")[2]
    assert len(ratios) == 12
    for (model, what), some in ratios.items():
        spread = " to ".join(dict.fromkeys(f"{one:.2f}" for one in (min(some), max(some))))
        row = next(line for line in manual.splitlines() if line.startswith(f"| {what} |"))
        column = 2 + ("Llama-3.1-8B", "Qwen3.5-9B", "Gemma-3-4B").index(model)
        assert row.split("|")[column].strip() == spread, (model, what)


@pytest.mark.parametrize(
    ("runs", "status"),
    [
        ({"umbp": 9.8, "simple": 10}, 0),
        ({"umbp": 20, "umbp-plain": 9.6, "simple": 5, "offloading": 10}, 1),
        ({"umbp": 9, "simple": 9, "simple+window": 20, "simple-lazy": 20}, 0),
        ({"umbp-embedded": 9, "store": 10}, 1),
        ({"umbp": 9, "lmcache": 10}, 1),
        ({"umbp": 9, "lmcache": 9, "lmcache-tuned": 20, "store-lazy": 20}, 0),
        ({"umbp": 9, "umbp+sticky": 20, "simple+sticky": 20}, 0),
        ({"umbp-shared": 9, "simple+sticky": 20}, 1),
    ],
)
def test_each_backend_has_to_keep_up_with_each_peer_that_has_its_defaults(runs, status):
    assert results.verdict([result_of(*one) for one in runs.items()]) == status


@pytest.mark.parametrize(("turns", "status"), [(9.8, 0), (9.6, 1)])
def test_a_disk_has_to_keep_up_with_the_same_pool_without_one(turns, status):
    assert results.verdict([result_of("umbp", 10), result_of("umbp+disk=8:1:5", turns)]) == status


def test_the_verdict_compares_only_equal_loads_and_seeds():
    other = attrs.evolve(LOAD, agents=16)
    runs = [result_of("umbp", 10), result_of("simple", 8), result_of("simple", 30, seed=2)]
    (pair,) = results.pairs([*runs, result_of("offloading", 30, load=other)])
    assert pair.ratio == 1.25


def test_runs_in_the_file_are_not_repeated(tmp_path, capsys):
    """The trace does not exist, so no run can start."""
    path = tmp_path / "runs.json"
    for text, turns in (("umbp", 1), ("simple+seqs=4+window", 30), ("umbp", 9), ("simple", 10)):
        results.add(path, result_of(text, turns))
    options = "--agents 32 --connectors umbp simple simple+window+seqs=4"
    status, figures = run(tmp_path, tmp_path / "trace.csv", options)
    assert (status, len(figures)) == (1, 3)
    assert "LOST 0.90 (llama, 1 x 32 agents: umbp / simple)" in capsys.readouterr().out
    for flags in ("--again", "--seconds 60"):
        with pytest.raises(SystemExit):
            run(tmp_path, tmp_path / "trace.csv", f"--agents 32 --connectors umbp {flags}")
        assert "cannot read" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--agents 0", "--agents has 0"),
        ("--seconds 0", "--seconds is 0"),
        ("--pools nan", "--pools has nan"),
        ("--block-tokens 100", "multiple of 16"),
        ("--connectors mooncake", "'mooncake'"),
        ("--connectors simple+seqs=0", "+seqs=0"),
        ("--connectors umbp+disk=8:0:5", "+disk=8:1:5"),
        ("--connectors umbp-shared+disk=8:1:5", "+disk=SIZE:WRITE:READ with umbp"),
        ("--connectors lmcache-tuned --family gemma3", "omit --family"),
        ("--connectors umbp --gpu-tokens 20000", "raise --gpu-tokens"),
        ("--json {trace}", "name a new file"),
    ],
)
def test_bad_input_gets_one_line(tmp_path, capsys, options, message):
    trace = write_trace(tmp_path, 50_000, 0, 1, turns=1)
    with pytest.raises(SystemExit):
        main([str(trace), "--clock", *options.format(trace=trace).split()])
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.slow
@pytest.mark.shared
def test_a_lone_agent_waits_for_its_prefill_its_answer_and_its_pause(tmp_path):
    trace = write_trace(tmp_path, 20_000, 0, 101, pause_s=2)
    trace.write_text(trace.read_text().replace(",1,20000\n", ",0,0\n"))
    options = "--agents 1 --warm-up 0 --seconds 120 --connectors simple"
    (figures,) = run(tmp_path, trace, options)[1].values()
    ttft_s = 0.003 + 3 * LLAMA.step_s + LLAMA.prefill_s(0, 20_000)
    turn_s = ttft_s + 100 * LLAMA.decode_s(1, 20_050) + 2
    assert (figures.ttft_p50_s, figures.computed_share) == pytest.approx((ttft_s, 1), abs=1e-4)
    assert figures.turns_a_minute == (120 + 2) // turn_s / 2


@pytest.mark.slow
@pytest.mark.shared
def test_a_miss_lengthens_the_queue(tmp_path):
    """Eight agents never pause. The GPU holds two of them, and the pool five or all."""
    trace = write_trace(tmp_path, 20_480, 0, 20)
    options = "--agents 8 --gpu-tokens 49152 --warm-up 10 --seconds 15 --connectors"
    status, small = run(tmp_path, trace, f"{options} umbp simple --pools 2.25")
    _, large = run(tmp_path, trace, f"{options} simple --pools 8")
    assert status == 0
    assert small["simple"].computed_share > 0.9 > 0.5 > small["umbp"].computed_share
    assert small["simple"].ttft_p50_s > 3 * large["simple"].ttft_p50_s
    # Each load takes its time on the link, and two requests decode at once.
    turn_s = LLAMA.copy_s(18_432) + 20 * LLAMA.decode_s(1, 20_480)
    assert 60 / turn_s < large["simple"].turns_a_minute < 2 * 60 / turn_s


@pytest.mark.slow
@pytest.mark.shared
def test_vllm_alone_has_only_the_hits_of_its_gpu(tmp_path):
    """The GPU holds two agents, and a pool would hold all."""
    trace = write_trace(tmp_path, 20_480, 0, 20)
    options = "--gpu-tokens 49152 --pools 8 --warm-up 10 --seconds 15 --connectors none --agents"
    few, many = (run(tmp_path, trace, f"{options} {agents}")[1]["none"] for agents in (2, 8))
    assert few.computed_share < 0.15
    assert many.computed_share > 0.9


@pytest.mark.slow
@pytest.mark.shared
def test_a_disk_keeps_to_its_rates_and_never_costs_turns(tmp_path):
    """The GPU holds two of eight agents, and the pool three."""
    trace = write_trace(tmp_path, 20_480, 0, 20, pause_s=8)
    disks = "0.001:50", "5:0.01", "5:8", "5:50:1", "5:50:0"
    names = ["umbp", *(f"umbp+disk=16:{one}" for one in disks)]
    options = "--agents 8 --gpu-tokens 49152 --pools 1.25 --warm-up 20 --seconds 40 --connectors "
    _, figures = run(tmp_path, trace, options + " ".join(names))
    none, starved, unreadable, slow, fast, spent = (figures[name] for name in names)
    for useless in (starved, unreadable, spent):
        assert useless.computed_share == pytest.approx(none.computed_share, rel=0.15)
        assert useless.turns_a_minute >= 0.97 * none.turns_a_minute
    assert fast.computed_share < 0.01 < 0.2 < none.computed_share
    read_s = 18_432 * LLAMA.token_bytes / 8e9
    assert fast.ttft_p90_s < read_s < slow.ttft_p90_s
    notes = {str(k.contender): one.notes for k, one in results.read(tmp_path / "runs.json").items()}
    assert notes[names[1]]["written_gb_per_s"] == notes[names[-1]]["written_gb_per_s"] == 0


@pytest.mark.xslow
@pytest.mark.shared
def test_a_shared_pool_needs_no_router(tmp_path):
    trace = write_trace(tmp_path, 20_000, 2048, 20, pause_s=1, turns=40)
    options = "--engines 3 --agents 2 --gpu-tokens 250000 --warm-up 10 --seconds 20 --connectors "
    _, figures = run(tmp_path, trace, options + "umbp-shared simple umbp-plain+sticky")
    shared, blind, routed = (one.computed_share for one in figures.values())
    assert shared == pytest.approx(routed, rel=0.3)
    assert blind > 1.5 * shared


@pytest.mark.xslow
@pytest.mark.shared
@pytest.mark.skipif(vllm_is_before(0, 36), reason="the families are planned with vLLM 0.36")
@pytest.mark.parametrize("family", ["qwen3.5", "kimi-linear", "gemma3"])
def test_a_family_restores_what_its_gpu_has_lost(tmp_path, family):
    trace, path = write_trace(tmp_path, 30_000, 300, 200, pause_s=1), tmp_path / "runs.json"
    options = f"--clock --family {family} --agents 8 --seeds 1 --gpu-tokens 200000 --pools 8 "
    options += f"--warm-up 100 --seconds 40 --json {path} --connectors umbp umbp-shared"
    script = Path(__file__).parents[2] / "benchmarks/hits"
    subprocess.run([sys.executable, script, trace, *options.split()], check=True)
    shares = [one["figures"]["computed_share"] for one in json.loads(path.read_text())["runs"]]
    assert len(shares) == 2
    assert 0 < min(shares) <= max(shares) < 0.15
