# SPDX-License-Identifier: Apache-2.0
"""Finds an engine's reports, if the user names ``report_dir`` and not a file in it."""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from umbp.errors import ConfigError
from umbp.utils.console import say

MANIFESTS: Final = "*.manifest.json"
LOOKUPS: Final = "*.lookups.jsonl"
TRACES: Final = "*.trace.jsonl"

_OPTIONS: Final = {MANIFESTS: "report_dir", LOOKUPS: "explain_lookups", TRACES: "trace_bytes"}


def reports_in(path: Path, pattern: str) -> list[Path]:
    """Returns a file itself, or a directory's reports of one kind, which it must have."""
    if not path.is_dir():
        return [path]
    found = sorted(one for one in path.glob(pattern) if one.is_file())
    if not found:
        raise ConfigError(
            f"{path} has no file {pattern} that this user can see; an engine writes one with "
            f"option {_OPTIONS[pattern]}"
        )
    return found


def newest(files: Sequence[Path], noun: str) -> Path:
    """Returns the file that was written last, and names it if there was a choice."""
    chosen = max(files, key=lambda path: path.stat().st_mtime_ns)
    if len(files) > 1:
        say(f"{chosen} is the newest of {len(files)} {noun}", file=sys.stderr)
    return chosen
