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
    sections = re.findall(r"^## ([^\n]*)(.*?)(?=^## |\Z)", options_page(), re.M | re.S)
    return {heading: re.findall(r"^\| `(\w+)` \|", text, re.M) for heading, text in sections}


def test_each_option_has_one_row() -> None:
    names = {name for one in (*TYPES.values(), ConnectorOptions) for name in attrs.fields_dict(one)}
    assert sorted(name for some in tables().values() for name in some) == sorted(names)


@pytest.mark.parametrize("backend", OURS)
def test_the_rows_name_the_backends_that_have_their_option(backend: str) -> None:
    assert sorted(BACKENDS) == OURS
    rows = re.findall(r"^\| `(\w+)` \|.*\| ([a-z, ]+) \|$", options_page(), re.M)
    shown = {name for name, owners in rows if {backend, "all"} & {*owners.split(", ")}}
    assert shown == attrs.fields_dict(TYPES[backend]).keys()


def test_the_page_begins_with_the_size_of_the_default_pool() -> None:
    assert next(iter(tables().values()))[0] == "total_capacity_bytes"


@pytest.mark.parametrize("name", ["", *OURS])
def test_every_option_is_explained_and_has_its_unit(name: str) -> None:
    options_type = find_backend(name).options_type if name else ConnectorOptions
    for attribute in attrs.fields(options_type):
        assert attribute.metadata["help"].endswith("."), attribute.name
        for unit in ("ms", "bytes"):
            if attribute.name.endswith(f"_{unit}"):
                assert attribute.metadata["unit"] == unit, attribute.name
