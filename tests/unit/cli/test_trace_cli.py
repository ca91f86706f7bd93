# SPDX-License-Identifier: Apache-2.0
"""``umbp trace`` takes what a user has: ``report_dir``, and the id that the API returned."""

import os
from pathlib import Path

import pytest
from cli_calls import usage_error

from umbp.cli.main import main

SERVED = Path(__file__).parents[2] / "releases/0.3.0/traces/engine.trace.jsonl"
"""A trace of ``vllm serve``, which has added ``-0-875cf681`` to this id."""
API_ID = "cmpl-a5a6fc7d63b37a8b"


@pytest.fixture
def reports(tmp_path):
    """Two engines. The trace of the other one is newer."""
    text = SERVED.read_text()
    (tmp_path / "dp0.trace.jsonl").write_text(text)
    os.utime(tmp_path / "dp0.trace.jsonl", (1, 1))
    (tmp_path / "dp1.trace.jsonl").write_text(text.replace("cmpl-", "other-"))
    return tmp_path


@pytest.mark.parametrize("given", [API_ID, API_ID[:10], f"{API_ID}-0-875cf681"])
def test_a_request_is_found_in_the_trace_of_its_engine(reports, given, capsys):
    assert main(["trace", str(SERVED), "--request", f"{API_ID}-0-875cf681"]) == 0
    story = capsys.readouterr().out
    assert "-> Load" in story
    assert main(["trace", str(reports), "--request", given]) == 0
    assert capsys.readouterr().out.endswith(story)


def test_all_prompts_and_samples_of_a_request_are_told(tmp_path, capsys):
    sample = f"1_{API_ID}-1-8b6c24b1"
    path = tmp_path / "a.trace.jsonl"
    path.write_text(SERVED.read_text().replace("cmpl-87d2108c200eab82-0-8b6c24b1", sample))
    assert main(["trace", str(path), "--request", API_ID]) == 0
    titles = [line for line in capsys.readouterr().out.splitlines() if line.startswith("request")]
    assert titles == [f"request {API_ID}-0-875cf681", f"request {sample}"]


def test_an_unclear_id_is_one_line_with_the_nearest_ids(capsys):
    assert "ids begin so; try cmpl-" in usage_error(capsys, "trace", str(SERVED), "--request", "c")
    line = usage_error(capsys, "trace", str(SERVED), "--request", API_ID.replace("a5", "5a"))
    assert f"no such request; try {API_ID}" in line


def test_the_newest_trace_of_a_directory_counts(reports, capsys):
    assert main(["trace", str(reports)]) == 0
    assert capsys.readouterr().err == f"{reports}/dp1.trace.jsonl is the newest of 2 traces\n"


def test_a_directory_without_a_trace_names_the_option(tmp_path, capsys):
    assert usage_error(capsys, "trace", str(tmp_path)).endswith("with option trace_bytes")
