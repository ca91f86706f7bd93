# SPDX-License-Identifier: Apache-2.0
"""Each rule of retention can be taken away, and has its worth in contributing/retention.md."""

import re
from pathlib import Path

import pytest

from benchmarks.hits.without import RULES, without

PAGE = Path(__file__).parents[2] / "contributing/retention.md"


@pytest.mark.parametrize("rule", RULES)
def test_a_rule_is_replaced_only_for_the_run(rule):
    def replaced():
        return {vars(owner)[name] is replacement for owner, name, replacement in RULES[rule]}

    with without(rule):
        assert replaced() == {True}
    assert replaced() == {False}


def test_the_page_has_a_figure_and_a_command_for_each_rule():
    rows = re.findall(r"^\| `([\w-]+)` \|", PAGE.read_text("utf-8"), re.MULTILINE)
    assert sorted(rows) == sorted(2 * list(RULES))
