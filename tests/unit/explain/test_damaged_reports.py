# SPDX-License-Identifier: Apache-2.0
"""``umbp explain`` and ``umbp trace`` read reports as a stream, also if their end is damaged."""

import json
import sys
import tracemalloc

import pytest
from cli_calls import usage_error
from old_releases import RELEASES

from umbp.cli.main import main
from umbp.explain import files, lookups

LOG = (RELEASES / "0.14.0/engine.lookups.jsonl").read_bytes()
TRACE = (RELEASES / "0.13.0/traces/overlap-10.trace.jsonl").read_bytes()
ENDS = {
    "nothing": b"",
    "an empty line": b"\n",
    "one character": b"{",
    "half a line": b'{"time_s": 1.5, "requ',
    "half a line and a line break": b'{"time_s": 1.5, "requ\n',
    "a line up to an inner brace": b'{"groups": [{"group": 0}',
    "zeros": bytes(4096),
    "half a line and zeros": b'{"time_s"' + bytes(4096),
}


def output(capsys, *arguments):
    assert main(list(map(str, arguments))) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize(
    ("command", "content"), [("explain", LOG), ("trace", TRACE)], ids=["log", "trace"]
)
def test_a_damaged_end_costs_no_whole_line(tmp_path, capsys, command, content, end):
    whole, damaged = tmp_path / "whole.jsonl", tmp_path / "damaged.jsonl"
    whole.write_bytes(content)
    damaged.write_bytes(content + ENDS[end])
    assert output(capsys, command, damaged) == output(capsys, command, whole)


def test_the_older_part_of_a_log_may_be_cut_too(tmp_path, capsys):
    (tmp_path / "a.lookups.jsonl.1").write_bytes(LOG[:-30])
    (tmp_path / "a.lookups.jsonl").write_bytes(LOG)
    assert len(json.loads(output(capsys, "explain", "--json", tmp_path))) == 7


def test_a_cut_line_before_the_end_is_named(tmp_path, capsys):
    (log := tmp_path / "a.lookups.jsonl").write_bytes(LOG[:-30] + b"\n" + LOG)
    assert "(line 4)" in usage_error(capsys, "explain", str(log))


@pytest.mark.parametrize("command", [["explain"], ["explain", "SAME"], ["trace"]], ids=" ".join)
@pytest.mark.parametrize(
    "head",
    [b"", b"INFO a log of vLLM\n" * 2, b"[" * 100_000 + b"\n[]\n", b'{"a":' * 100_000 + b"\n1\n"],
    ids=["zeros", "text", "lists", "objects"],
)
def test_a_huge_file_that_is_no_report_is_refused_unread(
    tmp_path, capsys, monkeypatch, command, head
):
    monkeypatch.setattr(files, "_LINE_MIB", 1)
    with (path := tmp_path / "wrong").open("wb") as file:
        file.write(head)
        file.truncate(1 << 36)
    assert str(path) in usage_error(capsys, command[0], *[str(path)] * len(command))


# The first can be parsed, but not compared. Since 3.12, a comparison needs one frame a level.
@pytest.mark.parametrize("depth", [600 if sys.version_info < (3, 12) else 1_200, 100_000])
def test_a_deeply_nested_manifest_is_refused(tmp_path, capsys, depth):
    (path := tmp_path / "a").write_text('{"manifest":' * depth + "1" + "}" * depth)
    assert "is not a manifest" in usage_error(capsys, "explain", str(path), str(path))


def test_a_long_log_takes_no_more_memory_than_a_short_one(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(lookups, "_OPEN_ROWS", 50)
    path, peaks = tmp_path / "a.lookups.jsonl", []
    for count in (100, 100, 2000):
        path.write_bytes(b"".join(LOG.replace(b"request-", b"%d-" % at) for at in range(count)))
        tracemalloc.start()
        text = output(capsys, "explain", "--last", 1, path)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
        assert f"{4 * count:,} prompts had {815 * count:,} tokens" in text
    assert peaks[2] < 2 * peaks[1]


def test_a_prompt_counts_once_however_many_lookups_it_had(tmp_path, capsys):
    def line(name, hit, cause, **facts):
        known = {"request": name, "prompt_tokens": 100, "local_tokens": 10, "cause": cause}
        return json.dumps(known | {"hit_end_tokens": hit} | facts) + "\n"

    (path := tmp_path / "a.lookups.jsonl").write_text(
        line("outdated", 90, "full_hit")
        + line("failed", 90, "full_hit")
        + line("outdated", 50, "evicted")
        + line("failed", None, "load_failed", amends=True, failure="rank 0: gone")
        + line("failed", 10, "earlier_load_failed", failure="earlier_load_failed")
        + line("outdated", 140, "full_hit", is_resumed=True)
    )
    text = output(capsys, "explain", path)
    assert "2 prompts had 200 tokens: the GPU had 20 (10 %), umbp restored 40 (20 %)" in text
    assert text.index("load_failed (1 lookup, 90 tokens") < text.index("evicted (1 lookup, 50 tok")
