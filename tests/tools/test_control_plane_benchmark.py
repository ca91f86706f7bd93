# SPDX-License-Identifier: Apache-2.0
"""The benchmark of the control plane: its arithmetic, its verdict, and that it runs."""

import importlib
import json
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import attrs
import pytest

from lab.releases import vllm_is_before
from umbp.connector.scheduler.stores import StorePlanner

pytestmark = pytest.mark.xslow


@pytest.fixture
def plane() -> ModuleType:
    return importlib.import_module("benchmarks.control_plane.main")


@pytest.fixture
def report() -> ModuleType:
    return importlib.import_module("benchmarks.control_plane.report")


@pytest.fixture
def cases(plane: ModuleType) -> ModuleType:
    return importlib.import_module("benchmarks.control_plane.cases")


# Numbers and words.


def test_a_machine_that_changes_its_speed_moves_no_ratio(report):
    slow_machine = [1.0] * 10 + [7.0] * 10
    judged = report.ratio("name", 1.0, slow_machine, [2 * value for value in slow_machine])
    assert (judged.value, judged.spread) == (0.5, (0.5, 0.5))
    with pytest.raises(ValueError, match="shorter"):
        report.ratio("name", 1.0, [1.0, 7.0], [2.0])


@pytest.mark.parametrize(
    ("factor", "line"),
    [
        (1.0, "kept      1.00 (from 0.840 to 1.16), at most 1.10: name"),
        (1.2, "unsure    1.20 (from 1.01 to 1.39), at most 1.10: name"),
        (1.4, "MISSED    1.40 (from 1.18 to 1.62), at most 1.10: name"),
    ],
)
def test_a_ratio_is_missed_only_beyond_its_spread(report, factor, line):
    noisy = [factor * noise for noise in (0.8, 0.9, 1.0, 1.1, 1.2)]
    judged = report.ratio("name", 1.1, noisy, [1.0] * 5)
    assert (judged.line(), judged.is_missed) == (line, factor == 1.4)


@pytest.mark.parametrize(
    ("value", "written"),
    [(0.0, "0"), (0.012345, "0.0123"), (1.5, "1.50"), (312.4, "312"), (12345.6, "12,346")],
)
def test_numbers_have_three_digits_that_count(
    report: ModuleType, value: float, written: str
) -> None:
    assert report.format_number(value) == written


def test_bars_are_as_long_as_their_values(report: ModuleType) -> None:
    title, full, half = report.bars("title", {"a": 8.0, "bb": 4.0}, "µs")
    assert title == "title"
    assert full.count("█") == 2 * half.count("█") == 40


def test_what_was_not_measured_is_left_empty(report: ModuleType) -> None:
    lines = report.table("title", {"row": {"b": 2.0}}, ["a", "b"])
    assert lines[-1] == "  row" + " " * 18 + f"{'2.00':>18}"


# The verdict.


def made_up(plane: ModuleType, cases: ModuleType, long_us: float = 170.0) -> Any:
    """Results in which every target is kept, unless 16 times the tokens cost too much."""
    own = {name: [10.0] for name in cases.GROWING} | {cases.AGAIN: [4.0]}
    others = {
        name: {part: [part_us] for part in cases.REQUEST_PARTS} | {cases.AGAIN: [again_us]}
        for name, part_us, again_us in (
            ("SimpleCPUOffload", 20.0, 600.0),
            ("v1/umbp", 20.0, 700.0),
            ("Offloading", 1.0, 500.0),
        )
    }
    requests = {(1, 1, plane.SHORT): {"umbp": own, **others}}
    requests[1, 1, plane.SHORT]["umbp, sockets"] = own
    grown = {name: [long_us] for name in cases.GROWING}
    requests[1, 1, plane.LONG] = {"umbp": grown, "umbp, sockets": grown}
    # The time of a decode step has no limit.
    decode = {
        "umbp": {cases.DECODE: [900.0], cases.DECODE_CALLS: [plane.DECODE_CALLS_MAX]},
        "Offloading": {cases.DECODE: [100.0], cases.DECODE_CALLS: [1.0]},
    }
    store = {cases.SUBMIT: [1.0], cases.REFERENCE: [20.0]}
    return plane.Results(requests, decode, {cases.WAITING: [3.0]}, store, ["v0: not here"])


