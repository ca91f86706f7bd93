# SPDX-License-Identifier: Apache-2.0
"""The agents under load of ``benchmarks/serve``: their sizes, their clock and their verdicts."""

import asyncio
import itertools
import statistics
from collections import Counter
from types import SimpleNamespace

import attrs
import pytest

from benchmarks.serve import client, engines, figures, rounds, targets
from benchmarks.serve.agents import AgentLoad, agent_turns
from benchmarks.serve.cases import UNDER_LOAD
from benchmarks.serve.engines import OURS, SHARED, WINDOWED, Pool
from benchmarks.serve.load import Turn
from benchmarks.serve.main import make_parser
from benchmarks.serve.plan import plan
from benchmarks.serve.servers import flags
from umbp.check.client import ModelAnswer


def turns_of(load, seed, number, count):
    return list(itertools.islice(agent_turns(load, seed, number, 99), count))


def test_every_engine_gets_the_same_agents_and_each_round_others():
    load = AgentLoad(2)
    assert turns_of(load, "a", 0, 9) == turns_of(load, "a", 0, 9)
    questions = [
        turns_of(load, *one, 1)[0].question[:16] for one in itertools.product("ab", (0, 1))
    ]
    assert len(set(map(tuple, questions))) == 4


def test_agents_have_the_means_and_the_tails_of_the_traces():
    load, prompts, turns = AgentLoad(40), [], []
    for number in range(load.conversations):
        length = 0
        for turn in turns_of(load, "seed", number, 100):
            length = (length if turn.kept_tokens is None else 0) + len(turn.question)
            prompts.append(length * load.prompt_scale)
            length += turn.answer_tokens
            assert length <= load.max_tokens
            turns.append(turn)
    pauses_s = [turn.pause_s * load.time_scale for turn in turns]
    means = (
        statistics.fmean(prompts),
        statistics.fmean(turn.answer_tokens * load.answer_scale for turn in turns),
        statistics.fmean(turn.kept_tokens == 0 for turn in turns),
        statistics.fmean(pauses_s),
        statistics.median(pauses_s),
    )
    assert means == pytest.approx((101_000, 436, 0.033, 46, 10), rel=0.12)
    deciles = statistics.quantiles(prompts, n=10)
    assert deciles[-1] > 3 * deciles[0]


def test_three_sizes_lie_below_around_and_beyond_the_memory_of_one_server():
    ((start,),) = plan(
        make_parser().parse_args([f"--cases={','.join(UNDER_LOAD)}", "--connectors=none"])
    )
    pool, both = start.memory.pool_tokens, start.memory.pool_tokens + start.memory.kv_tokens
    for seed in "abc":
        below, around, beyond = (
            sum(len(turns_of(case.load, seed, n, 1)[0].question) for n in range(agents))
            for case, agents in zip(start.cases, UNDER_LOAD.values(), strict=True)
        )
        assert below < pool < around < both < beyond


def test_only_the_peer_gets_its_flag_of_vllm(tmp_path):
    arguments = make_parser().parse_args([f"--connectors={OURS},{WINDOWED}:lazy_offload=true"])
    ((ours, peer),), pool = plan(arguments), Pool(1, tmp_path, 0)
    window = {"--cache-aware-admission-window=256", "--cache-aware-admission-threshold=0"}
    assert window.isdisjoint(flags(ours, pool, arguments))
    assert window.issubset(flags(peer, pool, arguments))
    options = peer.engine.transfer_config(pool)["kv_connector_extra_config"]
    assert options == {"cpu_bytes_to_use": 1, "lazy_offload": True}


@attrs.frozen
class Scripted(client.Client):
    """A token takes a second, after as many seconds as the prompt's last token says."""

    clock: SimpleNamespace = attrs.field(factory=lambda: SimpleNamespace(now_s=0))
    prompts: list = attrs.field(factory=list)

    async def ask(self, prompt, length):
        self.prompts.append(prompt)
        times_s = [prompt[-1] + at for at in range(length)]
        self.clock.now_s += times_s[-1]
        return ModelAnswer(len(prompt), len(prompt) - 1, [7] * length, times_s)

    async def counters(self):
        return Counter()


