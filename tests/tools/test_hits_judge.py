# SPDX-License-Identifier: Apache-2.0
"""The judge of set-ups: what it draws, how it compares, and a few draws that umbp must not lose."""

import itertools
import subprocess
import sys
from pathlib import Path

import attrs
import old_releases
import pytest

from benchmarks.hits.judge import verdict
from benchmarks.hits.judge.flags import DRAWN, FAMILIES
from benchmarks.hits.judge.main import Judge, main
from benchmarks.hits.judge.setups import BACKENDS, Flood, draw_setup
from benchmarks.hits.judge.verdict import ClassFigures, Figures, Gap, Key, Outcome
from benchmarks.hits.judge.versions import commit_of, last_release
from benchmarks.hits.random_traffic import length
from lab.releases import vllm_is_before
from lab.waiting import Waits
from umbp.errors import ConfigError

ROOT = Path(__file__).parents[2]
needs_newest = pytest.mark.skipif(vllm_is_before(0, 36), reason="the judge needs vLLM 0.36")


@pytest.fixture(scope="module")
def setups():
    return [draw_setup(number) for number in range(60)]


def figures(*classes, seconds=60, new=50, work_s=1):
    """Each class is its turns, and its prefill of 1,000 prompt tokens."""
    times = 1, 2, Waits.of(())
    made = (
        ClassFigures(turns, 0, turns * work_s, 1000 * bool(turns), new * bool(turns), part, *times)
        for turns, part in classes
    )
    return Figures(seconds, tuple(made))


class Played:
    """Stands for the workers. ``turns`` gives the turns of a connector with a seed, or None."""

    def __init__(self, turns):
        self._turns, self.runs = turns, []

    def run(self, version, number, seed, names):
        self.runs += [(version, seed, name) for name in names]
        counts = (self._turns(version, seed, name) for name in names)
        return [Outcome(figures((one, 100))) if one else Outcome(None, "Hung()") for one in counts]


def test_the_draws_have_each_flag_family_backend_and_kind_of_client(setups):
    assert {name for one in setups for name in one.flags} == set(DRAWN)
    assert {one.family for one in setups} == set(FAMILIES)
    assert {one.backend for one in setups} == set(BACKENDS)
    urgent = [one for one in setups if one.urgent_count < len(one.classes)]
    assert {one.priorities for one in urgent} == {"classes", "spread", "deadlines"}
    assert any(one.classes[0].load < 0.05 for one in urgent)
    classes = [one for setup in setups for one in setup.classes]
    assert min(one.load for one in classes) < 0.5 < 20 < max(one.load for one in classes)
    assert len({(one.waits_for_end, one.retries) for one in classes}) == 4


def test_some_draws_have_a_class_that_saturates_the_engines_beside_a_light_one(setups):
    pairs = [one.classes for one in setups if isinstance(one.classes[-1], Flood)]
    assert {light.retries for light, _ in pairs} == {False, True}
    assert all(light.load < 1 for light, _ in pairs)
    kinds = {(flood.own_tokens > 100, flood.system_tokens > 0) for _, flood in pairs}
    assert len(kinds) == 4


def test_the_disks_range_from_starved_to_fast_and_from_small_to_large(setups):
    dense = [one for one in setups if one.family == "llama"]
    sizes = [one.disk.size / one.pool for one in dense]
    writes, reads = zip(*(attrs.astuple(one.disk)[1:3] for one in dense), strict=True)
    assert min(sizes) < 1 < 8 < max(sizes)
    assert min(writes) < 0.1 < 5 < max(writes)
    assert min(reads) < 1 < 20 < max(reads)


def test_a_seed_changes_the_requests_and_not_their_shape(setups):
    for clients in setups[0].classes:
        first, again, other = (list(next(clients.conversations(seed))) for seed in (0, 0, 1))
        assert first == again != other
        assert clients.stream(0).shape == clients.stream(1).shape


def test_each_request_fits_its_engine(setups):
    for setup in setups[:20]:
        requests = (one for clients in setup.classes for one in clients.sample)
        assert max(length(one.prompt) + len(one.answer) for one in requests) <= setup.longest_tokens


@needs_newest
def test_equal_hashes_follow_equal_beginnings_and_later_turns_have_them(setups):
    from benchmarks.hits.judge.clients import as_turn

    before, reused = {}, 0
    for at, clients in enumerate(one for setup in setups[:4] for one in setup.classes):
        for turn in (as_turn(one, 64, at << 48) for one in clients.sample[:100]):
            ids = turn.blocks + turn.answer
            assert (len(turn.blocks), len(ids)) == (
                turn.tokens // 64,
                (turn.tokens + turn.answer_tokens) // 64,
            )
            reused += sum(one in before for one in ids)
            assert all(before.setdefault(b, a) == a for a, b in itertools.pairwise([None, *ids]))
    assert reused > len(before) / 4


@pytest.mark.parametrize(
    ("flags", "ours", "is_behind"),
    [
        ({"policy": "priority"}, figures((10, 115), (10, 900)), False),
        ({"policy": "priority"}, figures((10, 125), (10, 100)), True),
        ({}, figures((10, 125), (10, 500)), False),
        ({}, figures((10, 100), (10, 900)), True),
        ({}, figures((10, 100), (10, 500), seconds=75), True),
        ({"policy": "priority"}, figures((0, 0), (20, 500)), False),
        # It has got further in its stream, where prompts are new.
        ({}, figures((5, 400), (5, 800), new=350, work_s=2), False),
    ],
)
def test_only_turns_and_the_prefill_of_those_served_first_count(setups, flags, ours, is_behind):
    two = next(one for one in setups if len(one.classes) == 2)
    gap = Gap.of(attrs.evolve(two, flags=flags), "simple", [ours], [figures((10, 100), (10, 500))])
    assert gap.is_behind == is_behind


