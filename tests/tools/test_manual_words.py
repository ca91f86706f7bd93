# SPDX-License-Identifier: Apache-2.0
"""An operator's page uses no word that only the pages for programmers explain."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
INSTEAD = {
    r"KV memory": "the GPU's KV cache",
    r"(?<!KV )cache groups?": "KV cache group, as vLLM does",
    r"drafters?": "draft model",
    r"(?<!read )leases?": "a store or a load, or MORI's read lease",
    r"pin(s|ned)?": "that vLLM cannot reuse the block, or that the pool cannot evict it",
    r"shards?": "a rank's part of the KV",
    r"quarantined?": "that the block counts as missing",
    r"(server|master|pool|volume|disk|host|rank) (does not answer|answers|has not answered)": (
        "responds, because only the model answers"
    ),
}


def advice(text):
    """Leaves out code, which has the names of options and metrics, and the words of messages."""
    prose = re.sub(r"^```.*?^```|^    [^\n]*|`[^`\n]*`|\]\([^)]*\)", "", text, flags=re.M | re.S)
    prose = " ".join(prose.split())
    return [
        f'for "{found[0]}", write {better}'
        for word, better in INSTEAD.items()
        for found in re.finditer(rf"\b{word}\b", prose, re.I)
    ]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_a_page_has_no_word_for_programmers(page):
    assert advice(page.read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("Give KV\nmemory room. The [lease](a.md#lease) pins it.", 3),
        ("The server does not answer.", 1),
        ("The read lease, a KV cache group, and `… give KV memory back`.", 0),
    ],
)
def test_words_are_found_only_in_prose(text, count):
    assert len(advice(text)) == count
