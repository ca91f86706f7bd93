# SPDX-License-Identifier: Apache-2.0
"""Writes the reports of an engine."""

import json
from pathlib import Path
from typing import Any

MANIFEST = {
    "format": 1,
    "hash": {"algorithm": "sha256", "seed": ""},
    "draft_model": None,
    "groups": [{"block_size": 16, "specs": ["Full(16)"]}],
    "writer": {"attention_by_kind": {}},
}


def write(path: Path, **changes: Any) -> Path:
    report = {"instance": path.name.partition(".")[0], "manifest": MANIFEST | changes}
    path.write_text(json.dumps(report))
    return path
