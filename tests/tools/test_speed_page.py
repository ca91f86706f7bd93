# SPDX-License-Identifier: Apache-2.0
"""The tables in the README and in docs/speed.md have the figures of their samples."""

import itertools
import json
import re
import statistics
from pathlib import Path

import pytest

from benchmarks.hits.clock import results as clock
from benchmarks.hits.rows import DRAWS_LIMIT, LOST_RATIO, ratio, read_rows, spreads
from benchmarks.serve.figures import THROUGHPUT, TURN, median

ROOT = Path(__file__).parents[2]
HYBRID = "hybrid agent_shared"
TALKS = ("chat", "agent", HYBRID)
OURS, SIMPLE = "umbp memory", "SimpleCPUOffload"
NAMES = {
    "umbp memory": "umbp",
    "umbp shared": "umbp, `shared`",
    "SimpleCPUOffload": "`SimpleCPUOffloadConnector`",
    "Offloading": "`OffloadingConnector`",
    "none": "none",
}


def samples_of(name):
    cases = json.loads((ROOT / f"benchmarks/results/{name}.json").read_text())["cases"]
    return {name: case["samples"] for name, case in cases.items()}


@pytest.fixture(scope="module")
def samples():
    return samples_of("serve_h200")


def page(name):
    return (ROOT / name).read_text(encoding="utf-8")


def row(*cells):
    return f"| {' | '.join(cells)} |\n"


def test_the_readme_begins_with_the_gain_over_vllm_alone_and_its_chart_agrees():
    samples, start = samples_of("serve_h200_0.9"), page("README.md").partition("\n## ")[0]
    shown = (
        ("chat", "TTFT p50", ",.0f"),
        ("chat", "ITL mean", ".1f"),
        ("full", THROUGHPUT, ",.0f"),
    )
    first, between, throughput = figures = [
        [format(median(samples[case][name], figure), form) for name in ("none", OURS, SIMPLE)]
        for case, figure, form in shown
    ]
    assert f"after {first[1]} ms with umbp, and after {first[0]} ms with vLLM alone" in start
    assert f"fell from {between[0]} to {between[1]} ms" in start
    assert f"rose from {throughput[0]} to {throughput[1]} tokens a second" in start
    assert "(docs/speed_gains.svg)" in start
    # matplotlib draws text as paths, and repeats it in a comment.
    labels = re.findall(r"<!-- ([\d,.]+)(?: ms)? -->", page("docs/speed_gains.svg"))
    assert sorted(labels) == sorted(itertools.chain(*figures))


@pytest.mark.parametrize(
    ("title", "figure"),
    [
        ("to the first token: median", "TTFT p50"),
        ("to the first token: 90th percentile", "TTFT p90"),
        ("between tokens: mean", "ITL mean"),
        ("of a whole turn: mean", TURN),
    ],
)
def test_a_row_of_the_readme_has_the_range_of_all_loads(title, figure):
    def cell(samples):
        ratios = [
            median(samples[case][OURS], figure) / median(samples[case][SIMPLE], figure)
            for case in TALKS
        ]
        return " to ".join(f"{100 * (one(ratios) - 1):+.0f}" for one in (min, max)) + " %"

    cells = (cell(samples_of(name)) for name in ("serve_h200_0.9", "serve_h200"))
    assert row(title, *cells) in page("README.md")


def test_the_readme_warns_of_the_same_stored_kv_as_the_page_on_upgrades():
    section = page("docs/upgrade.md").partition("## When to drop stored KV")[2]
    latest = re.search(r"^\| up to (\S+) \|", section, re.M)[1]
    assert f"KV from umbp {latest} or earlier" in section
    assert f"KV that umbp {latest} or earlier has stored" in page("README.md")


def cells_of(case, rounds):
    if case == "restore":
        return [f"{median(rounds, one):.1f}" for one in ("cold", "restored", "GPU hit")]
    first = [f"{median(rounds, f'TTFT {one}'):.0f}" for one in ("p50", "mean", "p90")]
    between = [f"{median(rounds, f'ITL {one}'):.1f}" for one in ("mean", "p99")]
    return [*first, *between, f"{median(rounds, TURN):,.0f}"]


def test_the_manual_has_every_engine_of_every_case(samples):
    fast = samples_of("serve_h200_0.9")
    for case, engines in (*samples.items(), *((one, fast[one]) for one in TALKS)):
        for name, rounds in engines.items():
            assert row(NAMES[name], *cells_of(case, rounds)) in page("docs/speed.md"), case


@pytest.mark.parametrize("load", ["agents", "chat", "synthetic"])
def test_the_manual_has_the_hits_of_several_engines(load):
    record = json.loads((ROOT / f"benchmarks/results/hits_engines_{load}.json").read_text())
    shares = {}
    for run in record["runs"]:
        by_pool = shares.setdefault((run["connector"], run["balancer"]), {})
        by_pool[run["pool"]] = run["computed"] / run["prompt"]
    theirs = shares.pop(("offloading", "sticky"))
    assert (record["engines"], list(theirs)) == (8, [2, 4, 8])
    cells = (f"{100 * share:.1f} %" for share in theirs.values())
    assert row("`OffloadingConnector`", "sticky", *cells) in page("docs/speed.md")
    for name, label in (("umbp-shared", "umbp, `shared`"), ("umbp", "umbp, `memory`")):
        ours = shares[name, "blind"]
        cells = (f"{100 * ours[pool]:.1f} % ({ours[pool] / theirs[pool]:.2f})" for pool in theirs)
        assert row(label, "blind", *cells) in page("docs/speed.md")