@pytest.mark.parametrize(
    ("rival", "p90_s", "is_behind"),
    [("none", 2.5, False), ("none", 2.7, True), ("simple", 9, False)],
)
def test_no_class_may_wait_much_longer_than_with_vllm_alone(setups, rival, p90_s, is_behind):
    theirs = figures((10, 100), (10, 500))
    first, second = theirs.classes
    ours = Figures(theirs.seconds, (first, attrs.evolve(second, ttft_p90_s=p90_s)))
    assert Gap.of(setups[0], rival, [ours], [theirs]).is_behind == is_behind


@pytest.mark.parametrize(("steps", "is_behind"), [(10, False), (39, True)])
def test_a_wait_below_a_second_counts_in_steps(setups, steps, is_behind):
    def waiting(*numbers):
        (one,) = figures((10, 100)).classes
        return [Figures(60, (attrs.evolve(one, waits=Waits(*numbers)),))]

    ours, alone = waiting(0.15, 0.15, steps, steps), waiting(0.1, 0.1, 3, 3)
    assert Gap.of(setups[0], "none", ours, alone).is_behind == is_behind


@pytest.mark.parametrize(
    ("next_turns", "last_turns", "repeat_count", "is_lost"),
    [
        (100, 50, 3, False),
        (80, 100, 11, False),
        (80, 80, 11, True),
        (50, 90, 11, True),
        (None, 100, 3, True),
    ],
)
def test_a_draw_is_lost_only_if_more_seeds_confirm_it(
    next_turns, last_turns, repeat_count, is_lost
):
    def turns(version, seed, name):
        if name == "umbp" and not version:
            return last_turns if seed > 3 else next_turns if seed else 50
        return 100 if version else {"simple": 55, "offloading": None}[name]

    workers = Played(turns)
    finding = Judge("umbp", ["simple", "offloading", "umbp@1234"], {}).judge(workers, 0)
    assert finding.is_lost == is_lost
    repeats = [one for one in workers.runs if one[1]]
    seeds = range(1, 1 + repeat_count)
    assert repeats == [(version, seed, "umbp") for seed in seeds for version in ("", "1234")]


def test_runs_in_the_file_are_not_repeated_unless_the_draw_has_changed(tmp_path):
    path, workers = tmp_path / "runs.jsonl", Played(lambda *_: 100)
    for _ in range(2):
        Judge("umbp", ["simple"], verdict.read(path), path).judge(workers, 0)
    assert len(workers.runs) == 2
    changed = attrs.evolve(draw_setup(0), contexts=999)
    assert Key.of(changed, 0, "umbp") not in verdict.read(path)


def test_the_rival_is_the_last_frozen_release():
    assert last_release() == old_releases.commit_of(old_releases.since("0.13.0")[-1])


@needs_newest
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--count 0", "--count is 0"),
        ("--disk --release none --draws 2", "--disk needs a draw"),
        ("--release no-such-commit", "--release is no-such-commit"),
        ("--release none --json {file}", "name a new file"),
        ("--json {file}/runs.jsonl", "a folder that exists"),
    ],
)
def test_bad_input_gets_one_line(tmp_path, capsys, options, message):
    (file := tmp_path / "other.json").write_text("{}")
    with pytest.raises(SystemExit):
        main(options.format(file=file).split())
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@needs_newest
@pytest.mark.shared
@pytest.mark.parametrize(
    "draw",
    [
        # It has few urgent turns, and so needs all seeds.
        pytest.param(85, marks=[pytest.mark.xslow, pytest.mark.timeout(1800)]),
        pytest.param(125, marks=pytest.mark.slow),
    ],
)
def test_umbp_loses_none_of_some_draws_that_0_13_has_lost(tmp_path, draw):
    backlog, window = draw_setup(85), draw_setup(125)
    assert backlog.urgent_count < len(backlog.classes)
    assert {"cache_aware_admission_window", "max_num_inflight_kv_loads"} <= set(window.flags)
    try:
        release = commit_of(last_release(), "--release")
    except ConfigError:
        release = "none"
    path = tmp_path / "runs.jsonl"
    options = f"--draws {draw} --jobs 1 --release {release} --json {path}"
    command = [sys.executable, "-m", "benchmarks.hits.judge", *options.split()]
    subprocess.run(command, cwd=ROOT, check=True)
    runs = [one for key, one in verdict.read(path).items() if not key.seed]
    assert [one.error for one in runs] == [""] * (4 + (release != "none"))


@needs_newest
@pytest.mark.slow
@pytest.mark.shared
def test_a_draw_with_a_disk_has_the_same_pool_without_one_as_a_rival(tmp_path):
    options = f"--disk --draws 0 --jobs 1 --release none --json {tmp_path}/runs.jsonl"
    command = [sys.executable, "-m", "benchmarks.hits.judge", *options.split()]
    subprocess.run(command, cwd=ROOT, check=True)
    runs = {key.contender: one for key, one in verdict.read(tmp_path / "runs.jsonl").items()}
    assert (
        Gap.of(draw_setup(0), "", [runs["umbp+disk"].figures], [runs["umbp"].figures]).turns < 1.03
    )
