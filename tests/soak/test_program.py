# SPDX-License-Identifier: Apache-2.0
"""``make soak`` goes on after any failure, and its summary has a small test for each kind."""

import functools
import logging
import os
import signal
import time

import attrs
import pytest

from lab.sim import options
from lab.sim.options import EngineOptions
from soak import worker
from soak.__main__ import main
from soak.findings import attempt
from soak.generator import draw
from soak.patches import PROBES, UNSIMULATED
from soak.runner import check
from soak.scenario import Action, ActionKind, Feature, Scenario
from soak.shrinking import shrink
from umbp.connector.vllm_compat.hooks import HOOKS

pytestmark = [pytest.mark.xslow, pytest.mark.shared, pytest.mark.usefixtures("quiet_simulation")]


@pytest.fixture
def soak(monkeypatch, capsys):
    """Runs the program with another check. Returns its exit status and its output."""

    def run(own_check, *arguments):
        monkeypatch.setattr(worker, "check", own_check)
        try:
            status = main(["--quick", "--jobs=2", "--seed=0", *arguments])
        finally:
            logging.disable(logging.NOTSET)
        return status, capsys.readouterr().out

    return run


def test_the_summary_counts_rows_and_patches_and_names_the_others(soak):
    status, output = soak(lambda _: check(Scenario(actions="add:12")), "--count=3")
    counted, _, others = output.partition("These never did:")
    never, _, impossible = others.partition("These cannot occur")
    assert status == 0
    assert " 3  request: RequestArrived\n" in counted
    assert " 3  patch: reach the scheduler" in counted
    assert "wait: lora_slot" in never
    assert "patch: hear of a failed step" in never
    assert "patch: register its name" in impossible
    assert "100.0%  100.0%  nothing is lost\n" in impossible
    assert "  0.0%    0.0%  the wait for a store is short\n" in impossible
    assert output.splitlines()[-1].startswith("soak: 3 scenarios in ")


@pytest.mark.parametrize(("count", "expected"), [(299, 1), (300, 0)])
def test_a_soak_that_often_blames_vllm_fails(soak, monkeypatch, count, expected):
    outcome = check(Scenario())
    monkeypatch.setattr(worker, "scenario_of", lambda seed, _: Scenario(seed=seed))
    status, output = soak(
        lambda scenario: attrs.evolve(outcome, vllm_hangs=scenario.seed < 3), f"--count={count}"
    )
    assert status == expected
    assert ("hang, and blame vLLM (3 in all" in output) == expected


def test_failures_are_grouped_and_the_test_of_each_kind_fails_alike(soak, monkeypatch):
    def fussy(scenario):
        if any(action.kind is ActionKind.ADD for action in scenario.actions):
            raise (KeyError if scenario.options.lookup_async else IndexError)(scenario.seed)

    # The soak's other kinds of scenario need not have that action.
    monkeypatch.setattr(worker, "scenario_of", lambda seed, _: draw(seed, is_quick=True))
    status, output = soak(fussy, "--count=6", "--shrink-s=20")
    assert status == 1
    assert output.endswith("6 failed, in 2 ways\n")
    errors = set()
    for text in output.split("\ndef ")[1:]:
        names = {"Scenario": Scenario, "check": fussy, **vars(options)}
        exec(f"def {text.partition(chr(10) * 2)[0]}", names)
        with pytest.raises(LookupError) as error:
            names[text.partition("(")[0]]()
        errors.add(error.type)
    assert errors == {KeyError, IndexError}


def test_a_scenario_that_hangs_or_kills_its_process_does_not_end_the_soak(soak):
    def deadly(scenario):
        if scenario.seed == 1:
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])  # As native code would.
        if scenario.seed == 2:
            os._exit(9)
        time.sleep(600 * (scenario.seed < 2))

    status, output = soak(deadly, "--count=5", "--limit-s=1")
    assert status == 1
    assert "TimeLimit (2 in all" in output
    assert "a process has ended with status 9 (1 in all; seeds 2)" in output
    assert "soak: 5 scenarios" in output


def test_ctrl_c_gives_the_summary(soak):
    def interrupt(scenario):
        if scenario.seed == 3:
            os.kill(os.getppid(), signal.SIGINT)

    status, output = soak(interrupt, "--jobs=1")
    assert status == 130
    assert output.endswith("none failed\n")


def test_a_bad_number_is_refused(capsys):
    with pytest.raises(SystemExit):
        main(["--minutes=0"])
    assert "0 is out of range; give a number above 0" in capsys.readouterr().err


def test_shrinking_keeps_just_what_a_failure_needs():
    fixed = {"kind": options.ModelKind.WINDOW, "max_tokens": 128, "num_blocks": 99, "ranks": 2}
    drawn = draw(1, is_quick=True, features=[Feature.ABORTS], serialize=True, **fixed)
    needed = (Action(ActionKind.ABORT, 7), Action(ActionKind.STEP, 7))
    actions = (*drawn.actions[:9], needed[0], *drawn.actions[9:], needed[1])

    def fussy(scenario):
        has_all = scenario.options.serialize and Feature.ABORTS in scenario.features
        assert not (has_all and set(needed) <= set(scenario.actions)), "found"
        assert scenario.options.serialize, "another failure"

    try_one = functools.partial(attempt, fussy, limit_s=60)
    *_, last = shrink(try_one(attrs.evolve(drawn, actions=actions)), try_one, 60)
    # With the default number of blocks, vLLM would not start.
    kept = EngineOptions(serialize=True, num_blocks=99)
    assert last.scenario == Scenario(options=kept, features="aborts", seed=1, actions=needed)


def test_every_patch_of_the_scheduler_is_counted():
    assert PROBES.keys() <= {hook.purpose for hook in HOOKS}
    files = {where.rpartition("/")[2] for where in UNSIMULATED.values()}
    around_the_scheduler = {"plugin.py", "engine.py", "embeddings.py", "nodes.py", "last_steps.py"}
    around_the_scheduler |= {"idle_steps.py", "lora.py", "pauses.py", "host_engines.py"}
    in_workers = {"calls.py", "first_token.py", "running.py", "triton_rows.py"}
    in_front_ends = {"media_names.py", "prompt_ids.py"}
    # The simulator's second connector only loads. tests/e2e/test_moriio.py has one that sends.
    beside_senders = {"other_connectors.py"}
    # The soak sends no tags. cases/test_tenant_tags.py does.
    around_the_scheduler.add("tags.py")
    without_probes = around_the_scheduler | in_workers | in_front_ends | beside_senders
    assert files <= without_probes, "add a Probe"


def test_the_summary_names_the_pairs_that_no_scenario_has_met(soak):
    status, output = soak(check, "--seed=1", "--count=1", "--all-pairs")
    unmet = output.partition("They have not met:")[2].partition("\n\n")[0]
    dense, _, others = " ".join(unmet.split()).partition(" hybrid: ")
    assert status == 1
    assert "a consumer" in dense
    assert 0 < dense.count(",") < others.partition(" window: ")[0].count(",")
    assert output.endswith("pairs of a family and a feature were not met\n")
