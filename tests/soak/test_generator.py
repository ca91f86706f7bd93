# SPDX-License-Identifier: Apache-2.0
"""The generator draws everything that the simulator has, and its scenarios are what they say."""

from collections import Counter

import attrs
import pytest

from lab.releases import vllm_is_before
from lab.sim.engine import NoProgress
from lab.sim.models import EngineOptions, ModelKind, Sibling
from soak.actions import apply
from soak.engine import ScenarioEngine, open_world
from soak.generator import ACTIONS, draw, draw_comparison, draw_lossless, draw_rare, with_store
from soak.models import model_of, why_impossible
from soak.pairs import ROWS, draw_pairs, families
from soak.patches import counting_patches
from soak.runner import calm_down, run
from soak.scenario import Action, ActionKind, Feature, Scenario, changed_fields
from soak.traffic import Traffic
from soak.watcher import Watcher
from umbp.connector.vllm_compat.scheduler import VllmScheduler

pytestmark = [pytest.mark.slow, pytest.mark.shared, pytest.mark.usefixtures("quiet_simulation")]

NAMES = {kind.__name__: kind for kind in (Scenario, EngineOptions, ModelKind, Sibling, Traffic)}


@pytest.fixture(scope="module")
def drawn():
    return [draw(seed, is_quick=True) for seed in range(100)]


def open_engine(features="", **options):
    scenario = Scenario(options=EngineOptions(**options), features=features)
    return ScenarioEngine(scenario, open_world(scenario, model_of(scenario)))


def test_every_option_feature_and_action_is_drawn(drawn):
    # The first family's scenarios have all traits but those of windows.
    names, with_pairs = families(is_quick=True), list(drawn)
    for row in range(len(ROWS)):
        seeds = (row * len(names) + at for at in (0, names.index("window")))
        with_pairs += (draw_pairs(seed, row, is_quick=True) for seed in seeds)
    left_out = set(attrs.fields_dict(EngineOptions)).difference(
        *(changed_fields(one.options) for one in with_pairs)
    )
    old = {"hash_lookahead_tokens"} if vllm_is_before(0, 34) else set()
    old |= {"checkpoint_tokens", "aligned_tokens"} if vllm_is_before(0, 36) else set()
    # A quick draw has no real pools, and only ``draw_rare`` has a drafter's window. The runner
    # makes the directory for reports.
    assert left_out == {"real_pool", "has_draft_window", "report_dir", *old}
    assert {one.options.kind for one in drawn} == set(ModelKind)
    with_pairs.append(with_store(drawn[0]))
    assert {action.kind for one in with_pairs for action in one.actions} == set(ActionKind)
    for feature in Feature:
        assert {feature in one.features for one in drawn} == {False, True}
    assert all(ACTIONS[0] <= len(one.actions) <= ACTIONS[1] for one in drawn)
    assert {why_impossible(one) for one in drawn} == {None}


def test_the_repr_of_a_scenario_makes_an_equal_one(drawn):
    for scenario in (*drawn, draw_comparison(1)):
        assert eval(repr(scenario), dict(NAMES)) == scenario


def test_nothing_fails_in_about_a_third_of_the_scenarios(drawn):
    calm = [one for one in drawn if one.is_fault_free]
    assert 25 <= len(calm) <= 45
    assert {one.copies_keep_up for one in calm} == {False, True}
    for scenario in calm[:6]:
        counters = run(attrs.evolve(scenario, actions=scenario.actions[:20])).counters
        names = ("loads_failed", "stores_failed", "leases_stalled", "epochs_raised")
        assert [name for name in names if counters[name]] == []


def test_a_lossless_draw_checks_most_of_its_prompts():
    drawn = [draw_lossless(seed, is_quick=True) for seed in range(30)]
    assert all(one.loses_nothing for one in drawn)
    outcomes = [run(attrs.evolve(one, actions=one.actions[:20])) for one in drawn[:5]]
    judged = sum(one.judged["nothing is lost"] for one in outcomes)
    assert judged > sum(one.requests for one in outcomes) / 2


