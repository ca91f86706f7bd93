# SPDX-License-Identifier: Apache-2.0
"""The results of a step's tests, a line for each. A step that is stopped keeps them."""

import contextlib
import json
from pathlib import Path
from typing import NamedTuple


class TestResult(NamedTuple):
    """The outcome is "passed", "skipped", "failed" or "other tokens"."""

    test: str
    outcome: str
    reason: str = ""


def append(path: Path, result: TestResult) -> None:
    """Adds a line. It begins with a line break, in case the last one was cut off."""
    with path.open("a", encoding="utf-8") as file:
        file.write(f"\n{json.dumps(result)}")


def read(path: Path) -> list[TestResult]:
    """Returns a result for each test. A failure counts, even if the test passed before or later."""
    results: dict[str, TestResult] = {}
    for line in path.read_text(encoding="utf-8").splitlines() if path.exists() else ():
        with contextlib.suppress(ValueError):
            result = TestResult(*json.loads(line))
            if results.setdefault(result.test, result).outcome in ("passed", "skipped"):
                results[result.test] = result
    return list(results.values())
