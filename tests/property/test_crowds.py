# SPDX-License-Identifier: Apache-2.0
"""No class of requests waits over twice as long as with vLLM alone, plus a few steps."""

from pathlib import Path

import attrs
import pytest
from soak.crowds import CHATS, CrowdEngine
from soak.generator import draw_crowd
from soak.runner import check, with_folders
from soak.scenario import Scenario
from soak.traffic import TOKENS_MAX, Crowd

from lab.sim.options import EngineOptions
from lab.waiting import Waited, Waits, harm
from umbp.fsm import waits
from umbp.trace.replay import play

pytestmark = pytest.mark.usefixtures("quiet_simulation")

BATCH = Crowd(chats=48, burst=8, pause=3, flood_clients=4, flood_tokens=30)
TINY = Crowd(burst=8, pause=6, answer_tokens=60)
CROWDS = {
    "a batch job": BATCH,
    "a batch job and retries": attrs.evolve(BATCH, patience=30),
    "tiny requests": TINY,
    "less urgent tiny requests": attrs.evolve(TINY, is_flood_less_urgent=True),
    "a stream that the GPU has cached": attrs.evolve(
        TINY, burst=1, kept_percent=25, flood_clients=4, flood_tokens=20, system_tokens=96
    ),
}
GIVES_WAY = "a lost prefix gives way for a limited time"


def scenario_of(crowd, **options):
    sizes = {"max_tokens": TOKENS_MAX, "step_tokens": 48, "max_requests": 32}
    options = EngineOptions(has_priorities=crowd.is_flood_less_urgent, **sizes, **options)
    return Scenario(options=options, step_s=0.1, crowd=crowd)


@pytest.mark.parametrize(
    ("seconds", "steps", "is_harmed"),
    [(20.5, 205, False), (20.6, 100, True), (13, 206, True), (12, 900, False)],
)
def test_the_limit_holds_in_seconds_and_in_steps_that_take_longer(seconds, steps, is_harmed):
    alone = Waits.of([Waited(10, 100)])
    for ours in (Waits(seconds, 0, steps, 0), Waits(0, seconds, 0, steps)):
        assert (harm(ours, alone) > 1) == is_harmed


@pytest.mark.slow
@pytest.mark.parametrize("name", CROWDS)
def test_chats_keep_their_turn_beside(name):
    assert not check(scenario_of(CROWDS[name])).vllm_hangs


@pytest.mark.slow
def test_drawn_crowds_do_no_harm_and_reach_the_wait():
    outcomes = [check(draw_crowd(seed)) for seed in range(6)]
    assert sum(bool(one.judged.get(GIVES_WAY)) for one in outcomes) >= 3


@pytest.mark.slow
def test_a_replay_checks_who_gives_way(monkeypatch):
    crowd = attrs.evolve(BATCH, kept_percent=50, chats=16)
    with with_folders(scenario_of(crowd, trace_bytes=1 << 26)) as scenario:
        assert CrowdEngine(scenario, has_umbp=True).serve()[CHATS].mean_s
        (file,) = Path(scenario.options.report_dir).rglob("*.trace.jsonl")
        lines = file.read_text().splitlines()
    assert any('"wait":"lost_prefix"' in one for one in lines)
    assert not any(one.difference for one in play(lines, "the trace"))
    monkeypatch.setattr(waits, "_may_take_turn", lambda *_: False)
    assert any(one.difference for one in play(lines, "the trace"))
