# SPDX-License-Identifier: Apache-2.0
"""The README and docs/speed.md have the figures of their samples.

After a change of the samples, each failure prints the text that a page should have.
"""

import itertools
import json
import re
import statistics
from pathlib import Path

import attrs
import pytest

from benchmarks.hits.clock import results as clock
from benchmarks.hits.rows import DRAWS_LIMIT, LOST_RATIO, ratio, read_rows, spreads
from benchmarks.serve.figures import COMPUTED, THROUGHPUT, TURN, median, values
from benchmarks.serve.limit import limits_of

ROOT = Path(__file__).parents[2]
README, SPEED = "README.md", "docs/speed.md"
HYBRID, WINDOWS = "hybrid agent_shared", "windows documents"
TALKS = ("chat", "agent", HYBRID)
OURS, SIMPLE, OFFLOADING, ALONE = "umbp memory", "SimpleCPUOffload", "Offloading", "none"
NAMES = {
    OURS: "umbp",
    SIMPLE: "`SimpleCPUOffloadConnector`",
    OFFLOADING: "`OffloadingConnector`",
    ALONE: "vLLM alone",
}
WORKLOADS = {
    "chat": "{} chats",
    "agent": "{} agents",
    HYBRID: "{} agents, hybrid",
    WINDOWS: "{} documents",
    "full": "full load",
}
COLUMNS = {
    "TTFT p50": ",.0f",
    "TTFT p90": ",.0f",
    "ITL mean": ".1f",
    "ITL p99": ".1f",
    TURN: ",.0f",
}


def results(name):
    return json.loads((ROOT / f"benchmarks/results/{name}.json").read_text())


@pytest.fixture(scope="module")
def run():
    return results("serve_h200")


@pytest.fixture(scope="module")
def samples(run):
    """Rounds differ in their requests, so only those count that all engines have run."""
    found = {}
    for label, case in run["cases"].items():
        count = min(map(len, case["samples"].values()))
        found[label] = {name: rounds[:count] for name, rounds in case["samples"].items()}
    return found


def page(name):
    return (ROOT / name).read_text(encoding="utf-8")


def expect(name, *texts):
    text = page(name)
    missing = "\n".join(one for one in texts if one not in text)
    assert not missing, f"{name} should have:\n{missing}"


def row(*cells):
    return f"| {' | '.join(cells)} |\n"


def by_round(engines, other, figure):
    """Divides umbp's figure by another engine's, in each round that both have run."""
    pairs = zip(values(engines[OURS], figure), values(engines[other], figure), strict=False)
    return [ours / theirs for ours, theirs in pairs]


def paired(engines, other, figure):
    return statistics.median(by_round(engines, other, figure))


def percent(ratios, sign=1):
    """Says by how much ratios exceed 1, or with a negative sign, by how much they fall short."""
    found = [round(100 * sign * (one - 1)) for one in ratios]
    assert min(found) >= 0, f"{ratios} point the other way, so the sentence needs other words"
    return " to ".join(map(str, sorted({min(found), max(found)}))) + " %"


def title(run, label):
    return WORKLOADS[label].format(run["cases"][label]["load"]["conversations"])


def chart_texts(name):
    # matplotlib draws text as paths, and repeats it in a comment.
    return re.findall(r"<!-- (.*) -->", page(f"docs/{name}.svg"))


def test_the_readme_begins_with_the_gain_over_vllm_alone_and_its_chart_agrees(run, samples):
    shown = (
        ("chat", "TTFT p50", "{:,.0f} ms"),
        ("chat", "ITL mean", "{:.1f} ms"),
        ("full", THROUGHPUT, "{:,.0f}"),
    )
    first, between, throughput = figures = [
        [form.format(median(samples[case][name], figure)) for name in (ALONE, OURS, SIMPLE)]
        for case, figure, form in shown
    ]
    texts = (
        f"In {run['cases']['chat']['load']['conversations']} multi-turn chats",
        f"(TTFT) from {first[0]} to {first[1]}",
        f"(ITL) fell from {between[0]} to {between[1]}",
        f"rose from {throughput[0]} to {throughput[1]} output tokens/s",
        f"limited to {run['cases']['chat']['memory'][OURS]['kv_tokens']:,} tokens on purpose",
        "(docs/speed_gains.svg)",
    )
    expect(README, *texts)
    assert all(one in page(README).partition("\n## ")[0] for one in texts)
    labels = [one for one in chart_texts("speed_gains") if one[0].isdigit()]
    assert sorted(labels) == sorted(itertools.chain(*figures))


def test_both_pages_name_the_release_that_the_gpu_has_run(run):
    commit, vllm = run["origin"]["commit"][:8], run["vllm"].rpartition(".")[0]
    expect(SPEED, f"(commit {commit})", f"vLLM {vllm} and PyTorch")
    release = re.search(rf"umbp (\S+) \(commit {commit}\)", page(SPEED))[1]
    expect(README, f"of umbp {release} on an H200", f"there with vLLM {vllm}")


