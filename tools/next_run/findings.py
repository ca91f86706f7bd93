# SPDX-License-Identifier: Apache-2.0
"""Turns what the stages have measured into findings, and those into a verdict."""

from __future__ import annotations

import enum
import re
import textwrap
from typing import TYPE_CHECKING, Final, NamedTuple, TypedDict

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from suite.results import Entry

Facts = dict[str, dict[str, str]]
"""Lists by their titles. Each entry has a key, by which releases are compared, and a text."""

PACKAGES: Final = "vLLM needs packages; add them to tools/requirements/vllm-0.32.txt"
IMPORTS: Final = "umbp imports names that this vLLM lacks"
PATCHES: Final = "All engines need names of contributing/patches.md that this vLLM lacks"

RESTORED_SHARE_MIN: Final = 0.9
"""The timing of stores moves the hits of a small pool by a few percent."""

_NEWS: Final = {
    "vLLM has mended": "umbp may drop what it does against these faults",
    "vLLM has added": "umbp works without these entries, but its lists should have them",
}
"""A test that fails with these words has found no fault of umbp. The values are titles."""

_REASONS_MAX: Final = 12
_WIDTH: Final = 100


class Weight(enum.Enum):
    """What a finding means. The value is its heading."""

    FAULT = "To mend"
    OBSTACLE = "Not judged"
    NOTE = "To read"


class Finding(NamedTuple):
    weight: Weight
    title: str
    details: Sequence[str] = ()


class Workload(TypedDict):
    """What ``tests/next/workloads.py`` reports of one engine."""

    restored: int
    pool_blocks: int | None
    assumed_blocks: int | None
    warnings: dict[str, str]
    error: str
    error_alone: str


_WEIGHTS: Final = {PACKAGES: Weight.OBSTACLE, IMPORTS: Weight.FAULT, PATCHES: Weight.FAULT}


def of_facts(new: Facts, old: Facts) -> Iterator[Finding]:
    """Whatever the supported release has or lacks, too, is no news."""
    for title, entries in new.items():
        known = {} if title in (PACKAGES, PATCHES) else old.get(title, {})
        if texts := [text for key, text in entries.items() if key not in known]:
            yield Finding(_WEIGHTS.get(title, Weight.NOTE), title, texts)


def of_workloads(
    new: Mapping[str, Workload], old: Mapping[str, Workload], baseline: str
) -> Iterator[Finding]:
    errors: dict[tuple[Weight, str], list[str]] = {}
    warnings: dict[str, str] = {}
    for name, one in new.items():
        before = old.get(name)
        known = before["warnings"] if before else one["warnings"]
        warnings |= {key: text for key, text in one["warnings"].items() if key not in known}
        if one["error_alone"]:
            errors.setdefault((Weight.OBSTACLE, one["error_alone"]), []).append(name)
        elif one["error"]:
            errors.setdefault((Weight.FAULT, one["error"]), []).append(name)
        elif before and before["error"]:
            title = f'The engine "{name}" fails on {baseline}'
            yield Finding(Weight.OBSTACLE, title, [before["error"]])
        elif details := list(_lost_hits(one, before, baseline)):
            yield Finding(Weight.FAULT, f'The engine "{name}" loses hits', details)
    for (weight, error), names in errors.items():
        what = "Engines fail"
        if weight is Weight.OBSTACLE:
            what = "vLLM fails without umbp; tools/vllm_cpu_kernels may lack a kernel"
        yield Finding(weight, f"{what} ({', '.join(names)})", [error])
    if warnings:
        title = f"At the start, umbp gives warnings that it does not give on {baseline}"
        yield Finding(Weight.FAULT, title, list(warnings.values()))


def _lost_hits(one: Workload, before: Workload | None, baseline: str) -> Iterator[str]:
    if before and one["restored"] < RESTORED_SHARE_MIN * before["restored"]:
        yield f"It restores {one['restored']:,} tokens, and {before['restored']:,} on {baseline}."
    elif not one["restored"]:
        yield "It restores no token."
    if one["assumed_blocks"] != one["pool_blocks"]:
        yield (
            f"The pool size is wrong: it holds {one['pool_blocks']} blocks, but the scheduler "
            f"assumes {one['assumed_blocks']} (umbp/connector/setup.py)."
        )


def of_tests(entries: Sequence[Entry]) -> Iterator[Finding]:
    """One cause often fails many tests, so each reason stands once, the most frequent first."""
    groups: dict[str, list[Entry]] = {}
    for entry in entries:
        if entry.outcome == "failed":
            groups.setdefault(re.sub(r"0x\w+|\d+", "", entry.reason), []).append(entry)
    if not any(entry.outcome in ("passed", "failed") for entry in entries):
        yield Finding(Weight.OBSTACLE, "No test has run")
    failed: list[str] = []
    news: dict[str, list[str]] = {title: [] for title in _NEWS.values()}
    for first, *others in sorted(groups.values(), key=len, reverse=True):
        more = f", and {len(others)} more" if others else ""
        lines = next((news[_NEWS[words]] for words in _NEWS if words in first.reason), failed)
        lines.append(f"{first.reason[:400]} ({first.test}{more})")
    if len(failed) > _REASONS_MAX:
        failed[_REASONS_MAX:] = [f"{len(failed) - _REASONS_MAX} rarer reasons are in the log."]
    if failed:
        yield Finding(Weight.FAULT, "Tests fail", failed)
    yield from (Finding(Weight.NOTE, title, lines) for title, lines in news.items() if lines)


def of_soak(name: str, status: int, log: str) -> Iterator[Finding]:
    if status:
        lines = re.findall(r"^soak: (seed \d+ fails.*)", log, re.M) or log.splitlines()[-1:]
        yield Finding(Weight.FAULT, f"The soak {name} fails", lines[:_REASONS_MAX])


def exit_status(findings: Sequence[Finding]) -> int:
    """Returns 1 after a fault, 3 if something could not be judged, and otherwise 0."""
    weights = {one.weight for one in findings}
    return 1 if Weight.FAULT in weights else 3 if Weight.OBSTACLE in weights else 0


def verdict(findings: Sequence[Finding], version: str) -> str:
    """Returns the findings, with the worst ones and the verdict at the end."""
    lines = []
    for weight in reversed(Weight):
        if chosen := [one for one in findings if one.weight is weight]:
            lines += ["", f"{weight.value}:"]
        for one in chosen:
            lines += textwrap.wrap(f"* {one.title}", _WIDTH, subsequent_indent="  ")
            # Plain names share lines.
            is_short = not any(" " in text for text in one.details)
            for text in [", ".join(one.details)] if is_short else one.details:
                lines += textwrap.wrap(
                    text,
                    _WIDTH,
                    initial_indent=" " * 4,
                    subsequent_indent=" " * (4 if is_short else 8),
                    break_long_words=False,
                    break_on_hyphens=False,
                )
    words = {
        0: "PASSED: nothing fails on vLLM {}.",
        1: "FAILED: umbp does not work on vLLM {}.",
        3: "UNDECIDED: not all could be tried on vLLM {}.",
    }
    last = words[exit_status(findings)].format(version)
    if not exit_status(findings) and findings:
        last += " Read the lists above, because such changes raise no error."
    return "\n".join([*lines, "", last])
