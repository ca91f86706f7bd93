# SPDX-License-Identifier: Apache-2.0
"""The README's table and the ratios of the targets, from the benchmark's samples."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

from benchmarks.serve import report
from benchmarks.serve.cases import RESTORE
from benchmarks.serve.engines import OURS, PEERS
from benchmarks.serve.figures import THROUGHPUT, median
from benchmarks.serve.record import read
from benchmarks.serve.targets import MIN_ROUNDS, TARGETS, faults, ratios
from gpu_run.folder import Folder

_ROWS: Final = (
    (RESTORE, "restored", "a prompt of {first_tokens[0]:,} tokens comes back"),
    ("chat", "TTFT p50", "follow-up questions in {conversations} chats"),
    ("agent", "TTFT p50", "later turns of {conversations} agents"),
    ("hybrid agent_shared", "TTFT p50", "{conversations} agents with one system prompt, hybrid"),
    ("full", THROUGHPUT, "answer tokens a second, {conversations} chats without pauses"),
)


def _cell(label: str, entry: Mapping[str, Any], engine: str, figure: str) -> str:
    if fault := faults(label, entry).get(engine):
        return fault.partition(":")[0]
    if not (rounds := entry["samples"].get(engine)):
        return "not measured"
    text = f"{median(rounds, figure):,.0f}{'' if figure == THROUGHPUT else ' ms'}"
    return text if len(rounds) >= MIN_ROUNDS else f"{text} ({len(rounds)} of {MIN_ROUNDS} rounds)"


def speed_lines(folder: Folder) -> Iterator[str]:
    """Yields the page's section on speed, and saves the benchmark's own tables."""
    results = read(folder.samples) if folder.samples.exists() else {"cases": {}}
    cases = results["cases"]
    if not any(entry["samples"] for entry in cases.values()):
        yield "Nothing is measured."
        return
    with folder.tables.open("w", encoding="utf-8") as file, contextlib.redirect_stdout(file):
        report.print_tables(results)
        report.judge(results)
    tried = {name for entry in cases.values() for name in (*entry["samples"], *entry["failed"])}
    engines = [name for name in ("none", *PEERS, OURS) if name in tried]
    yield "Times are to the first token. Each figure is the median of its rounds."
    yield ""
    yield f"| | {' | '.join('no connector' if one == 'none' else one for one in engines)} |"
    yield "| --- " * (1 + len(engines)) + "|"
    for label, figure, title in _ROWS:
        if entry := cases.get(label):
            cells = [_cell(label, entry, engine, figure) for engine in engines]
            yield f"| {title.format(**entry['load'])} | {' | '.join(cells)} |"
    yield ""
    judged = [ratio for ratio in ratios(cases) if ratio.verdict]
    yield from (f"* {ratio}" for ratio in judged)
    yield (
        f"* {len(TARGETS) - len(judged)} of {len(TARGETS)} targets have no ratio. "
        "`python benchmarks/serve --summary` measures all."
    )
    yield ""
    yield f"[All figures]({folder.tables.name}) come from [these samples]({folder.samples.name})."