def test_the_readme_compares_paired_rounds_with_the_faster_peer(samples):
    def ratios(figure, cases=TALKS):
        return [paired(samples[case], SIMPLE, figure) for case in cases]

    everywhere = (*TALKS, "full")
    level = max(abs(one - 1) for one in ratios(TURN, everywhere))
    expect(
        README,
        f"median TTFT was {percent(ratios('TTFT p50'), -1)} lower",
        f"end-to-end latency was level, within {percent([1 + level])}",
        f"mean ITL was {percent(ratios('ITL mean', everywhere))} higher",
        f"throughput was {percent(ratios(THROUGHPUT, ['full']), -1)} lower",
    )


def test_the_readme_warns_of_the_same_stored_kv_as_the_page_on_upgrades():
    section = page("docs/upgrade.md").partition("## When to drop stored KV")[2]
    latest = re.search(r"^\| up to (\S+) \|", section, re.M)[1]
    assert f"KV from umbp {latest} or earlier" in section
    assert f"KV that umbp {latest} or earlier has stored" in page("README.md")


def test_the_manual_describes_every_workload(run, samples):
    assert set(run["cases"]) == {*WORKLOADS, "restore"}
    rows = []
    for label in WORKLOADS:
        case = run["cases"][label]
        load, memory = case["load"], case["memory"][OURS]
        first = " to ".join(f"{load['system_tokens'] + one:,}" for one in load["first_tokens"])
        sizes = (f"{memory[one]:,}" for one in ("kv_tokens", "pool_tokens"))
        counts = map(str, (load["turns"], len(samples[label][OURS])))
        rows.append(row(title(run, label), case["model"], first, *sizes, *counts))
    expect(SPEED, "".join(rows))


def test_the_manual_has_every_engine_of_every_workload(run, samples):
    def cell(engines, name, figure):
        text = format(median(engines[name], figure), COLUMNS[figure])
        return text if name == OURS else f"{text} ({paired(engines, name, figure):.2f})"

    rows = []
    for label in WORKLOADS:
        engines = samples[label]
        for name in sorted(engines, key=list(NAMES).index):
            cells = (cell(engines, name, figure) for figure in COLUMNS)
            rows.append(row(title(run, label) * (name == OURS), NAMES[name], *cells))
    full = samples["full"]
    rates = [f"{median(full[name], THROUGHPUT):,.0f}" for name in NAMES]
    prefill = [paired(samples[WINDOWS], name, COMPUTED) for name in (SIMPLE, OFFLOADING)]
    expect(
        SPEED,
        "".join(rows),
        "{} output tokens/s, vLLM's connectors {} and {}, and vLLM alone {}".format(*rates),
        f"prefilled {percent(prefill, -1)} fewer tokens",
    )


def test_the_manual_says_how_far_umbp_is_behind(samples):
    def ratios(figure):
        pairs = itertools.product((*TALKS, "full"), (SIMPLE, OFFLOADING))
        return [paired(samples[case], one, figure) for case, one in pairs if one in samples[case]]

    rates = [paired(samples["full"], one, THROUGHPUT) for one in (SIMPLE, OFFLOADING)]
    worst = max(by_round(samples["chat"], SIMPLE, COMPUTED))
    expect(
        SPEED,
        f"mean ITL was {percent(ratios('ITL mean'))} higher",
        f"99th percentile up to {percent([max(ratios('ITL p99'))])}",
        f"throughput was {percent(rates, -1)} lower",
        f"prefilled {percent([worst])} more tokens",
    )


def test_the_manual_has_the_trial_of_load_modes():
    chats, full = (case["samples"] for case in results("serve_h200_trial")["cases"].values())
    in_step = f"{OURS}:in_step=true"
    with_it, without = (median(chats[name], "TTFT p50") for name in (OURS, in_step))
    no_overlap = 1 / paired(full, f"{OURS}:off=true", "ITL mean")
    expect(
        SPEED,
        f"{len(chats[in_step])} pairs of rounds",
        f"{without:.1f} ms without that prefetch and {with_it:.1f} ms with it",
        f"differed by {100 * abs(paired(chats, in_step, TURN) - 1):.1f} %",
        f"the mean ITL at full load was {percent([no_overlap], -1)} lower",
        f"{percent([paired(chats, 'floor', TURN)])} higher than with all KV on the GPU",
    )


