# SPDX-License-Identifier: Apache-2.0
"""Generates the tables of figures in the pages from the samples in benchmarks/results.

python tools/figures.py FOLDER

A page marks a table with the lines "<!-- figures: NAME -->" and "<!-- end -->".
"""

import json
import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT))
from benchmarks.serve.figures import THROUGHPUT, TURN, median  # noqa: E402

PAGES: Final = ("README.md", "docs/speed.md", "benchmarks/README.md")
_BLOCK: Final = re.compile(r"(<!-- figures: (\w+) -->\n).*?(<!-- end -->)", re.S)

_SIMPLE, _OFFLOADING = "`SimpleCPUOffloadConnector`", "`OffloadingConnector`"
_ENGINES: Final = {
    "none": "vLLM alone",
    "Offloading": _OFFLOADING,
    "SimpleCPUOffload": _SIMPLE,
    "umbp memory": "umbp",
}
_TTFT, _ITL = "TTFT p50", "ITL mean"
_ON_A_GPU: Final = (
    ("restore", "restored", "one prompt of 8,200 tokens: TTFT after its eviction"),
    ("restore", "GPU hit", "the same prompt while the GPU has it"),
    ("chat", _TTFT, "32 chats: TTFT"),
    ("chat", _ITL, "32 chats: ITL"),
    ("chat", TURN, "32 chats: whole turn"),
    ("full", THROUGHPUT, "32 chats without pauses: output"),
    ("agent", _TTFT, "11 agents: TTFT"),
    ("hybrid agent_shared", _TTFT, "20 agents on Qwen3.5-9B: TTFT"),
    ("windows documents", _TTFT, "20 documents on Gemma 3 4B: TTFT"),
)
CONTENDERS: Final = {
    "umbp": "umbp, `memory`",
    "umbp-batch": "umbp, `memory`, for batch jobs",
    "umbp-shared": "umbp, `shared`",
    "umbp-embedded": "umbp, `embedded`",
    "lmcache": "LMCache",
    "lmcache-tuned+window+seqs=4+step=16384": "LMCache, tuned",
    "store": "`UMBPStoreConnector`",
    "offloading": _OFFLOADING,
    "simple": _SIMPLE,
    "simple-lazy+window+seqs=4+step=16384": f"{_SIMPLE}, tuned",
    "none": "vLLM alone",
}

_FLEETS: Final = {
    "none": "vLLM alone",
    "umbp": "umbp without a store",
    "store=0.3": "umbp, 0.3 GB/s",
    "store=1": "umbp, 1 GB/s",
    "vllm-tier=1": "vLLM's tier, 1 GB/s",
    "store=3": "umbp, 3 GB/s",
    "vllm-tier=3": "vLLM's tier, 3 GB/s",
    "store=10": "umbp, 10 GB/s",
    "vllm-tier=10": "vLLM's tier, 10 GB/s",
}
_PHASES: Final = {
    "scale-up": "two replicas become four",
    "restarts": "rolling restart",
    "blind": "blind routing",
}

Runs = dict[int, list[dict[str, float]]]
"""For each number of agents, the figures of each seed."""


def _read(name: str) -> Any:
    return json.loads((ROOT / f"benchmarks/results/{name}.json").read_text(encoding="utf-8"))


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, ["---"] * len(head), *rows))


def _on_a_gpu(rows: Iterable[tuple[str, str, str]], title: str) -> str:
    cases = _read("serve_h200")["cases"]

    def cell(case: str, figure: str, engine: str) -> str:
        samples = cases[case]["samples"]
        if engine not in samples:
            return ""
        # Each round has other requests, so only the rounds that all engines have played count.
        value = median(samples[engine][: min(map(len, samples.values()))], figure)
        return f"{value:,.{1 if value < 20 else 0}f} {'tokens/s' if figure == THROUGHPUT else 'ms'}"

    cells = ([name, *(cell(case, figure, one) for one in _ENGINES)] for case, figure, name in rows)
    return _table([title, *_ENGINES.values()], cells)


def simulated() -> dict[str, Runs]:
    """Returns the clock's runs of each contender on one engine with Llama."""
    found: dict[str, Runs] = {}
    for run in _read("hits_clock")["runs"]:
        load = run["load"]
        if (load["family"], load["engines"]) == ("llama", 1):
            by_agents = found.setdefault(run["contender"], {})
            by_agents.setdefault(load["agents"], []).append(run["figures"])
    return found


def _turns_and_waits(seeds: Sequence[Mapping[str, float]]) -> str:
    names = ("turns_a_minute", "ttft_mean_s", "ttft_max_s")
    turns, mean, longest = (fmean(one[name] for one in seeds) for name in names)
    return f"**{turns:.1f}**<br>{mean:.0f}&nbsp;/&nbsp;{longest:.0f}"


def _under_load() -> str:
    found = simulated()
    rows = {shown: found[name] for name, shown in CONTENDERS.items() if name in found}
    counts = sorted(found["umbp"])
    cells = (
        [name, *(_turns_and_waits(runs[count]) if count in runs else "" for count in counts)]
        for name, runs in rows.items()
    )
    return _table(["agents", *map(str, counts)], cells)


def _fleet() -> str:
    runs = _read("hits_fleet")["runs"]

    def cell(connector: str, phase: str) -> str:
        own = [one for one in runs if (one["connector"], one["phase"]) == (connector, phase)]
        turns, p90 = (fmean(one[name] for one in own) for name in ("turns_a_minute", "ttft_p90_s"))
        return f"**{turns:.0f}**, {p90:.1f}&nbsp;s"

    rows = ([name, *(cell(one, phase) for phase in _PHASES)] for one, name in _FLEETS.items())
    return _table(["", *_PHASES.values()], rows)


def _control_plane() -> str:
    judged = [one for one in _read("control_plane")["judged"] if ", against " in one["name"]]
    return _table(
        ["umbp's CPU time for", "ratio"], ([one["name"], f"{one['value']:.2f}"] for one in judged)
    )


def _shared_server() -> str:
    rows = (
        [str(one["engines"]), str(one["ranks"]), "yes" if one["has_disk"] else "no", f"{rate:.0f}"]
        for one in _read("shared_server")["results"]
        for rate in [1 / max(one["turn_s"])]
    )
    return _table(["engines", "ranks of each", "disk", "turns a second"], rows)


TABLES: Final[dict[str, Callable[[], str]]] = {
    "headline": lambda: _on_a_gpu(
        [("chat", _TTFT, "median time to first token"), ("chat", TURN, "whole turn")],
        "32 chats that exceed the GPU's cache",
    ),
    "gpu": lambda: _on_a_gpu(_ON_A_GPU, ""),
    "load": _under_load,
    "fleet": _fleet,
    "control_plane": _control_plane,
    "shared_server": _shared_server,
}


def with_figures(page: str) -> str:
    """Returns the text of a page with new tables between its marks."""
    return _BLOCK.sub(lambda block: f"{block[1]}\n{TABLES[block[2]]()}\n{block[3]}", page)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("give the folder to write the pages into: python tools/figures.py .")
    for name in PAGES:
        target = Path(sys.argv[1], name)
        target.parent.mkdir(exist_ok=True)
        target.write_text(with_figures((ROOT / name).read_text(encoding="utf-8")), encoding="utf-8")
