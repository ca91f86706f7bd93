# SPDX-License-Identifier: Apache-2.0
"""Saves and prints results while a benchmark runs."""

import json
import os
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
    if path is None:
        return
    text = json.dumps(rounded(record)) + "\n"
    if path.is_symlink() or (path.exists() and not path.is_file()):  # Such as /dev/stdout.
        path.write_text(text, encoding="utf-8")
        return
    # A run that is killed leaves the last whole file.
    draft = path.with_name(f"{path.name}.{os.getpid()}")
    draft.write_text(text, encoding="utf-8")
    draft.replace(path)


def note(text: str) -> None:
    """Prints the progress of the benchmark to stderr."""
    print(text, file=sys.stderr, flush=True)
