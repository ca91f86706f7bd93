# SPDX-License-Identifier: Apache-2.0
"""Traces that earlier releases wrote replay without a difference."""

import json

import pytest
from old_releases import RELEASES

from umbp.cli.main import main
from umbp.trace.replay import play


@pytest.mark.slow
def test_old_traces_replay(release, tmp_path, capsys):
    traces = sorted((RELEASES / release / "traces").iterdir())
    assert traces
    for trace in traces:
        status = main(["trace", str(trace), "--replay", "--perfetto", str(tmp_path / "out.json")])
        printed = capsys.readouterr()
        assert status == 0, f"{trace.name}: {printed}"
        assert printed.out.startswith(f"{len(trace.read_text().splitlines()) - 1} events of ")


def test_deadlines_may_fire_in_another_order_but_none_may_be_missing(tmp_path):
    text = (RELEASES / "fde7e0c/traces/seed-49.trace.jsonl").read_text()
    lines = [json.loads(line) for line in text.splitlines()]
    fired = max((line["commands"] for line in lines if line.get("event") == "tick"), key=len)
    changed = tmp_path / "changed.trace.jsonl"
    for change, status in ((fired.reverse, 0), (fired.pop, 1)):
        change()
        changed.write_text("\n".join(map(json.dumps, lines)))
        assert main(["trace", str(changed)]) == status


def test_short_head_starts_of_0_12_replay():
    lines = (RELEASES / "0.12.0/traces/head-starts.trace.jsonl").read_text().splitlines()
    played = list(play(lines, "the trace"))
    assert [one.difference for one in played if one.difference] == []
    waits = [
        (command["wait"], one.transitions[-1].wait)
        for one in played
        for command in one.line.get("commands", ())
        if command["command"] == "Delay"
    ]
    assert waits == [("head_start", "head_start")] * 3