def test_the_manual_has_the_times_of_one_restore(run, samples):
    engines, tokens = samples["restore"], run["cases"]["restore"]["load"]["first_tokens"][0]
    rows = (
        row(
            label, *(f"{median(engines[name], one):.1f}" for one in ("cold", "restored", "GPU hit"))
        )
        for name, label in NAMES.items()
    )
    copy_s = statistics.median(one.copy_s for one in limits_of(engines, OURS))
    expect(
        SPEED,
        "".join(rows),
        f"{tokens:,} tokens, which has {median(engines[OURS], 'loaded MB') / 1e3:.2f} GB of KV",
        f"medians of {len(engines[OURS])} rounds",
        f"to the GPU takes {1e3 * copy_s:.0f} ms",
        f"prefills about {tokens / median(engines[ALONE], 'cold'):.0f},000 tokens/s",
    )


def test_the_manual_has_the_hits_and_the_copies_of_one_engine():
    runs = {}
    for one in results("hits_agents")["runs"]:
        runs.setdefault((one["connector"], one["answers_back"]), []).append(one)
    for share, label in ((1, "always"), (0.5, "in half of the conversations"), (0, "never")):
        pairs = zip(runs["umbp", share], runs["offloading", share], strict=True)
        cells = (f"{ours['computed'] / theirs['computed']:.2f}" for ours, theirs in pairs)
        expect(SPEED, row(label, *cells))
    labels = {"offloading": NAMES[OFFLOADING], "simple-lazy": f"{NAMES[SIMPLE]}, lazy"}
    for name, label in {"umbp": "umbp", **labels}.items():
        cells = (f"{one['stored'] * 131_072 / 1e12:.1f}" for one in runs[name, 1])
        expect(SPEED, row(label, *cells))


@pytest.mark.parametrize("load", ["agents", "chat", "synthetic"])
def test_the_manual_has_the_hits_of_several_engines(load):
    record = results(f"hits_engines_{load}")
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
        assert row(label, "least-loaded", *cells) in page("docs/speed.md")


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
    assert f"{groups['all'].draws} draws of random traffic" in manual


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


def test_the_manual_has_every_run_with_a_disk_and_no_disk_costs_turns():
    runs, rows = clock.read(ROOT / "benchmarks/results/hits_disk.json"), {}
    for (load, contender, _), one in runs.items():
        rows.setdefault((contender.disk, load.family, load.agents), []).append(one)

    def mean(disk, family, agents, figure="turns_a_minute"):
        seeds = rows[disk, family, agents]
        assert len(seeds) == 3
        return statistics.fmean((attrs.asdict(one.figures) | one.notes)[figure] for one in seeds)

    loads = ("llama", 32), ("qwen3.5", 32), ("kimi-linear", 32), ("gemma3", 24)
    for disk in {one for one, _, _ in rows}:
        if disk is None or disk.size == 29:
            figures = [
                (mean(disk, "llama", n), mean(disk, "llama", n, "ttft_p90_s")) for n in (24, 32, 48)
            ]
            cells = [f"{turns:.1f} / {p90_s:.0f}" for turns, p90_s in figures]
            daily_tb = disk and mean(disk, "llama", 32, "written_gb_per_s") * 86.4
            expect(SPEED, row(*cells, f"{daily_tb / 3.8:.1f}" if disk else ""))
        else:
            expect(SPEED, row(*(f"{mean(disk, *one) / mean(None, *one):.2f}" for one in loads)))
    assert min(one.ratio for one in clock.pairs(runs.values())) >= clock.LEAST_RATIO


def test_the_readme_has_the_capacity_under_load_and_calls_it_a_simulation():
    runs = clock.read(ROOT / "benchmarks/results/hits_clock.json")

    def turns(contender, agents):
        seeds = (
            one.figures.turns_a_minute
            for (load, name, _), one in runs.items()
            if (load.family, load.engines, load.agents, str(name))
            == ("llama", 1, agents, contender)
        )
        return f"{statistics.fmean(seeds):.0f}"

    tuned = "+window+seqs=4+step=16384"
    expect(
        README,
        f"With 32 agents, umbp serves {turns('umbp', 32)} turns a minute",
        *(f"vLLM's connectors serve {turns(peer, 32)} with their defaults" for peer in clock.PEERS),
        f"vLLM alone serves {turns('none', 32)}.",
        f"{turns('simple-lazy' + tuned, 48)} turns a minute against umbp's {turns('umbp', 48)}",
        "(docs/speed_load.svg)",
        "**These figures are from a simulation",
    )
    assert any(one.startswith("Simulation") for one in chart_texts("speed_load"))


def test_the_page_of_benchmarks_has_the_medians_beside_copies():
    samples = results("beside_copies")["samples"]
    for name, figures in samples.items():
        busy, wakes, delay, _ = (map(statistics.median, one.values()) for one in figures.values())
        cells = map("{:.0f} / {:.1f} / {:.0f}".format, delay, busy, wakes)
        assert row(f"`{name}`", *cells) in page("benchmarks/README.md")