def missed(plane: ModuleType, results: Any) -> list[str]:
    return [one.name for one in plane.judge(results, plane.USUAL) if one.is_missed]


def test_every_target_can_be_kept(plane: ModuleType, cases: ModuleType) -> None:
    results = made_up(plane, cases)
    assert missed(plane, results) == []
    # Two peers, one decode, a question, the hand-over; each hook's growth, and that of two more
    # on sockets.
    assert len(plane.judge(results, plane.USUAL)) == 5 + len(cases.GROWING) + 2


@pytest.mark.parametrize(("hit_us", "count"), [(139.0, 0), (141.0, 2)])
def test_a_waiting_hit_is_judged_against_a_miss(plane, cases, hit_us, count):
    results = made_up(plane, cases)
    for kind in plane.KINDS:
        results.waiting_hits[plane.name_of(kind, is_stored=True)] = [hit_us]
        results.waiting_hits[plane.name_of(kind, is_stored=False)] = [100.0]
    assert len(missed(plane, results)) == count


def test_every_target_can_be_missed(plane: ModuleType, cases: ModuleType) -> None:
    results = made_up(plane, cases, long_us=181.0)
    results.requests[1, 1, plane.SHORT]["v1/umbp"][cases.HIT] = [19.0]
    results.requests[1, 1, plane.SHORT]["SimpleCPUOffload"] |= {
        cases.STORE: [9.0],
        cases.HIT: [9.0],
    }
    results.decode["umbp"][cases.DECODE_CALLS] = [plane.DECODE_CALLS_MAX + 1]
    results.requests[1, 1, plane.SHORT]["umbp"][cases.AGAIN] = [5.1]
    results.store[cases.SUBMIT] = [1.1]
    assert len(missed(plane, results)) == 5 + len(cases.GROWING) + 2


@pytest.mark.parametrize(("step_us", "count"), [(129.0, 0), (131.0, 1)])
def test_a_long_queue_is_judged_against_the_fastest_other_connector(plane, cases, step_us, count):
    results = made_up(plane, cases)
    results.queue.update({"umbp": [step_us], "umbp, in process": [1.0], "a": [500.0], "b": [100.0]})
    assert len(missed(plane, results)) == count


def test_a_connector_that_is_not_there_is_not_judged(plane: ModuleType, cases: ModuleType) -> None:
    results = made_up(plane, cases)
    del results.requests[1, 1, plane.SHORT]["v1/umbp"]
    assert not any("v1/umbp" in one.name for one in plane.judge(results, plane.USUAL))


@pytest.mark.parametrize(("long_us", "status"), [(170.0, 0), (181.0, 1)])
def test_the_exit_status_says_whether_a_target_was_missed(
    plane: ModuleType,
    cases: ModuleType,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    long_us: float,
    status: int,
) -> None:
    monkeypatch.setattr(plane, "measure", lambda _: made_up(plane, cases, long_us))
    monkeypatch.setattr(plane, "report", lambda *_: [])
    monkeypatch.setattr(sys, "argv", ["control_plane.py"])
    assert plane.main() == status
    out = capsys.readouterr().out
    assert "skipped v0: not here" in out
    assert ("MISSED" in out) is bool(status)


# What is measured.


def test_plans_per_block_name_every_range(cases: ModuleType) -> None:
    first, second = cases.plans_per_block([b"a", b"b"], [3, 5], [1000, 2000])
    assert (first.key, second.key) == (b"a", b"b")
    page = cases._PAGE_BYTES
    assert [piece.address for piece in second.ranges] == [1000 + 5 * page, 2000 + 5 * page]


