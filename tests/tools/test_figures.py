# SPDX-License-Identifier: Apache-2.0
"""The tables of figures say what the samples say."""

import re

import pytest
from figures import PAGES, ROOT, TABLES, with_figures

TEXTS = {name: (ROOT / name).read_text(encoding="utf-8") for name in PAGES}


@pytest.mark.parametrize("name", PAGES)
def test_the_tables_are_up_to_date(name):
    assert TEXTS[name] == with_figures(TEXTS[name]), "run: python tools/figures.py ."


def test_each_table_stands_once():
    marks = re.findall(r"<!-- figures: (\w+) -->", "".join(TEXTS.values()))
    assert sorted(marks) == sorted(TABLES)


def test_a_figure_that_was_changed_by_hand_is_put_right():
    page = TEXTS["README.md"]
    changed = re.sub(r"\d+ ms", "1 ms", page)
    assert changed != page
    assert with_figures(changed) == page
