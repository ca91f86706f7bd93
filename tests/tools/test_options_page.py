# SPDX-License-Identifier: Apache-2.0
"""The page of options says what the code says."""

import re
from pathlib import Path

import attrs
import pytest
from options_page import options_page

from umbp.backends.registry import find_backend, installed_backends
from umbp.cli.listing import options_by_owner
from umbp.connector.start.config import ConnectorOptions

PAGE = Path(__file__).parents[2] / "docs" / "options.md"

OURS = [found.name for found in installed_backends() if found.distribution == "umbp"]
TYPES = {name: find_backend(name).options_type for name in OURS}


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == options_page(), (
        "run: python tools/options_page.py docs/options.md"
    )


def test_every_backend_is_in_a_heading() -> None:
    assert OURS == ["distributed", "embedded", "memory", "shared", "standalone"]
    text = options_page()
    headings = [line for line in text.splitlines() if line.startswith("## ")]
    assert headings[:2] == ["## Most users need three", "## Connector"]
    for name in OURS:
        assert any(name in heading for heading in headings)


def test_each_option_has_one_row_and_the_size_is_the_first() -> None:
    rows = [row for some in options_by_owner(TYPES).values() for row in some]
    shown = re.findall(r"^\| `(\w+)` \|", options_page(), re.M)
    assert sorted(shown) == sorted(row.name for row in rows)
    assert shown[:3] == ["total_capacity_bytes", "disk_path", "disk_capacity_bytes"]


@pytest.mark.parametrize("name", ["", *OURS])
def test_every_option_is_explained_and_has_its_unit(name: str) -> None:
    options_type = find_backend(name).options_type if name else ConnectorOptions
    for attribute in attrs.fields(options_type):
        assert attribute.metadata["help"].endswith("."), attribute.name
        for unit in ("ms", "bytes"):
            if attribute.name.endswith(f"_{unit}"):
                assert attribute.metadata["unit"] == unit, attribute.name
