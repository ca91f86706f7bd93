# SPDX-License-Identifier: Apache-2.0
"""The page of options says what the code says."""

import re
from pathlib import Path

import attrs
import pytest
from options_page import BACKENDS, options_page

from umbp.backends.registry import find_backend, installed_backends
from umbp.connector.start.config import ConnectorOptions

PAGE = Path(__file__).parents[2] / "docs" / "options.md"

OURS = [found.name for found in installed_backends() if found.distribution == "umbp"]
TYPES = {name: find_backend(name).options_type for name in OURS}


def test_the_page_is_up_to_date() -> None:
    assert PAGE.read_text(encoding="utf-8") == options_page(), (
        "run: python tools/options_page.py docs/options.md"
    )


def tables() -> dict[str, list[str]]:
    sections = re.findall(r"^## ([^\n]*)(.*?)(?=^## )", options_page(), re.M | re.S)
    return {heading: re.findall(r"^\| `(\w+)` \|", text, re.M) for heading, text in sections}


def test_each_backend_has_one_table_with_all_its_options() -> None:
    assert sorted(BACKENDS) == OURS
    owners = {f"Backend {name}": TYPES[name] for name in OURS} | {"Connector": ConnectorOptions}
    assert {heading: sorted(names) for heading, names in tables().items()} == {
        heading: sorted(attrs.fields_dict(one)) for heading, one in owners.items()
    }


def test_the_page_begins_with_the_size_of_the_default_pool() -> None:
    heading, names = next(iter(tables().items()))
    assert (heading, names[0]) == ("Backend memory", "total_capacity_bytes")


@pytest.mark.parametrize("name", ["", *OURS])
def test_every_option_is_explained_and_has_its_unit(name: str) -> None:
    options_type = find_backend(name).options_type if name else ConnectorOptions
    for attribute in attrs.fields(options_type):
        assert attribute.metadata["help"].endswith("."), attribute.name
        for unit in ("ms", "bytes"):
            if attribute.name.endswith(f"_{unit}"):
                assert attribute.metadata["unit"] == unit, attribute.name
