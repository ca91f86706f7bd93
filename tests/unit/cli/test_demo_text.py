# SPDX-License-Identifier: Apache-2.0
"""The demo's document: one fact, no rival to it, as long as was asked for."""

import re
from collections.abc import Mapping, Sequence

import pytest

from umbp.check.text import ACCESS_CODE, QUESTION, NeedleLog, write_log
from umbp.demo.prompt import fit_prompt


def encode(messages: Sequence[Mapping[str, str]]) -> list[int]:
    """One token for each word."""
    (message,) = messages
    assert message["role"] == "user"
    assert message["content"].endswith(QUESTION)
    return [len(word) for word in message["content"].split()]


@pytest.mark.parametrize("entry_count", [1, 2, 7, 150])
def test_document_holds_the_fact_once_and_no_other_code(entry_count: int) -> None:
    document = write_log(entry_count)
    assert document.count(ACCESS_CODE) == 1
    assert re.findall(r"\d{4,}", document) == [ACCESS_CODE]


def test_fact_lies_in_the_middle() -> None:
    document = write_log(100)
    assert 0.4 < document.index(ACCESS_CODE) / len(document) < 0.6


@pytest.mark.parametrize(("depth", "entry_index"), [(0.0, 0), (0.25, 10), (0.5, 20), (1.0, 39)])
def test_fact_lies_at_the_depth_of_the_log(depth: float, entry_index: int) -> None:
    log = NeedleLog(title="Volume 2", code="1234", depth=depth, first_day_index=100)
    title, *entries = write_log(40, log).split("\n\n")
    assert title == "Volume 2"
    assert [index for index, entry in enumerate(entries) if log.fact in entry] == [entry_index]
    assert entries[0].startswith("Day 101. ")


def test_entries_do_not_repeat_within_the_longest_prompt() -> None:
    entries = [entry.partition(". ")[2] for entry in write_log(400).split("\n\n")[1:]]
    assert len(set(entries)) == len(entries) == 400


def test_document_is_the_same_every_time() -> None:
    assert write_log(30) == write_log(30)


@pytest.mark.parametrize("limit", [80, 81, 500, 3000, 8000])
def test_a_prompt_is_the_longest_that_fits(limit: int) -> None:
    length = len(fit_prompt(limit, encode))
    assert length <= limit
    # No day has more words.
    assert length > limit - 80


def test_a_limit_below_one_day_is_refused_with_its_length() -> None:
    shortest = len(fit_prompt(80, encode))
    assert len(fit_prompt(shortest, encode)) == shortest
    with pytest.raises(ValueError, match=f"the shortest prompt has {shortest} tokens"):
        fit_prompt(shortest - 1, encode)
