# SPDX-License-Identifier: Apache-2.0
"""Draws the chart of the README and of docs/speed.md from the samples in benchmarks/results.

python tools/plot_speed.py [--into docs] [--summary FILE]

With --summary, it also draws the TTFT of all requests, the throughput and the restores of that run.
Only this script needs matplotlib: pip install matplotlib.
"""

import argparse
import json
import math
import statistics
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

try:
    import matplotlib as mpl
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
except ImportError:
    sys.exit("tools/plot_speed.py needs matplotlib: pip install matplotlib")

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT))

from figures import Runs, simulated  # noqa: E402

from benchmarks.serve.engines import OURS, TRACED, kind_of  # noqa: E402
from benchmarks.serve.figures import THROUGHPUT, values  # noqa: E402
from benchmarks.serve.limit import limits_of  # noqa: E402

STAGES: Final = {
    "cold_s": ("new prompt", "#b0b7c3"),
    "hit_s": ("still in GPU memory", "#6c9bd2"),
    "restored_s": ("evicted from GPU memory", "#d9733a"),
}
NAMES: Final = {
    "none": "no connector",
    "floor": "all KV fits on the GPU",
    "SimpleCPUOffload": "vLLM's SimpleCPUOffload",
    "Offloading": "vLLM's Offloading",
    "v1/umbp": "vLLM's UMBPStore",
}
TITLES: Final = {
    "chat": "{conversations} chats",
    "agent": "{conversations} agents with long prompts",
    "small_pool": "{conversations} chats, with a small pool",
    "agent_shared": "{conversations} agents, shared prompt",
    "agent_ahead": "{conversations} agents that send ahead",
    "hybrid chat": "hybrid: {conversations} chats",
    "hybrid agent": "hybrid: {conversations} agents",
    "hybrid agent_shared": "hybrid: {conversations} agents, shared prompt",
    "hybrid agent_ahead": "hybrid: {conversations} agents that send ahead",
}
FULL_LOADS: Final = {
    "full": "large pool",
    "full_small_pool": "small pool",
    "hybrid full": "hybrid, large pool",
    "hybrid full_small_pool": "hybrid, small pool",
}
PANELS_IN_A_ROW: Final = 3
COLOURS: Final = {
    "umbp memory": "#d9733a",
    "floor": "#333333",
    "none": "#b0b7c3",
    "SimpleCPUOffload": "#3f7fc4",
    "Offloading": "#4a9c6d",
}
BAR_HEIGHT: Final = 0.26
UNDER_LOAD: Final = {
    "umbp": ("umbp", COLOURS[OURS], "o-"),
    "umbp-embedded": ("umbp, with MORI's pool", "#7a3410", "D-"),
    "lmcache": ("LMCache", "#9467bd", "^--"),
    "simple-lazy+window+seqs=4+step=16384": (
        f"{NAMES['SimpleCPUOffload']}, tuned",
        "#2a9d6a",
        "v-.",
    ),
    "simple": (NAMES["SimpleCPUOffload"], COLOURS["SimpleCPUOffload"], "s-"),
    "none": ("vLLM alone", "#7d8594", "x:"),
}
SHIFT_AGENTS: Final = 0.5
"""Each line is drawn this far to the right of the one before, so that their bars do not overlap."""
LOAD_PANELS: Final = {
    "turns_a_minute": "Turns a minute\n(higher is better)",
    "ttft_max_s": "Longest wait for the first token, in seconds\n(lower is better)",
}


def compared(cases: Mapping[str, Any]) -> dict[str, Any]:
    """Leaves out the engine that records a trace, and the cases that no other engine has run."""
    found = {}
    for case, record in cases.items():
        samples = {name: one for name, one in record["samples"].items() if kind_of(name) != TRACED}
        if samples:
            found[case] = {**record, "samples": samples}
    return found


def colours_of(cases: Mapping[str, Any]) -> dict[str, str]:
    """Returns a colour for each engine."""
    engines = dict.fromkeys(engine for record in cases.values() for engine in record["samples"])
    others = [engine for engine in engines if engine not in COLOURS]
    return COLOURS | {engine: f"C{3 + index}" for index, engine in enumerate(others)}


