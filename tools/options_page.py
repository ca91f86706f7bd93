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
from umbp.options import DEFAULT_WHERE, OptionRow

_DISTRIBUTION: Final = "umbp"
"""The page lists only the backends of this distribution."""

_INTRODUCTION: Final = f"""\
# Options

Write all options into one JSON object, `{DEFAULT_WHERE}` in vLLM's
`--kv-transfer-config`. An unknown name, a wrong type or a value out of range stops the engine
before it loads the model. An *object* is the stored KV of one block, usually of one rank
([more terms](architecture.md#vocabulary)). MORI is the library behind the backends `embedded`,
`standalone` and `distributed`.

| value | spellings |
| --- | --- |
| 32 times 1024³ bytes | `"32GiB"`, `"32Gi"`, and `"32G"` as in vLLM (not as in Kubernetes) |
| 32 times 1000³ bytes | `"32GB"`, `32e9`, and `"32g"` as in vLLM |
| a time in ms | `30000`, `"30s"` |
| a number | `1000000`, `"1,000,000"` |
| true | `true`, `"true"`, `"yes"`, `"on"`, `1` |
| a path | `"/home/kim/kv"`, `"~/kv"` |

`umbp options` prints the same list, with the options of other installed backends.

<!-- `make docs` generates this page from the code. -->
"""


def options_page() -> str:
    types = {
        installed.name: find_backend(installed.name).options_type
        for installed in installed_backends()
        if installed.distribution == _DISTRIBUTION
    }
    sections = options_by_owner(types).items()
    tables = [f"## {title(owners)}\n\n{option_table(rows)}" for owners, rows in sections]
    return "\n".join([_INTRODUCTION, *tables])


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
