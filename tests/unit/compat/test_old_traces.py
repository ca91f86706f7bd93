# SPDX-License-Identifier: Apache-2.0
"""A trace of an earlier format shows all that it has recorded, and is not held against the core."""

import json

import pytest
from old_releases import RELEASES

from umbp.cli.main import main
from umbp.trace.recorder import FORMAT
from umbp.trace.replay import play
from umbp.trace.story import tell

TRACES = sorted(RELEASES.glob("*/traces/*"))
EACH = pytest.mark.parametrize("trace", TRACES, ids=lambda path: path.parts[-3])


def lines_of(trace):
    return [json.loads(line) for line in trace.read_text().splitlines()]


def test_each_earlier_format_has_a_sample():
    assert {lines_of(trace)[0]["umbp_trace"] for trace in TRACES} >= set(range(1, FORMAT))


@EACH
def test_the_command_reads_every_event(trace, tmp_path, capsys):
    assert main(["trace", str(trace), "--replay", "--perfetto", str(tmp_path / "out.json")]) == 0
    printed = capsys.readouterr().out
    assert printed.startswith(f"{len(lines_of(trace)) - 1} events of ")
    assert "not compared" in printed
    spans = json.loads((tmp_path / "out.json").read_text())["traceEvents"]
    assert {"RUNNING", "IN_FLIGHT"} <= {span["name"] for span in spans}


@EACH
def test_a_request_shows_each_of_its_recorded_commands(trace):
    played = list(play(trace.read_text().splitlines(), "the trace"))
    commands = [one for line in lines_of(trace) for one in line.get("commands", ())]
    names = {one["request_id"] for one in commands if one.get("request_id")}
    assert names
    for name in names:
        shown = [line.split()[1] for line in tell(played, name) if line.lstrip().startswith("->")]
        recorded = [one["command"] for one in commands if one.get("request_id") == name]
        assert [one for one in shown if one != "DropLookup"] == recorded


@EACH
def test_the_core_follows_each_transfer_that_has_ended(trace):
    played = list(play(trace.read_text().splitlines(), "the trace"))
    commands = [one for line in lines_of(trace) for one in line.get("commands", ())]
    recorded = {one["job_id"] for one in commands if one["command"] == "ReleasePins"}
    released = {move.job_id for one in played for move in one.transitions if move.job_id}
    assert recorded
    assert recorded <= released


def test_a_wait_that_the_core_has_lost_keeps_its_name():
    lines = (RELEASES / "0.12.0/traces/head-starts.trace.jsonl").read_text().splitlines()
    waits = [
        (command["wait"], one.transitions[-1].wait)
        for one in play(lines, "the trace")
        for command in one.line.get("commands", ())
        if command["command"] == "Delay"
    ]
    assert waits == [("head_start", "head_start")] * 3