def spread(found: Sequence[float]) -> tuple[float, float, float]:
    """Returns the median, and its distance to both quartiles."""
    if len(found) == 1:
        return found[0], 0.0, 0.0
    first, middle, third = statistics.quantiles(found, n=4, method="inclusive")
    return middle, middle - first, third - middle


def new_figure(height: float) -> Figure:
    """Returns an empty chart, ten inches wide."""
    return Figure(figsize=(10, height), layout="constrained")


def draw_load(seeds: Mapping[str, Runs]) -> Figure:
    """Draws the mean and the range of the clock's seeds against the agents of one Llama engine."""
    agents = sorted(seeds["umbp"])
    lines = {name: line for name, line in UNDER_LOAD.items() if name in seeds}
    figure = new_figure(4.3)
    panels = figure.subplots(1, len(LOAD_PANELS))
    for (field, title), axes in zip(LOAD_PANELS.items(), panels, strict=True):
        for index, (name, (label, colour, style)) in enumerate(lines.items()):
            counts = sorted(seeds[name])
            found = [[run[field] for run in seeds[name][one]] for one in counts]
            shifted = [one + SHIFT_AGENTS * (index - (len(lines) - 1) / 2) for one in counts]
            axes.vlines(shifted, list(map(min, found)), list(map(max, found)), colour, alpha=0.45)
            means = list(map(statistics.fmean, found))
            width = 2.5 if name == "umbp" else 1.5
            axes.plot(shifted, means, style, label=label, color=colour, ms=5, linewidth=width)
        axes.set_title(title, fontsize=10, loc="left")
        axes.set_xticks(agents)
        axes.set_xlabel("coding agents on one engine")
        axes.set_ylim(bottom=0)
        axes.grid(axis="y", alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("Simulation: Llama-3.1-8B, with the modelled times of an H200", weight="bold")
    figure.supxlabel(
        "A turn is one request of an agent, with its output. Lines show the mean of "
        f"{len(seeds['umbp'][agents[0]])} seeds, and bars their range.",
        fontsize=9,
    )
    figure.legend(handles=panels[0].lines, loc="outside right center", fontsize=9, frameon=False)
    return figure


def draw_conversations(cases: Mapping[str, Any]) -> Figure:
    """Draws a panel for each case that has follow-up questions."""
    shown, colours = [case for case in TITLES if case in cases], colours_of(cases)
    rows = math.ceil(len(shown) / PANELS_IN_A_ROW)
    figure = new_figure(1 + 3.6 * rows)
    grid = figure.subplots(rows, min(len(shown), PANELS_IN_A_ROW), sharey=True, squeeze=False)
    panels = list(grid.flat)
    for case, axes in zip(shown, panels, strict=False):
        draw_waits(axes, cases[case], colours)
        axes.set_title(TITLES[case].format(**cases[case]["load"]), fontsize=11)
    for axes in panels[len(shown) :]:
        axes.set_axis_off()
    figure.supylabel("% of follow-up questions that waited at most this long", fontsize=10)
    lines = {line.get_label(): line for axes in panels for line in axes.lines}
    figure.legend(handles=list(lines.values()), loc="outside lower center", ncols=5, fontsize=9)
    return figure


def draw_waits(axes: Axes, record: Mapping[str, Any], colours: Mapping[str, str]) -> None:
    """Draws each engine's times to the first token. Leaves out each conversation's first turn."""
    for engine, rounds in record["samples"].items():
        waits_ms = sorted(
            1e3 * one for sample in rounds for turn in sample["first_s"][1:] for one in turn
        )
        shares = [100 * (index + 1) / len(waits_ms) for index in range(len(waits_ms))]
        axes.step(
            waits_ms,
            shares,
            where="post",
            label=NAMES.get(engine, engine),
            color=colours[engine],
            linestyle=":" if engine == "floor" else "-",
            linewidth=2.5 if engine == "umbp memory" else 1.5,
        )
    axes.set_xscale("log")
    limits = axes.get_xlim()
    ticks = [one * power for power in (10, 100, 1000, 10000) for one in (1, 3)]
    axes.set_xticks(ticks, [f"{tick:,}" for tick in ticks])
    axes.set_xticks([], minor=True)
    axes.set_xlim(limits)
    axes.set_xlabel("TTFT in milliseconds")
    axes.grid(alpha=0.3)


def draw_restores(record: Mapping[str, Any]) -> Figure:
    """Draws each engine's median time to the first token, with and without reuse of KV."""
    figure = new_figure(4.6)
    axes = figure.add_subplot()
    engines = list(record["samples"])
    for index, (field, (stage, colour)) in enumerate(STAGES.items()):
        found = [
            spread([1e3 * sample[field] for sample in record["samples"][engine]])
            for engine in engines
        ]
        bars = axes.barh(
            [row + (index - 1) * BAR_HEIGHT for row in range(len(engines))],
            [middle for middle, _, _ in found],
            BAR_HEIGHT,
            xerr=[[below for _, below, _ in found], [above for _, _, above in found]],
            color=colour,
            label=stage,
            error_kw={"elinewidth": 1},
        )
        # The line of the limit must not strike through a number.
        cover = {"facecolor": "white", "edgecolor": "none", "pad": 0}
        axes.bar_label(bars, fmt="%.1f", padding=3, fontsize=9, bbox=cover)
    if limits := limits_of(record["samples"], OURS):
        limit_ms = 1e3 * statistics.median(one.seconds for one in limits)
        axes.axvline(limit_ms, color="#333333", linestyle=":", label="limit of a restore")
    axes.margins(x=0.08)
    names = NAMES | {"floor": "no connector, large KV memory"}  # This case empties its cache, too.
    axes.set_yticks(range(len(engines)), [names.get(engine, engine) for engine in engines])
    axes.invert_yaxis()
    axes.set_xlabel("TTFT in milliseconds: median, with quartiles")
    axes.set_title(f"A prompt of {record['load']['first_tokens'][0]:,} tokens")
    figure.legend(loc="outside lower center", ncols=len(STAGES) + bool(limits))
    return figure


def draw_throughput(cases: Mapping[str, Any]) -> Figure:
    """Draws each engine's answer tokens a second, with a panel for each case at full load."""
    shown, colours = [case for case in FULL_LOADS if case in cases], colours_of(cases)
    figure = new_figure(0.8 + 1.6 * len(shown))
    panels = figure.subplots(len(shown), sharex=True, squeeze=False)[:, 0]
    for case, axes in zip(shown, panels, strict=True):
        samples = cases[case]["samples"]
        middles, *errors = zip(
            *(spread(values(rounds, THROUGHPUT)) for rounds in samples.values()), strict=True
        )
        names = [NAMES.get(engine, engine) for engine in samples]
        bars = axes.barh(names, middles, xerr=errors, color=[colours[one] for one in samples])
        axes.bar_label(bars, fmt="%.0f", padding=3, fontsize=9)
        axes.margins(x=0.08)
        axes.invert_yaxis()
        chats = cases[case]["load"]["conversations"]
        axes.set_title(f"{chats} chats without pauses: {FULL_LOADS[case]}")
    panels[-1].set_xlabel("output tokens/s at full load: median, with quartiles")
    return figure


def draw_details(cases: Mapping[str, Any]) -> dict[str, Figure]:
    """Draws the charts of a run that no page shows."""
    figures = {}
    if cases.keys() & TITLES.keys():
        figures["speed_conversations"] = draw_conversations(cases)
    if cases.keys() & FULL_LOADS.keys():
        figures["speed_throughput"] = draw_throughput(cases)
    if "restore" in cases:
        figures["speed_restore"] = draw_restores(cases["restore"])
    return figures


def main() -> int:
    """Draws all charts."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--into", type=Path, default=ROOT / "docs", help="a folder")
    parser.add_argument("--summary", type=Path, help="the samples of benchmarks/serve --summary")
    arguments = parser.parse_args()
    # With a fixed salt, equal samples give equal files.
    mpl.rcParams["svg.hashsalt"] = "umbp"
    figures = {"speed_load": draw_load(simulated())}
    if arguments.summary:
        record = json.loads(arguments.summary.read_text(encoding="utf-8"))
        figures |= draw_details(compared(record.get("cases", {"chat": record})))
    for name, figure in figures.items():
        path = arguments.into / f"{name}.svg"
        figure.savefig(path, metadata={"Date": None})
        print(path)
    return 0


if __name__ == "__main__":
    sys.exit(main())