def test_a_block_takes_40_bytes_of_metadata_at_most(plane, cases):
    shape = plane.Shape(tokens=plane.SHORT)
    samples = cases.measure_requests({shape: [plane.Umbp]}, 1)[shape]["umbp"]
    assert 32 < max(samples[cases.PER_BLOCK_BYTES]) <= 40


@pytest.mark.parametrize("is_planted", [False, True])
def test_a_call_for_each_request_exceeds_the_limit_of_a_decode_step(
    plane, cases, monkeypatch, is_planted
):
    filled = StorePlanner.filled

    def with_calls(planner, output):
        for request_id in output.num_scheduled_tokens:
            len(request_id)
        return filled(planner, output)

    if is_planted:
        monkeypatch.setattr(StorePlanner, "filled", with_calls)
    judged = plane.judge_decode(cases.measure_decode([plane.Umbp], 1)["umbp"])
    assert judged.verdict == ("MISSED" if is_planted else "kept"), judged.line()


def test_short_and_long_prompts_take_turns(plane, cases, monkeypatch):
    turns = []
    monkeypatch.setattr(cases, "_one_request", lambda _, one, __: turns.append(one.shape.tokens))
    cases.measure_requests({plane.Shape(tokens=count): [plane.Umbp] for count in (64, 128)}, 2)
    assert turns == [64, 128] * 3


def test_the_quick_mode_measures_everything(
    plane: ModuleType,
    cases: ModuleType,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    path = tmp_path / "result.json"
    for name, value in (("DECODING", 8), ("WAITING_REQUESTS", 140), ("STORE_BLOCKS", 32)):
        monkeypatch.setattr(cases, name, value)
    monkeypatch.setattr(sys, "argv", ["control_plane.py", "--quick", "--json", str(path)])
    assert plane.main() == 0
    result = json.loads(path.read_text(encoding="utf-8"))
    (requests,) = result["requests"]
    names = {"umbp", "umbp, sockets", "umbp, in process", "SimpleCPUOffload", "Offloading"}
    assert names <= set(requests["samples"])
    for samples in requests["samples"].values():
        assert {len(values) for values in samples.values()} == {plane.QUICK.rounds}
    assert {"SimpleCPUOffload", "Offloading"} <= set(result["decode"])
    assert len(result["waiting"][cases.WAITING]) == plane.QUICK.rounds
    assert names - {"umbp, sockets"} <= set(result["queue"])
    assert len(result["hosts"]["2,048 tokens, two hosts"]) == plane.QUICK.rounds
    waits = {name: samples[plane.turns.WAIT] for name, samples in result["turns"].items()}
    assert set(waits) == (set() if vllm_is_before(0, 35) else set(plane.turns.CONNECTORS))
    assert all(len(steps) == plane.QUICK.turn_rounds for steps in waits.values())
    assert set(result["packages"]) == {"umbp", "vllm", "numpy", "pyzmq"}
    assert cases.REQUEST in capsys.readouterr().out


@pytest.mark.skipif(vllm_is_before(0, 35), reason="the stand-in has the newest peer's calls")
@pytest.mark.timeout(600)
def test_the_threads_beside_a_forward_pass_are_counted(monkeypatch):
    beside = importlib.import_module("benchmarks.control_plane.beside_copies")
    monkeypatch.setattr(beside, "_LONG_TOKENS", 2000)
    monkeypatch.setattr(beside, "_SHAPE", attrs.evolve(beside._SHAPE, blocks=250))
    monkeypatch.setattr(beside, "_POOL_BYTES", 2000 * beside.BLOCK_BYTES)
    # Each raises an error unless its stores and its kind of load have reached the stand-in.
    wakes = {name: beside.measure(name, 2)[beside.WAKES] for name in beside.CONNECTORS}
    assert min(wakes[beside.PLANTED][beside.QUIET]) > min(wakes["umbp"][beside.QUIET]) + 10
    assert min(wakes["SimpleCPUOffload"][beside.RESTORE]) > 0
