# SPDX-License-Identifier: Apache-2.0
"""Seeds reach every sort of scenario, every action and every line, and each time the same."""

import os
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest
from waiting import until

from lab.releases import vllm_is_before
from soak.engines import ctrl_c, held_copies, sick_calls
from soak.engines.actions import Operator
from soak.engines.fleet import Fleet
from soak.engines.hosts import Hosts
from soak.engines.models import MODELS
from soak.engines.scenario import OPERATING, SHARING, STORING, TRAINING, backend_of, draw
from soak.engines.trainer import Trainer
from soak.engines.volumes import Volume
from umbp.check.client import ModelAnswer
from umbp.check.compare import distance

pytestmark = [pytest.mark.slow, pytest.mark.shared]

SCENARIOS = [draw(seed) for seed in range(2000)]
HOSTS = [one for one in SCENARIOS if one.setup.has_store]
TRAINERS = [one for one in SCENARIOS[::2] if not one.setup.has_store]
OPERATORS = [one for one in SCENARIOS[1::2] if one.setup.engines == 1]
FLEETS = [one for one in SCENARIOS if one.setup.engines > 1]


def test_a_seed_gives_the_same_scenario_again():
    assert draw(7) == SCENARIOS[7] != SCENARIOS[8]


def test_every_action_occurs_served_and_in_the_callers_process():
    for is_served, impossible in ((True, {"interrupt"}), (False, set())):
        own = (one for one in OPERATORS if one.setup.is_served == is_served)
        assert {action for one in own for action in one.actions} == set(OPERATING) - impossible
    assert all(callable(getattr(Operator, name)) for name in OPERATING)


def test_trainers_do_everything_on_one_stage_and_on_two_beside_a_twin():
    impossible = {"sleep"} if vllm_is_before(0, 34) else set()
    for stages in (1, 2):
        own = (one for one in TRAINERS if one.setup.stages == stages)
        assert {action for one in own for action in one.actions} == set(TRAINING) - impossible
    assert all(one.setup.is_trained and one.setup.has_twin for one in TRAINERS)
    assert all(callable(getattr(Trainer, name)) for name in TRAINING)


def test_nearly_any_four_trainers_change_the_files_of_an_evicted_adapter():
    changes = [one.setup.slots[1] < 3 and "write_files_in_queue" in one.actions for one in TRAINERS]
    assert sum(any(changes[at : at + 4]) for at in range(len(changes))) > 0.95 * len(changes)


def test_operators_have_two_stages_and_twins():
    assert {(one.setup.stages, one.setup.has_twin) for one in OPERATORS} == {
        (stages, has_twin) for stages in (1, 2) for has_twin in (False, True)
    }


def test_every_model_has_a_disk_and_none_and_is_served_and_not():
    sorts = {(one.setup.model, one.setup.has_disk, one.setup.is_served) for one in OPERATORS}
    assert len(sorts) == 4 * len(MODELS)


def test_every_model_shares_a_pool_with_a_disk_and_without_on_either_kind_of_server():
    setups = [one.setup for one in FLEETS if one.setup.keeps_all]
    assert len({(one.model, one.has_disk, one.starts_server) for one in setups}) == 4 * len(MODELS)
    assert {one.setup.model for one in FLEETS[:7]} == set(MODELS)
    assert {(one.ranks, one.is_served) for one in setups} == {
        (ranks, is_served) for ranks in (1, 2) for is_served in (False, True)
    }


def test_every_fleet_loses_an_engine_and_its_server_in_both_ways():
    faults = {"kill_server", "stop_server", "kill_engine", "stop_engine"}
    assert all(faults < set(one.actions) for one in FLEETS)
    assert {action for one in FLEETS for action in one.actions} == set(SHARING)
    assert all(callable(getattr(Fleet, name)) for name in SHARING)


