# SPDX-License-Identifier: Apache-2.0
"""The code of the manual's path fits into a terminal, and into a Git host's box."""

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"
PATH = re.findall(r"^\d\. \[.*?\]\((.*?)\)", (DOCS / "index.md").read_text(encoding="utf-8"), re.M)
COLUMNS = 78
PRINTED = re.compile(r"umbp 0\.|right: |vllm:\w+\{.*\} \d|in umbp's own names|.*[█─]")
"""These lines are the output of programs, such as the table of `umbp size`. They may be longer."""


def long_lines(text):
    found = re.findall(r"^```\w*\n(.*?)^```|^    ([^\n]*)", text, re.M | re.S)
    lines = [line for fenced, indented in found for line in (fenced or indented).splitlines()]
    return [line for line in lines if len(line) > COLUMNS and not PRINTED.match(line)]


def test_the_path_is_found():
    assert len(PATH) == 5


@pytest.mark.parametrize("name", PATH)
def test_no_line_of_code_is_too_long(name):
    assert long_lines((DOCS / name).read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("form", "count"), [("    {}\n", 1), ("```yaml\na\n{}\n```\n", 1), ("{}\n", 0)]
)
def test_a_long_line_is_found_only_in_code(form, count):
    assert len(long_lines(form.format("x" * (COLUMNS + 1)))) == count
    assert long_lines(form.format("x" * COLUMNS)) == []
