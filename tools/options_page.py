# SPDX-License-Identifier: Apache-2.0
"""Generates docs/options.md from the option classes.

python tools/options_page.py docs/options.md
"""

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from umbp.backends.registry import find_backend, installed_backends
from umbp.cli.listing import options_by_owner, title
from umbp.connector.start.config import ConnectorOptions
from umbp.options import DEFAULT_WHERE, OptionRow, option_rows

_DISTRIBUTION: Final = "umbp"
"""The page lists only the backends of this distribution."""

_MAIN: Final = ("total_capacity_bytes", "disk_path", "disk_capacity_bytes")
_RARE: Final = (
    *("load_async", "lookup_async", "load_overlap", "enable_lookup", "queue_limit", "prefault"),
    *("max_pinned_percent", "load_failure_quarantine_ms", "keep_load_failure_policy"),
    *("socket_dir", "disk_adopt"),
)

_INTRODUCTION: Final = f"""\
# Options

All options go into `{DEFAULT_WHERE}`, which is a JSON object inside vLLM's
`--kv-transfer-config`. The [quick start](quickstart.md#serve-and-check) shows a whole command.
An unknown name, a wrong type or a value out of range stops the engine before it loads the model.
The command `umbp options` also lists the options of backends from other packages.

<!-- `make docs` generates this page from the code. -->
"""
_BEFORE_MAIN: Final = """\
## Most users need three

All three work with the default backend, `memory`. `total_capacity_bytes` also works with `embedded`
and `distributed`. The backend [`shared`](shared.md) has `disk_path`, too, but it has
[its own options for the sizes](#backend-shared), which are totals for all engines of a host.
"""
_BEFORE_RARE: Final = """\
## Rarely needed

These options work with every backend, except that `shared` and `standalone` lack `prefault`.
"""
_SPELLINGS: Final = """\
## How to write values

| value | spellings |
| --- | --- |
| 32 times 1024³ bytes | `"32GiB"`, `"32Gi"`, and `"32G"` as in vLLM (not as in Kubernetes) |
| 32 times 1000³ bytes | `"32GB"`, `32e9`, and `"32g"` as in vLLM |
| a time in ms | `30000`, `"30s"` |
| a number | `1000000`, `"1,000,000"` |
| true | `true`, `"true"`, `"yes"`, `"on"`, `1` |
| a path | `"/home/kim/kv"`, `"~/kv"` |
"""


def options_page() -> str:
    types = {
        installed.name: find_backend(installed.name).options_type
        for installed in installed_backends()
        if installed.distribution == _DISTRIBUTION
    }
    sections = options_by_owner(types)
    by_name = {
        row.name: row for row in (*option_rows(ConnectorOptions), *option_rows(types["memory"]))
    }
    common = [by_name[name] for name in (*_MAIN, *_RARE)]
    parts = [_INTRODUCTION, _BEFORE_MAIN, option_table(by_name[name] for name in _MAIN)]
    for owners, rows in sections.items():
        others = [row for row in rows if row not in common]
        parts += [f"## {title(owners)}\n", option_table(others)] if others else []
    parts += [_BEFORE_RARE, option_table(by_name[name] for name in _RARE)]
    return "\n".join([*parts, _SPELLINGS])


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