def test_every_model_meets_every_fault_of_a_store_with_either_backend():
    setups = [one.setup for one in HOSTS if one.setup.keeps_all]
    assert len({(one.model, one.backend) for one in setups}) == 2 * len(MODELS)
    assert {one.ranks for one in setups} == {1, 2}
    assert all(set(one.actions) == set(STORING) for one in HOSTS)
    assert all(callable(getattr(Hosts, name)) for name in STORING)


def test_every_model_meets_a_pause_of_the_gpu_with_either_backend():
    setups = [one.setup for one in SCENARIOS if "pause_gpu" in one.actions]
    assert len({(one.model, one.backend) for one in setups}) == 2 * len(MODELS)
    assert {one.forces_overlap for one in setups} == {False, True}


def test_every_model_meets_all_maintenance():
    for work in ("clean_folder", "change_disk", "delete_disk", "restart_host"):
        assert {one.setup.model for one in FLEETS if work in one.actions} == set(MODELS)


def test_a_seed_says_its_backend_and_trainers_with_a_shared_pool_never_sleep():
    assert all(one.setup.backend == backend_of(one.seed) for one in SCENARIOS)
    sharing = [one for one in TRAINERS if one.setup.backend == "shared"]
    assert {action for one in sharing for action in one.actions} == set(TRAINING) - {"sleep"}
    assert {one.setup.slots for one in sharing} == {one.setup.slots for one in TRAINERS}


def test_any_14_operators_update_an_adapter_where_all_hits_are_promised():
    updates = [one.setup.keeps_all and "update_adapter" in one.actions for one in OPERATORS]
    assert all(any(updates[at : at + 14]) for at in range(len(updates) - 14))


def test_a_machine_gets_only_what_it_can_run():
    setups = [draw(seed, ["plain"], most_ranks=1).setup for seed in range(50)]
    assert {(one.model, one.ranks, one.stages) for one in setups} == {("plain", 1, 1)}
    assert {one.setup.ranks for one in SCENARIOS} == {1, 2}


def test_ctrl_c_ends_a_call_at_any_line_and_loops_get_no_more_than_their_share():
    answer = ModelAnswer(1, tokens=[1] * 5, logprobs=[{"1": -1.0, "2": -2.0}] * 5)
    ended = []

    def call():
        ended.append(distance(answer, answer))

    lines = Counter(ctrl_c.interrupt(call, call, index / 60) for index in range(60))
    assert len(ended) == 60, "only the rehearsals end"
    assert all(line.startswith("umbp/check/compare.py:") for line in lines)
    assert len(lines) > 10
    assert max(lines.values()) < 15
    assert ctrl_c.interrupt(call, lambda: None, 0.5) is None


def test_a_series_of_interrupts_leaves_out_no_tenth_of_a_call():
    for scenario in SCENARIOS[7::8]:
        count = scenario.actions.count("interrupt")
        positions = sorted(ctrl_c.position(scenario.seed, index) for index in range(count))
        assert max(later - one for one, later in pairwise([0, *positions, 1])) < 0.1


def test_the_imitated_volume_fails_for_its_own_files_until_it_is_repaired(tmp_path):
    volume = Volume(tmp_path)
    stat = sick_calls._sickly(os.stat, str(volume.path))
    volume.fail()
    with pytest.raises(OSError, match="Input/output"):
        stat(volume.path)
    assert stat(tmp_path)
    volume.repair()
    assert stat(volume.path)


def test_only_the_copies_of_the_held_kind_wait(tmp_path):
    path = tmp_path / "engine.log"
    store, load = (held_copies._held(abs, path, kind) for kind in held_copies.KINDS)
    with ThreadPoolExecutor(1) as thread, held_copies.holding(path, "store") as is_held:
        assert (load(-1), is_held()) == (1, False)
        stored = thread.submit(store, -2)
        until(is_held)
        assert not stored.done()
    assert stored.result() == 2


def test_damage_changes_large_files_and_keeps_their_size(tmp_path):
    volume = Volume(tmp_path)
    (volume.path / "kv").write_bytes(bytes(1 << 20))
    volume.damage(random.Random(0))
    assert len(found := (volume.path / "kv").read_bytes()) == 1 << 20
    assert any(found)
