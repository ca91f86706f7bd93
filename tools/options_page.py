# SPDX-License-Identifier: Apache-2.0
"""Generates docs/options.md from the option classes.

python tools/options_page.py docs/options.md
"""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from umbp.backends.registry import find_backend
from umbp.connector.start.config import ConnectorOptions
from umbp.options import DEFAULT_WHERE, OptionRow, option_rows

BACKENDS: Final = ("memory", "shared", "embedded", "standalone", "distributed")
"""umbp's own backends, in the order of the page."""

_FIRST: Final = (
    *("backend", "master_address", "trust_network", "total_capacity_bytes", "capacity_bytes"),
    *("address", "disk_path", "disk_capacity_bytes"),
)
"""Most users need only these, so they lead their tables."""

_LAST: Final = (
    *("load_async", "lookup_async", "load_overlap", "enable_lookup", "queue_limit", "prefault"),
    *("max_pinned_percent", "load_failure_quarantine_ms", "keep_load_failure_policy"),
    *("socket_dir", "disk_adopt"),
)
"""These are rarely needed."""

_INTRODUCTION: Final = f"""\
# Configuration options

All options go into `{DEFAULT_WHERE}`, as in [this configuration](quickstart.md#configure).
You need the table of [your backend](sizing.md#choose-a-backend), and that of
[the connector](#connector), whose options work with every backend. The most common options come
first. An unknown name, a wrong type or a value out of range stops the engine before it loads the
model. The command `umbp options` also lists the options of backends from other packages.

<!-- `make docs` generates this page from the code. -->
"""
_SPELLINGS: Final = """\
## How to write values

| value | spellings |
| --- | --- |
| 32 times 1024³ bytes | `"32GiB"`, `"32Gi"`, and `"32G"` as in vLLM (not as in Kubernetes) |
| 32 times 1000³ bytes | `"32GB"`, `32e9`, and `"32g"` as in vLLM |
| a rate, in an option whose name ends in `_per_s` | `"4GiB/s"`, `"4GiB"` |
| a time in ms | `30000`, `"30s"` |
| a number | `1000000`, `"1,000,000"` |
| true | `true`, `"true"`, `"yes"`, `"on"`, `1` |
| a path | `"/home/kim/kv"`, `"~/kv"` |
"""


def options_page() -> str:
    owners = {f"Backend {name}": find_backend(name).options_type for name in BACKENDS}
    parts = [_INTRODUCTION]
    for heading, options_type in {**owners, "Connector": ConnectorOptions}.items():
        parts += [f"## {heading}\n", option_table(sorted(option_rows(options_type), key=_place))]
    return "\n".join([*parts, _SPELLINGS])


def _place(row: OptionRow) -> int:
    return _FIRST.index(row.name) if row.name in _FIRST else len(_FIRST) + (row.name in _LAST)


def option_table(rows: Iterable[OptionRow]) -> str:
    """Returns options as a Markdown table."""
    lines = ["| Option | Type | Default | Unit | Meaning |", "|---|---|---|---|---|"]
    for row in rows:
        default = row.default if row.default == "required" else f"`{row.default}`"
        texts = (f"`{row.name}`", row.accepts, default, row.unit, row.help)
        cells = [text.replace("|", "\\|").replace("\n", " ") for text in texts]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("give the file to write: python tools/options_page.py docs/options.md")
    Path(sys.argv[1]).write_text(options_page(), encoding="utf-8")
