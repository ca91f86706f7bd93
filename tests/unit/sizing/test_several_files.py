# SPDX-License-Identifier: Apache-2.0
"""The files of a rotated log give the result of the whole log, however they are named."""

import gzip
import itertools
import json

import pytest
from request_logs import (
    REPLAYED,
    REPLAYED_PROMPTS,
    ROWS,
    json_lines,
    pairs,
    replayed,
    table,
    vllm_log,
)

from umbp import sizing
from umbp.cli.main import main
from umbp.errors import ConfigError

UNTIMED = [{key: row[key] for key in row if key != "timestamp"} for row in ROWS]


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def write(files):
        for name, text in files.items():
            data = text.encode()
            (tmp_path / name).write_bytes(gzip.compress(data) if name.endswith(".gz") else data)
        return list(files)

    return write


def test_any_order_of_files_in_any_formats_gives_the_whole_log(write):
    rows = [row | {"timestamp": row["timestamp"] // 10} for row in ROWS]  # Equal across the cuts.
    names = write({"c.gz": table(rows[:2]), "a": pairs(rows[2:6]), "b": json_lines(rows[6:])})
    expected = sizing.read_log(write({"whole": json_lines(rows)})[0])
    for order in itertools.permutations(names):
        log = sizing.read_log(order)
        assert (log, log.notes.lines()) == (expected, [])


def test_the_command_takes_a_file_twice_and_an_empty_one(write, capsys):
    names = write({"log": "", "log.1": json_lines(ROWS[4:]), "log.2.gz": json_lines(ROWS[:4])})
    flags = ["--gpu-tokens", "0", "--bytes-per-token", "1KiB", "--json"]
    assert main(["size", *names, *flags, "./log.1"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["requests"], result["doubtful"]) == (9, False)
    assert result["pools"][-1]["restored_tokens"] == sum(shared for _, shared in REPLAYED)
    assert result["warnings"] == ["found no requests in 1 of 3 files, such as log"]


@pytest.mark.parametrize(
    ("text", "expected"), [(json_lines(), REPLAYED), (vllm_log(), REPLAYED_PROMPTS)], ids="jv"
)
def test_a_request_that_two_files_have_counts_once(write, text, expected):
    lines = text.splitlines(keepends=True)
    log = sizing.read_log(write({"early": "".join(lines[:6]), "late": "".join(lines[4:])}))
    assert replayed(log) == expected
    assert log.notes.lines() == [
        "skipped 2 lines (from line 1 of late): another file has the same request"
    ]


def test_without_times_only_the_copy_of_a_whole_file_is_left_out(write):
    files = {"log.2.gz": json_lines(UNTIMED), "log.2": json_lines(UNTIMED)}
    assert replayed(sizing.read_log(write(files))) == REPLAYED
    files = {"log.1": json_lines(UNTIMED[:6]), "log": json_lines(UNTIMED[4:])}
    assert len(sizing.read_log(write(files)).requests) == 11


@pytest.mark.parametrize(
    "names",
    [
        ("a.log.10.gz", "a.log.9", "a.log"),
        ("a.log-20261231.gz", "a.log-20270101", "a.log"),
        ("a-2026-12-31.log", "a-2027-01-01.log", "a.log"),
        ("part-9.csv", "part-10.csv", "part-11.csv"),
    ],
)
def test_files_without_times_follow_their_names_and_are_doubtful(write, names):
    write({name: json_lines(UNTIMED[3 * at : 3 * at + 3]) for at, name in enumerate(names)})
    log = sizing.read_log(names[::-1])
    assert replayed(log) == REPLAYED
    assert log.notes.may_be_misread


def test_a_file_without_times_among_others_is_doubtful(write):
    log = sizing.read_log(write({"a": json_lines(ROWS[:6]), "b": json_lines(UNTIMED[6:])}))
    assert log.notes.may_be_misread
    assert "a whole file has no times (from line 1 of b)" in log.notes.warnings[-1]


def test_only_the_oldest_part_of_a_table_needs_the_header(write):
    lines = table().splitlines(keepends=True)
    log = sizing.read_log(write({"t.csv": "".join(lines[5:]), "t.csv.1": "".join(lines[:5])}))
    assert (replayed(log), log.notes.lines()) == (REPLAYED, [])


def test_files_of_the_same_time_may_be_those_of_replicas(write):
    log = sizing.read_log(write({f"pod-{at}": json_lines(ROWS[at::3]) for at in range(3)}))
    assert replayed(log) == REPLAYED
    assert "--replicas" in log.notes.warnings[0]


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ("PAR1\0\1", "^a is not text"),
        ('{"prompt_tokens": 5, "input_tokens": 6}', "^line 1 of a: the fields"),
        (None, "^a cannot be read: No such file"),
    ],
)
def test_a_refusal_names_its_file(write, other, message):
    write({"b": json_lines()} | ({"a": other} if other else {}))
    with pytest.raises(ConfigError, match=message):
        sizing.read_log(["a", "b"])


def test_a_folder_stands_for_the_logs_below_it(write, tmp_path):
    (tmp_path / "projects/a/subagents").mkdir(parents=True)
    write({"projects/a/1.jsonl": json_lines(ROWS[:4]), "projects/a/shot.png": "PNG\0\1"})
    write({"projects/a/subagents/2.jsonl.gz": json_lines(ROWS[4:]), "projects/._1.jsonl": "a\0b"})
    log = sizing.read_log("projects")
    assert (replayed(log), log.notes.lines()) == (REPLAYED, [])
    (tmp_path / "empty").mkdir()
    with pytest.raises(ConfigError, match="found no log; in a folder"):
        sizing.read_log("empty")
