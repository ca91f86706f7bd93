# SPDX-License-Identifier: Apache-2.0
"""A table of speeds and a sentence for each target, from the benchmark's samples."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any, Final

from benchmarks.serve import report
from benchmarks.serve.cases import DOCUMENTS, NO_HITS, RESTORE, UNDER_LOAD, kind_of_case
from benchmarks.serve.engines import EMBEDDED, FLOOR, OURS, PEERS, SHARED, STANDALONE, WINDOWED
from benchmarks.serve.figures import COMPUTED, THROUGHPUT, TURN, TURNS, median
from benchmarks.serve.limit import LIMIT
from benchmarks.serve.models import HYBRID, WINDOWS
from benchmarks.serve.record import read
from benchmarks.serve.targets import MET, MIN_ROUNDS, TARGETS, Ratio, faults, ratios
from gpu_run.folder import Folder

_ROWS: Final = (
    (RESTORE, "restored", "a prompt of {first_tokens[0]:,} tokens is reused"),
    ("chat", TURN, "end-to-end latency in {conversations} chats"),
    ("chat", "TTFT p50", "follow-up questions in {conversations} chats"),
    ("agent", "TTFT p50", "later turns of {conversations} agents"),
    ("hybrid agent_shared", "TTFT p50", "{conversations} agents, a model with recurrent state"),
    ("hybrid documents", "TTFT p50", "questions on {conversations} documents, the same model"),
    ("windows documents", "TTFT p50", "questions on {conversations} documents, sliding windows"),
    ("full", THROUGHPUT, "output tokens/s, {conversations} chats without pauses"),
)
_CASES: Final = {
    RESTORE: "For a prompt that is reused",
    NO_HITS: "Without prefix reuse",
    "chat": "In chats",
    "agent": "For agents",
    "agent_shared": "For agents with one system prompt",
    DOCUMENTS: "For questions on documents",
    "full": "At full load",
    "full_small_pool": "At full load with a small pool",
    "agents_below": "For agents that fit into the pool",
    "agents_around": "For agents that just outgrow the pool",
    "agents_beyond": "For agents that outgrow GPU and pool",
}
_MODELS: Final = {
    HYBRID: ", on a model with recurrent state",
    WINDOWS: ", on a model with sliding windows",
}
_FIGURES: Final = {
    TURN: "the end-to-end latency",
    "TTFT p90": "the 90th percentile of the time to first token",
    COMPUTED: "the number of prefill tokens in the worst round",
    "TTFT p50": "the time to first token",
    "restored": "the time to first token",
    "GPU hit": "the time to first token of a hit on the GPU",
    "ITL mean": "the inter-token latency",
    THROUGHPUT: "the number of output tokens a second",
    TURNS: "the number of turns a minute",
}
_ENGINES: Final = {
    OURS: "umbp",
    SHARED: "umbp's backend `shared`",
    EMBEDDED: "umbp's backend `embedded`",
    STANDALONE: "umbp's backend `standalone`",
    "none": "no connector",
    FLOOR: "no connector and all KV on the GPU",
    "SimpleCPUOffload": "vLLM's `SimpleCPUOffloadConnector`",
    WINDOWED: "vLLM's `SimpleCPUOffloadConnector` and admission window",
    "Offloading": "vLLM's `OffloadingConnector`",
}
_LIMIT: Final = "the least possible (a plain copy of the KV, or a hit on the GPU if that is slower)"


def _sentence(ratio: Ratio) -> str:
    """Says what a ratio compares, without the benchmark's own terms."""
    one = ratio.comparison
    where = _CASES[kind_of_case(one.case)] + _MODELS.get(one.case.split()[0], "")
    rival = f"that with {_ENGINES.get(ratio.rival, ratio.rival)}"
    verdict = {MET: "Goal met", "missed": "Goal missed"}.get(ratio.verdict)
    verdict = verdict or ratio.verdict.replace("open", "Undecided", 1)
    return (
        f"**{verdict}.** {where}: with {_ENGINES[one.engine]}, {_FIGURES[one.figure]} is "
        f"{ratio.value:.2f} times {_LIMIT if ratio.rival == LIMIT else rival}. "
        f"The goal is {one.side} {ratio.limit:.2f}. "
        f"Typical rounds gave {ratio.spread[0]:.2f} to {ratio.spread[1]:.2f}."
    )


def _cell(label: str, entry: Mapping[str, Any], engine: str, figure: str) -> str:
    if fault := faults(label, entry).get(engine):
        return fault.partition(":")[0]
    if not (rounds := entry["samples"].get(engine)):
        return "not measured"
    text = f"{median(rounds, figure):,.0f}{'' if figure in (THROUGHPUT, TURNS) else ' ms'}"
    return text if len(rounds) >= MIN_ROUNDS else f"{text} ({len(rounds)} of {MIN_ROUNDS} rounds)"


def _under_load(cases: Mapping[str, Any]) -> Iterator[str]:
    figures = (TURNS, "TTFT p50", "TTFT p90", "TTFT longest")
    if not (entries := {label: cases[label] for label in UNDER_LOAD if label in cases}):
        return
    yield "| agents | | turns a minute | first token: median | 90th percentile | longest |"
    yield "| --- " * (2 + len(figures)) + "|"
    for label, entry in entries.items():
        for engine in sorted({*entry["samples"], *entry["failed"]}):
            cells = " | ".join(_cell(label, entry, engine, figure) for figure in figures)
            yield f"| {entry['load']['conversations']} | {_ENGINES.get(engine, engine)} | {cells} |"
    yield ""


def _with_ample_pool(cases: Mapping[str, Any]) -> Iterator[str]:
    if not (rows := [(cases[row[0]], row) for row in _ROWS if row[0] in cases]):
        return
    tried = {name for entry, _ in rows for name in (*entry["samples"], *entry["failed"])}
    engines = [name for name in ("none", *PEERS, OURS) if name in tried]
    yield f"| | {' | '.join(_ENGINES.get(one, one) for one in engines)} |"
    yield "| --- " * (1 + len(engines)) + "|"
    for entry, (label, figure, title) in rows:
        cells = [_cell(label, entry, engine, figure) for engine in engines]
        yield f"| {title.format(**entry['load'])} | {' | '.join(cells)} |"
    yield ""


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
    yield "Times are to the first token, unless a row says otherwise."
    yield "Each figure is the median of several rounds. A goal compares the engines round by round."
    yield ""
    yield from _under_load(cases)
    yield from _with_ample_pool(cases)
    judged = [ratio for ratio in ratios(cases) if ratio.verdict]
    yield from (f"* {_sentence(ratio)}" for ratio in judged)
    yield (
        f"* This run has measured {len(judged)} of umbp's {len(TARGETS)} goals for speed. A missed "
        "goal fails no step. `python benchmarks/serve --summary` measures all."
    )
    if compiled := results.get("compiled"):
        yield f"* These servers have found nothing in vLLM's compile cache: {'; '.join(compiled)}."
    yield ""
    samples = f"[these samples]({folder.samples.name})"
    yield f"[All figures and timelines]({folder.tables.name}) come from {samples}."
