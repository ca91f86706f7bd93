# SPDX-License-Identifier: Apache-2.0
"""Saves and prints results while a benchmark runs."""

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any


def report_missed(missed: Sequence[str], *, check: bool) -> int:
    """Prints each missed target and each failed engine, and returns the exit status."""
    for line in missed:
        print(f"missed: {line}")
    return 1 if missed and check else 0


def rounded(value: Any) -> Any:
    """Rounds all seconds in nested lists and dictionaries to microseconds."""
    if isinstance(value, float):
        return round(value, 6)
    if isinstance(value, dict):
        return {name: rounded(one) for name, one in value.items()}
    return [rounded(one) for one in value] if isinstance(value, list) else value


def save(path: Path | None, record: Mapping[str, Any]) -> None:
    """Writes the record of all measurements so far, if the user has named a file."""
    if path is not None:
        path.write_text(json.dumps(rounded(record)) + "\n", encoding="utf-8")


def note(text: str) -> None:
    """Prints the progress of the benchmark to stderr."""
    print(text, file=sys.stderr, flush=True)
