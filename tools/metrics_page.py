# SPDX-License-Identifier: Apache-2.0
"""Generates the lists at the end of docs/metrics.md from the table of metrics.

python tools/metrics_page.py docs/metrics.md
"""

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from umbp.connector.reporting.metric_table import BUCKETS_S, METRICS, Kind, Metric

_PAGE: Final = Path(__file__).parents[1] / "docs" / "metrics.md"
_MARKER: Final = "<!-- `make docs` generates the rest of this page from the code. -->\n"

_HEADINGS: Final = {
    Kind.COUNTER: "Counters",
    Kind.GAUGE: "Gauges",
    Kind.HISTOGRAM: "Histograms",
}


def metrics_page() -> str:
    return "\n".join(_sections())


def _sections() -> Iterator[str]:
    page = _PAGE.read_text(encoding="utf-8")
    yield page[: page.index(_MARKER)] + _MARKER
    for kind, heading in _HEADINGS.items():
        yield f"## {heading}\n"
        if kind is Kind.HISTOGRAM:
            bounds = ", ".join(f"{bound:g}" for bound in BUCKETS_S)
            yield f"Upper bounds of the buckets, in seconds: {bounds}.\n"
        yield "| metric | labels | meaning |\n|---|---|---|"
        for metric in METRICS:
            if metric.kind is kind:
                yield f"| `{metric.name}` | {_labels(metric)} | {metric.help} |"
        yield ""


def _labels(metric: Metric) -> str:
    parts = [f"`{name}`" for name in metric.own_labels[1:] if name not in metric.labels]
    for at, name in enumerate(metric.labels):
        values = dict.fromkeys(sample[at] for sample in metric.samples.values())
        parts.append(f"`{name}`: " + ", ".join(values))
    return "; ".join(parts)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("give the file to write: python tools/metrics_page.py docs/metrics.md")
    Path(sys.argv[1]).write_text(metrics_page(), encoding="utf-8")