@pytest.mark.skipif(vllm_is_before(0, 36), reason="the seeds are for this release")
@pytest.mark.parametrize(
    ("seed", "purpose"),
    [
        (101, "free the blocks of a step that only copies"),
        (28, "keep blocks that nothing fills out of the cache"),
    ],
)
def test_a_rare_draw_reaches_its_patch(seed, purpose):
    with counting_patches(counts := Counter()):
        run(draw_rare(seed))
    assert counts[f"patch: {purpose}"]


def test_options_that_cannot_run_are_refused():
    with pytest.raises(ValueError, match="umbp refuses lazy_offload without load_async; give"):
        draw(0, is_quick=True, lazy_offload=True, load_async=False)


def test_a_watcher_sees_every_step_and_the_end():
    calls = []

    class Listener(Watcher):
        def after_schedule(self, batch):
            calls.append(f"planned {batch.number}")

        def after_complete(self, batch):
            calls.append(f"received {batch.number}")

        def before_close(self):
            calls.append("rest")

        def after_close(self):
            calls.append("closed")

    steps = run(Scenario(actions="add:12"), watchers=[Listener]).steps
    each = [f"{what} {at + 1}" for at in range(steps) for what in ("planned", "received")]
    assert calls == [*each, "rest", "closed"]
    assert steps > 1


def test_endless_clients_ask_again_until_their_time_is_over():
    engine = open_engine("endless_clients")
    apply(engine, Action(ActionKind.CLIENTS, 2))
    count = len(engine.live())
    while engine.clients:
        assert len(engine.live()) == count
        engine.step()
    engine.drain()
    assert len(engine.requests) > 2 * count


def test_a_long_queue_that_advances_is_no_hang():
    engine = open_engine(max_requests=1)
    requests = [engine.add([number], 10) for number in range(6)]
    engine.drain(max_steps=12)
    assert engine.steps > 60
    assert [one.received for one in requests] == [10] * 6


def test_a_request_that_cannot_fit_without_umbp_is_no_finding():
    engine = open_engine(num_blocks=8)
    engine.add(range(60), 1)
    calm_down(engine)
    assert engine.vllm_hangs


def test_a_request_that_umbp_keeps_waiting_is_a_finding(monkeypatch):
    engine = open_engine()
    monkeypatch.setattr(engine.connector, "get_num_new_matched_tokens", lambda *_: (None, False))
    engine.add(range(9), 1)
    with pytest.raises(NoProgress, match="'request-0': 'WAITING'"):
        calm_down(engine)


@pytest.mark.parametrize("other_loads", [0, 1])
def test_a_patch_that_umbp_leaves_behind_is_a_finding(other_loads):
    sibling = Sibling(load_percent=100 * other_loads, fail_percent=0)
    engine = open_engine(kind=ModelKind.WINDOW, max_tokens=64, num_blocks=40, sibling=sibling)
    engine.add(range(21), 1)
    if other_loads:
        engine.step()
    ours = VllmScheduler._known(engine.scheduler)
    ours.stop_admitting()
    ours.resume_admitting = lambda: None
    with pytest.raises(NoProgress):
        calm_down(engine)


def test_a_block_that_umbp_keeps_is_a_finding_although_vllm_would_hang_without_it():
    engine = open_engine(num_blocks=17)
    engine.scheduler.kv_cache_manager.block_pool.get_new_blocks(1)
    engine.add(range(63), 1)
    with pytest.raises(AssertionError, match="'blocks in use': 1"):
        calm_down(engine)


def test_a_request_that_computes_the_same_tokens_for_ever_is_a_hang(monkeypatch):
    engine = open_engine(step_tokens=8)
    engine.add(range(30), 1)
    step = engine.step
    monkeypatch.setattr(engine, "step", lambda: step() and engine.reset(running=True))
    with pytest.raises(NoProgress):
        engine.drain(max_steps=20)
