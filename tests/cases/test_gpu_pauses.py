# SPDX-License-Identifier: Apache-2.0
"""A pause of the GPU's copies costs hits and time, and no more."""

import pytest
from soak.engine import ScenarioEngine, open_world
from soak.models import model_of
from soak.scenario import Scenario

from lab.sim.audit import Audit
from lab.sim.memory import OracleError, RankMemory
from lab.sim.models import EngineOptions, ModelKind
from umbp.fsm import effects

pytestmark = [pytest.mark.shared, pytest.mark.usefixtures("quiet_simulation")]

TIMEOUT_S = 0.4
PAUSE_S = 18.2 * TIMEOUT_S
PROMPT = list(range(41))


def with_stored_prompt(**options):
    options = EngineOptions(num_blocks=100, max_tokens=64, stall_limit_ms=8000, **options)
    scenario = Scenario(options=options)
    engine = ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))
    for _ in range(2):  # The first load only measures, and does not overlap.
        engine.add(PROMPT, 1)
        engine.drain()
        engine.forget()
    return engine


def step_for(engine, seconds):
    end_s = engine.world.clock.now() + seconds
    while engine.world.clock.now() < end_s and not engine.stopped:
        engine.step()
        engine.world.clock.advance(TIMEOUT_S / 8)


def restore_during_a_pause(engine):
    """Its request has a long answer, so it still reads KV when the pause ends."""
    pause = engine.site.pools[-1].pause
    pause.begin(PAUSE_S)
    request = engine.add(PROMPT, 20)
    step_for(engine, 2 * TIMEOUT_S)
    engine.add(list(range(100, 141)), 20)
    step_for(engine, TIMEOUT_S)
    engine.world.clock.advance(PAUSE_S - 3.5 * TIMEOUT_S)
    step_for(engine, TIMEOUT_S)
    engine.drain()
    assert not pause.is_on
    assert not engine.stopped
    assert request.received == 20


def assert_hits_return(engine):
    before = engine.counters()["tokens_restored"]
    engine.forget()
    engine.add(PROMPT, 1)
    engine.drain()
    assert engine.counters()["tokens_restored"] > before
    engine.close()


@pytest.mark.parametrize("kind", ModelKind)
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_late_load_keeps_its_blocks_and_hits_return(kind, ranks):
    engine = with_stored_prompt(kind=kind, ranks=ranks)
    restore_during_a_pause(engine)
    assert engine.counters()["loads_stalled"] == 1
    assert_hits_return(engine)


@pytest.mark.parametrize(
    "options",
    [{"load_async": False}, {"keep_load_failure_policy": True}, {"load_overlap": True}],
    ids=["sync", "fail", "overlap"],
)
def test_a_load_that_cannot_be_given_up_waits(options):
    engine = with_stored_prompt(**options)
    restore_during_a_pause(engine)
    assert (engine.counters()["loads_settled"], engine.counters()["loads_failed"]) == (2, 0)
    assert_hits_return(engine)


def test_without_the_stalls_pin_a_request_reads_wrong_kv(monkeypatch):
    engine = with_stored_prompt()
    monkeypatch.setattr(effects, "_pin_load", lambda *_: None)
    # These checks of the simulator would object before any KV is wrong.
    monkeypatch.setattr(Audit, "_check_references", lambda _: None)
    for name in ("begin_load", "end_load"):
        monkeypatch.setattr(RankMemory, name, lambda *_: None)
    with pytest.raises(OracleError, match="is not the KV of tokens"):
        restore_during_a_pause(engine)
