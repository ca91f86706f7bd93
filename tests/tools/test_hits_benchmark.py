# SPDX-License-Identifier: Apache-2.0
"""The benchmark of hits, on a trace whose right answers are known."""

import json
import random

import pytest

from benchmarks.hits.balancers import Blind
from benchmarks.hits.main import main

pytestmark = pytest.mark.xslow

HEADER = "stream,time_s,duration_s,input,output,back,shared\n"


@pytest.mark.shared
def test_only_an_exclusive_pool_holds_a_cycle_that_is_larger_than_itself(tmp_path):
    """Twelve prompts of 16 blocks take turns. The GPU holds eight of them."""
    trace, results = tmp_path / "trace.csv", tmp_path / "results.json"
    rows = (f"0,{n},0.5,257,1,{12 * (n >= 12)},256\n" for n in range(60))
    trace.write_text(HEADER + "".join(rows))
    options = "--gpu-tokens 2048 --block-tokens 16 --step-tokens 64 --pools 1 4 --connectors "
    options += "umbp umbp-lru offloading simple"
    assert main([str(trace), "--json", str(results), *options.split()]) == 0
    runs = json.loads(results.read_text())["runs"]
    computed = {(run["pool"], run["connector"]): run["computed"] for run in runs}
    for name in ("umbp-lru", "offloading", "simple"):
        assert (computed[1, name], computed[4, name]) == (48 * 257, 48), name
    assert computed[1, "umbp"] < 3 * 257
    assert {(run["stored"], run["loaded"]) for run in runs if run["pool"] == 4} == {(0, 48 * 256)}


@pytest.mark.shared
def test_answers_take_room_and_may_come_back(tmp_path):
    """Twenty conversations take five turns, each with two new blocks and four of answer."""
    trace, results = tmp_path / "trace.csv", tmp_path / "results.json"
    rows = (
        f"0,{n},0.5,{33 + n // 20 * 96},64,{20 * (n >= 20)},{max(0, 33 + (n // 20 - 1) * 96)}\n"
        for n in range(100)
    )
    trace.write_text(HEADER + "".join(rows))
    options = "--gpu-tokens 1024 --block-tokens 16 --step-tokens 64 --pools 20 --answers-back 1 0 "
    options += "--thinking-tokens 32 --connectors umbp offloading"
    assert main([str(trace), "--json", str(results), *options.split()]) == 0
    runs = {
        (one["answers_back"], one["connector"]): one
        for one in json.loads(results.read_text())["runs"]
    }
    computed = {case: run["computed"] / 80 for case, run in runs.items()}
    assert computed.pop((1, "umbp")) == 33
    assert set(computed.values()) == {97}
    # These answers take half of the pool, and a new pool stores answers until it has filled.
    assert runs[0, "umbp"]["stored"] - runs[0, "offloading"]["stored"] == 80 * 96


@pytest.mark.shared
def test_a_system_prompt_or_samples_leave_the_lead_over_lru(tmp_path):
    """Every fourth request is a turn of one of twelve chats. The pool has room for these alone."""
    trace, results = tmp_path / "trace.csv", tmp_path / "results.json"
    rows = []
    for n in range(480):
        turn = n // 48 * (n % 4 == 0)
        shared = 96 + 16 * turn if turn else 0
        rows.append(f"0,{n},3,{113 + 16 * turn + n % 4 * 80},1,{48 * bool(turn)},{shared}\n")
    trace.write_text(HEADER + "".join(rows))
    options = "--gpu-tokens 2048 --block-tokens 16 --step-tokens 512 --pools 2 "
    options += "--connectors umbp umbp-lru "
    prompts, leads = [], []
    for flags in ("", "--system-tokens 512", "--samples 2"):
        assert main([str(trace), "--json", str(results), *(options + flags).split()]) == 0
        ours, lru = json.loads(results.read_text())["runs"]
        prompts.append(ours["prompt"])
        leads.append(lru["computed"] - ours["computed"])
    assert prompts == pytest.approx([prompts[0], prompts[0] + 384 * 512, 2 * prompts[0]], rel=0.01)
    assert min(leads) > 0.8 * leads[0] > 8000, leads


@pytest.mark.shared
def test_a_shared_pool_behind_a_balancer_hits_like_private_pools_behind_a_router(tmp_path):
    """Twelve chats take five turns of 64 new tokens. The pools hold them only once."""
    trace, results = tmp_path / "trace.csv", tmp_path / "results.json"
    order = [chat for turn in range(5) for chat in random.Random(turn).sample(range(12), 12)]
    rows = []
    for at, chat in enumerate(order):
        back = order[:at][::-1].index(chat) + 1 if at >= 12 else 0
        tokens = 1025 + at // 12 * 64
        rows.append(f"0,{at},0.5,{tokens},1,{back},{tokens - 65 if back else 0}\n")
    trace.write_text(HEADER + "".join(rows))
    options = "--engines 3 --gpu-tokens 2688 --block-tokens 16 --step-tokens 512 --pools 2"
    assert main([str(trace), "--json", str(results), *options.split()]) == 0
    runs = json.loads(results.read_text())["runs"]
    computed = {(run["connector"], run["balancer"]): run["computed"] for run in runs}
    assert computed.pop(("umbp", "blind")) > 4 * 48 * 65
    assert computed == {("offloading", "sticky"): 48 * 65, ("umbp-shared", "blind"): 48 * 65}


def test_the_balancer_takes_the_engine_with_the_fewest_requests_and_else_each_in_turn():
    choose = Blind()
    assert [choose(None, [1, 1, 1]) for _ in range(4)] == [0, 1, 2, 0]
    assert [choose(None, [2, 3, 1]) for _ in range(3)] == [2, 2, 2]


@pytest.mark.parametrize(
    ("content", "message"),
    [("", "has no requests"), ("a,b\n1,2\n", "line 2"), (HEADER + "0,0,0,9,1,3,0\n", "back is 3")],
)
def test_a_bad_trace_gets_one_line(tmp_path, capsys, content, message):
    (trace := tmp_path / "trace.csv").write_text(content)
    with pytest.raises(SystemExit):
        main([str(trace)])
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line
