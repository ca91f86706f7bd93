# SPDX-License-Identifier: Apache-2.0
"""Generates docs/options.md from the option classes.

python tools/options_page.py docs/options.md
"""

import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import attrs

from umbp.backends.registry import find_backend
from umbp.connector.start.config import ConnectorOptions
from umbp.options import DEFAULT_WHERE, OptionRow, option_rows

BACKENDS: Final = ("memory", "shared", "embedded", "standalone", "distributed")
"""umbp's own backends, in the order of the page."""
_WITHOUT_MORI: Final = {"memory", "shared"}
_FIRST: Final = (
    *("backend", "master_address", "trust_network", "total_capacity_bytes", "capacity_bytes"),
    *("address", "disk_path", "disk_capacity_bytes", "store_url", "store_capacity_bytes"),
    "lost_prefix_wait_percent",
)
"""Most users need only these, so they lead their tables."""
_LAST: Final = (
    *("load_async", "lookup_async", "load_overlap", "enable_lookup", "queue_limit", "prefault"),
    *("max_pinned_percent", "load_failure_quarantine_ms", "keep_load_failure_policy"),
    *("socket_dir", "disk_adopt"),
)
"""These are rarely needed."""
_COMMON_HELP: Final = {
    "capacity_bytes": "The size of each rank's pool, in place of total_capacity_bytes. With "
    "`shared` and `standalone`, the size of the pool that all engines of the host share.",
    "address": "Where the pool's server listens: unix:///absolute/path. The default is a socket in "
    "the system's folder for temporary files.",
    "disk_capacity_bytes": "The disk space for KV, summed over all ranks, and with `shared` over "
    "all engines. It is required with disk_path.",
    "disk_write_bytes_per_s": "The limit on writes to the disk, summed like its capacity. The "
    "default is 1 GiB/s, within [a daily budget](sizing.md#the-write-budget) that this lifts.",
    "use_hugepages": "Put the pool into reserved huge pages of 2 MiB. If too few are free, true "
    "stops the start, and null takes normal pages. MORI's backends have no null, and always take "
    "normal pages then.",
    "dedup_tp_replicated_kv": "Keep one copy of each block for tensor-parallel ranks that hold the "
    "same KV. The default is true, except for `memory` on ROCm.",
    "device_staging": "Gather each block in a buffer on the GPU, so that MORI copies it in one "
    "piece. The default is true on NVIDIA GPUs. Only `embedded` can do without these buffers.",
    "log_level": "The log level of MORI. With null, MORI_UMBP_LOG_LEVEL decides.",
    "startup_timeout_ms": "How long an engine waits for the server or the master when it starts.",
}
"""One description for each option that the backends describe in different words."""
_INTRODUCTION: Final = f"""\
# Options

All options go into `{DEFAULT_WHERE}`, as in [this configuration](quickstart.md#configure).
Most users need only a size, and perhaps a disk. A wrong name or value stops the engine before it
loads the model. `umbp options` prints the options of each installed backend.

Write a size as `"32GiB"` or `"32GB"`, a rate as `"4GiB/s"`, and a time as `30000` or `"30s"`.
As in vLLM, `"32G"` means GiB and `"32g"` GB.
A path may begin with `~`, but umbp expands no variable.

<!-- `make docs` generates this page from the code. -->
"""


def options_page() -> str:
    owners: dict[str, dict[str, OptionRow]] = {}
    for backend in BACKENDS:
        for row in option_rows(find_backend(backend).options_type):
            owners.setdefault(row.name, {})[backend] = row
    rows = sorted((_one_row(list(some.values())) for some in owners.values()), key=_place)
    backends = {
        name: "all" if len(some) == len(BACKENDS) else ", ".join(some)
        for name, some in owners.items()
    }
    of_mori = [row for row in rows if not owners[row.name].keys() & _WITHOUT_MORI]
    tables = {
        "Pool, disk and store": option_table((row for row in rows if row not in of_mori), backends),
        "Connector": option_table(sorted(option_rows(ConnectorOptions), key=_place)),
        "Only for MORI's backends": option_table(of_mori, backends),
    }
    return "\n".join([_INTRODUCTION, *(f"## {name}\n\n{one}" for name, one in tables.items())])


def _one_row(rows: list[OptionRow]) -> OptionRow:
    if len(set(rows)) == 1:
        return rows[0]
    return attrs.evolve(rows[0], help=_COMMON_HELP[rows[0].name])


def _place(row: OptionRow) -> int:
    return _FIRST.index(row.name) if row.name in _FIRST else len(_FIRST) + (row.name in _LAST)


def option_table(rows: Iterable[OptionRow], backends: Mapping[str, str] | None = None) -> str:
    """Returns options as a Markdown table. ``backends`` names those that have each option."""
    head = ["Option", "Type", "Default", "Unit", "Meaning", *(["Backends"] if backends else [])]
    lines = [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
    for row in rows:
        default = row.default if row.default == "required" else f"`{row.default}`"
        texts = [f"`{row.name}`", row.accepts, default, row.unit, row.help]
        texts += [backends[row.name]] if backends else []
        cells = [text.replace("|", "\\|").replace("\n", " ") for text in texts]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("give the file to write: python tools/options_page.py docs/options.md")
    Path(sys.argv[1]).write_text(options_page(), encoding="utf-8")