def test_the_manual_has_the_run_with_vllm_alone():
    samples = samples_of("serve_h200_0.9")
    for name, chats in samples["chat"].items():
        cells = (
            f"{median(samples['restore'][name], 'restored'):.0f}",
            f"{median(chats, 'TTFT p50'):.0f}",
            f"{median(chats, 'ITL mean'):.1f}",
            f"{median(samples['full'][name], THROUGHPUT):,.0f}",
        )
        assert row(NAMES[name], *cells) in page("docs/speed.md")


def test_the_manual_compares_the_computed_tokens_of_every_round(samples):
    def saved_percent(case):
        ours, theirs = (
            [one["prompt_tokens"] - one["cached_tokens"] for one in samples[case][name]]
            for name in ("umbp memory", "SimpleCPUOffload")
        )
        return [100 * (1 - one / other) for one, other in zip(ours, theirs, strict=True)]

    assert not any(saved_percent("agent"))
    saved = saved_percent(HYBRID)
    assert f"it computed {min(saved):.0f} to {max(saved):.0f} % fewer" in page("docs/speed.md")


def test_the_manual_has_the_spread_of_each_family_and_names_every_lost_case():
    _, rows = read_rows(ROOT / "benchmarks/results/hits_families.json")
    ratios, manual = {case: ratio(runs) for case, runs in rows.items()}, page("docs/speed.md")
    stored = {
        case.family: {run.connector: run.stored_bytes for run in runs}
        for case, runs in rows.items()
        if (case.seed, case.pool) == (None, 16)
    }
    labels = {"memory": "with `memory`", "shared": "with `shared`", "disk": "with a disk"}
    labels |= {"all": "**all**", **{family: f"`{family}`" for family in stored}}
    groups = spreads(ratios)
    assert set(groups) == set(labels)
    for name, (count, *figures) in groups.items():
        size = f"{stored[name]['umbp'] / stored[name]['offloading']:.2f}" if name in stored else ""
        assert row(labels[name], str(count), *(f"{one:.2f}" for one in figures), size) in manual
    made = [found for case, found in ratios.items() if case.seed is None]
    assert f"{len(made)} hand-made cases" in manual
    assert f"Their ratios are {min(made):.2f} to {max(made):.2f}." in manual
    for case, found in ratios.items():
        line = (
            f"| `{case.family}` | {case.setup} | `{case.traffic}` | {case.pool:g} | {found:.2f} |"
        )
        assert (line in manual) == (found > (LOST_RATIO if case.seed is None else DRAWS_LIMIT))
        assert f"{line} CAUSE" not in manual
    readme, every = page("README.md"), groups["all"]
    assert f"[{every.draws} simulated draws" in readme
    assert f"computes {every.median:.2f} times as many" in readme
    assert f"{every.high:.2f} times at the 95th percentile" in readme


def test_the_manual_has_every_run_of_the_clock_and_no_backend_loses():
    runs = clock.read(ROOT / "benchmarks/results/hits_clock.json")
    rows = {}
    for (load, contender, _), one in runs.items():
        by_agents = rows.setdefault((load.family, load.engines, contender), {})
        by_agents.setdefault(load.agents, []).append(one.figures)

    def cell(seeds):
        assert len(seeds) == 3
        turns = statistics.fmean(one.turns_a_minute for one in seeds)
        return f"{turns:.1f} / {statistics.fmean(one.ttft_p90_s for one in seeds):.0f}"

    for (family, engines, contender), found in rows.items():
        columns = (16, 24, 32, 48) if engines == 1 else (16, 32)
        cells = (cell(found[agents]) if agents in found else "" for agents in columns)
        assert row(*cells) in page("docs/speed.md"), (family, engines, str(contender))
    assert min(one.ratio for one in clock.pairs(runs.values())) >= clock.LEAST_RATIO
    ours, *peers = (
        statistics.fmean(one.turns_a_minute for one in rows["llama", 1, clock.Contender(name)][32])
        for name in ("umbp", *clock.PEERS)
    )
    for theirs in peers:
        said = f"serves {ours:.0f} turns a minute, and those connectors serve {theirs:.0f} "
        assert said in page("README.md")


def test_the_page_of_benchmarks_has_the_medians_beside_copies():
    samples = json.loads((ROOT / "benchmarks/results/beside_copies.json").read_text())["samples"]
    for name, figures in samples.items():
        busy, wakes, delay, _ = (map(statistics.median, one.values()) for one in figures.values())
        cells = map("{:.0f} / {:.1f} / {:.0f}".format, delay, busy, wakes)
        assert row(f"`{name}`", *cells) in page("benchmarks/README.md")