def test_a_round_counts_answers_on_the_clock_and_every_wait_that_reaches_into_it(monkeypatch):
    turns = [
        Turn([50], 1, 0),  # The conversation so far.
        Turn([2], 2, 1),  # From second 1 to 4, before the clock.
        Turn([8], 3, 1),  # From 5 to 15.
        Turn([3], 2, 1, kept_tokens=0),  # From 16 to 20.
        Turn([40], 2, 9),  # From 29, which is a second before the end.
        Turn([1], 2, 0),
    ]
    scripted = Scripted(None, "", vocabulary=99)

    async def sleep(seconds):
        scripted.clock.now_s += seconds

    monkeypatch.setattr(client, "_QUIET_STEPS", 0)
    monkeypatch.setattr(rounds, "agent_turns", lambda *_: iter(turns))
    monkeypatch.setattr(rounds, "time", SimpleNamespace(monotonic=lambda: scripted.clock.now_s))
    monkeypatch.setattr(rounds, "asyncio", SimpleNamespace(gather=asyncio.gather, sleep=sleep))
    sample = asyncio.run(rounds.keep_busy(scripted, AgentLoad(1, lead_s=10, timed_s=20), "seed"))
    assert scripted.prompts[2:] == [[50, 7, 2], [50, 7, 2, 7, 7, 8], [3], [3, 7, 7, 40]]
    found = {one: figures.FIGURES[one](sample) for one in figures.figures_of("agents_around")}
    assert found == pytest.approx(
        {
            "turns/min": 6,
            "TTFT p50": 8e3,
            "TTFT p90": 40e3,
            "TTFT longest": 40e3,
            "computed %": 100 * 3 / 11,
            "end-to-end latency": 1e3 * (10 + 4 + 41) / 3,
            "ITL mean": 1e3,
            "lone step": 1e3,
            "preempted": 0,
        }
    )


def serving(*turns):
    return [
        {"ended_turns": one, "total_s": 60, "first_s": [[1]], "restored_tokens": 1}
        | {"turn_s": 1, "gap_s": 1}
        for one in turns
    ]


@pytest.mark.parametrize(
    ("case", "ours", "ratio", "verdict"),
    [
        ("agents_below", (98, 196, 294), 0.98, "met"),
        ("agents_below", (96, 192, 288), 0.96, "missed"),
        ("agents_around", (100, 200, 300), 1, "missed"),
        ("agents_beyond", (110, 180, 330), 1.1, "met"),  # Its median is lower, with two wins.
        ("agents_beyond", (90, 220, 270), 0.9, "missed"),
    ],
)
@pytest.mark.parametrize("engine", [OURS, SHARED])
def test_turns_are_judged_round_by_round_against_the_best_peer(engine, case, ours, ratio, verdict):
    samples = {engine: serving(*ours), WINDOWED: serving(100, 200, 300)}
    samples["SimpleCPUOffload"] = serving(50, 250, 100)
    found = targets.ratios({case: {"samples": samples}})
    (one,) = (one for one in found if one.verdict and one.comparison.figure == figures.TURNS)
    assert (one.rival, one.value, one.verdict) == (WINDOWED, pytest.approx(ratio), verdict)


def test_no_turn_is_no_lead_over_no_turn():
    samples = {OURS: serving(0, 0, 0), WINDOWED: serving(0, 0, 0)}
    found = targets.ratios({"agents_beyond": {"samples": samples}})
    assert {one.verdict for one in found} == {"", "missed"}


@pytest.mark.xslow
def test_the_peer_gets_the_window_where_vllm_has_it():
    pytest.importorskip("vllm")
    from lab.releases import vllm_is_before

    assert engines.is_installed(WINDOWED) is not vllm_is_before(0, 34)
