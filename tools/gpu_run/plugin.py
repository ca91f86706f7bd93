# SPDX-License-Identifier: Apache-2.0
"""A pytest plugin: writes the journal, and leaves out the tests that are in it."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from suite.results import cause

from gpu_run import journal
from gpu_run.journal import TestResult

_TOKENS_MIN: Final = 8
"""Tests compare shorter rows of numbers, too, but those are counts."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--journal", type=Path, help="file for the result of each test")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Recorder(config.getoption("journal")))


def _answers(value: object) -> Iterator[list[int]]:
    """Yields the tokens in a value that a test compares."""
    if isinstance(tokens := getattr(value, "tokens", None), list | tuple):
        yield list(tokens)
    elif isinstance(value, list | tuple):
        if len(value) >= _TOKENS_MIN and all(type(one) is int for one in value):
            yield list(value)
        else:
            for one in value:
                yield from _answers(one)


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._difference = ""

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        done = {result.test for result in journal.read(self._path)}
        items[:] = [item for item in items if item.nodeid not in done]

    def pytest_assertrepr_compare(self, op: str, left: object, right: object) -> None:
        """pytest calls this for the comparisons of an assertion that has failed."""
        pairs = zip(_answers(left), _answers(right), strict=False) if op == "==" else ()
        for one, other in pairs:
            for at, (token, other_token) in enumerate(zip(one, other, strict=False)):
                if token != other_token:
                    self._difference = f"answers differ from token {at + 1} of {len(one)} on"
                    return

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        difference, self._difference = self._difference, ""
        if report.failed and difference:
            journal.append(self._path, TestResult(report.nodeid, "other tokens", difference))
        elif report.when == "call" or not report.passed:
            self._add(report)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._add(report)

    def _add(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if report.passed or hasattr(report, "wasxfail"):
            journal.append(self._path, TestResult(report.nodeid, "passed", ""))
            return
        if isinstance(report.longrepr, tuple):
            reason = report.longrepr[2].removeprefix("Skipped: ")
        else:
            crash = getattr(report.longrepr, "reprcrash", None)
            message = crash.message if crash else report.longreprtext.rpartition("\n")[2]
            reason = cause(message, report.capstdout + report.capstderr)
        journal.append(self._path, TestResult(report.nodeid, report.outcome, reason[:200]))
