# SPDX-License-Identifier: Apache-2.0
"""Calls pytest with pytest-xdist, and reads its results from JUnit's XML."""

from __future__ import annotations

import re
import subprocess
from typing import TYPE_CHECKING, Final, Literal, NamedTuple
from xml.etree import ElementTree

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

NO_TESTS: Final = 5
"""pytest's exit status if it has selected no tests."""
_PYTEST: Final = (
    *("python", "-m", "pytest", "-q", "--numprocesses=auto"),
    "--dist=loadfile",  # The tests of a file share engines and servers.
    "--max-worker-restart=0",  # Each new worker would begin with the test that has crashed.
)
_ERROR: Final = re.compile(
    r"\b\w+(?:Error|Exception): .*|.*(?:Segmentation fault|Illegal instruction).*"
)


class Entry(NamedTuple):
    """The result of a test, or of a module that pytest could not collect."""

    test: str
    outcome: Literal["passed", "skipped", "failed"]
    reason: str = ""
    duration_s: float = 0.0

    @property
    def file(self) -> str:
        return self.test.partition("::")[0]


def run(arguments: Sequence[str], variables: Mapping[str, str], report: Path) -> list[Entry]:
    """Runs pytest, which writes ``report``, and returns the results."""
    report.parent.mkdir(parents=True, exist_ok=True)
    report.unlink(missing_ok=True)
    command = [*_PYTEST, f"--junitxml={report}", *arguments]
    status = subprocess.run(command, env=variables, check=False).returncode
    entries = read(report) if report.exists() else []
    has_failures = any(entry.outcome == "failed" for entry in entries)
    if status not in (0, NO_TESTS) and not (status == 1 and has_failures):
        entries.append(Entry("pytest", "failed", f"ended outside a test: exit status {status}"))
    return entries


def read(report: Path) -> list[Entry]:
    """Returns the results in a file that ``run`` has written."""
    return [_entry(case) for case in ElementTree.parse(report).iter("testcase")]


def cause(message: str, printed: str) -> str:
    """Returns one line on a failure, given its message and the test's output."""
    reason = message.partition("\n")[0]
    if reason.endswith("Traceback (most recent call last):"):
        # A program's traceback names the cause in its last line.
        reason = message.partition("\nassert ")[0].strip().rpartition("\n")[2].strip()
    if error := _ERROR.search(printed):
        # The first error of a server says more than the test that has waited for it.
        reason += f" (printed first: {error[0][:300]})"
    return reason


def _entry(case: ElementTree.Element) -> Entry:
    module, name = case.get("classname", ""), case.get("name", "")
    found = re.fullmatch(r"((?:\w+\.)*test_\w+)(?:\.(.+))?", module or name)
    names = [found[1].replace(".", "/") + ".py", found[2], module and name] if found else [name]
    test, duration_s = "::".join(filter(None, names)), float(case.get("time", 0))
    for kind in case:
        message, text = kind.get("message", ""), (kind.text or "").strip()
        if not module:
            message = text.rpartition("\n")[2]  # The message only says that this is a module.
        if kind.tag in ("failure", "error"):
            printed = case.findtext("system-out", "") + case.findtext("system-err", "")
            return Entry(test, "failed", cause(message, printed), duration_s)
        if kind.tag == "skipped" and kind.get("type") != "pytest.xfail":
            return Entry(test, "skipped", message, duration_s)
    return Entry(test, "passed", "", duration_s)
