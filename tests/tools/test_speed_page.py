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
from benchmarks.hits.clock.cases import PEERS, Contender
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
CONTENDERS = {
    "umbp": "umbp, `memory`",
    "umbp-shared": "umbp, `shared`",
    "umbp-embedded": "umbp, `embedded`",
    "lmcache": "LMCache",
    "lmcache-tuned": "LMCache, tuned",
    "store": "`UMBPStoreConnector`",
    "store-lazy": "`UMBPStoreConnector`, lazy",
    "simple": NAMES[SIMPLE],
    "simple-lazy": f"{NAMES[SIMPLE]}, lazy",
    "offloading": NAMES[OFFLOADING],
    "none": NAMES[ALONE],
}
LIMIT = "+window+seqs=4+step=16384"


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


def test_the_readme_has_the_gain_over_vllm_alone_and_its_chart_agrees(run, samples):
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


def test_troubleshooting_warns_of_the_same_stored_kv_as_the_page_on_upgrades():
    section = page("docs/upgrade.md").partition("## When to drop stored KV")[2]
    latest = re.search(r"^\| up to (\S+) \|", section, re.M)[1]
    assert f"KV from umbp {latest} or earlier" in section
    assert f"KV that umbp {latest} or earlier has stored" in page("docs/troubleshooting.md")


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
    ours, alone = (median(samples["restore"][name], "GPU hit") for name in (OURS, ALONE))
    for name in (README, SPEED):
        expect(name, f"hit on the GPU took {ours:.1f} ms", f"{alone:.1f} ms with vLLM alone")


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


def seeds_of(runs, contender, agents, family="llama", engines=1):
    """Returns the figures and the notes of each seed, in the order of the seeds."""
    return [
        attrs.asdict(one.figures) | one.notes
        for (load, name, _), one in sorted(runs.items(), key=lambda one: one[0].seed)
        if (str(name), load.agents, load.family, load.engines)
        == (contender, agents, family, engines)
    ]


def turns(seeds):
    return [one["turns_a_minute"] for one in seeds]


def leads(ours, theirs):
    return [mine / other for mine, other in zip(turns(ours), turns(theirs), strict=True)]


def with_range(found, form=".1f", ends=".0f", unit=""):
    least, most = format(min(found), ends), format(max(found), ends)
    return f"{statistics.fmean(found):{form}}{unit} ({least}\N{EN DASH}{most})"


def lead_with_range(ours, theirs, form):
    """The lead divides the means, as a reader would. Its range is that of the paired seeds."""
    found = leads(ours, theirs)
    lead = sum(turns(ours)) / sum(turns(theirs))
    return f"{lead:{form}} ({min(found):{form}}\N{EN DASH}{max(found):{form}})"


def clock_cell(seeds):
    waits_s = [one["ttft_p90_s"] for one in seeds]
    return f"{with_range(turns(seeds))}<br>{with_range(waits_s, '.0f', unit=' s')}" if seeds else ""


def clock_row(runs, contender, family="llama", engines=1):
    parsed = Contender.parse(contender)
    labels = [CONTENDERS[parsed.connector]]
    if engines > 1:
        labels[0] += ", with the window" * parsed.window
        labels.append("sticky" if parsed.sticky else "least-loaded")
    elif parsed.window:
        labels.append("the window and the limit" if contender.endswith(LIMIT) else "the window")
    columns = (16, 24, 32, 48) if engines == 1 else (16, 32)
    found = [seeds_of(runs, contender, agents, family, engines) for agents in columns]
    assert {len(one) for one in found} <= {0, 10 if (family, engines) == ("llama", 1) else 3}
    return row(*labels, *map(clock_cell, found))


def disk_row(runs, contender):
    seeds = [seeds_of(runs, contender, agents) for agents in (24, 32, 48)]
    daily = [one.get("written_gb_per_s", 0) * 86.4 / 3.8 for one in seeds[1]]
    return row(*map(clock_cell, seeds), with_range(daily, ends=".1f") if any(daily) else "")


def small_pool_row(runs, pool, contender):
    seeds = seeds_of({k: one for k, one in runs.items() if k.load.pool == pool}, contender, 48)
    daily = [one.get("written_gb_per_s", 0) * 86.4 for one in seeds]
    return row(clock_cell(seeds), with_range(daily, ".0f") if any(daily) else "")


def disk_ratios_row(runs, contender):
    loads = (32, "llama"), (32, "qwen3.5"), (32, "kimi-linear"), (24, "gemma3")
    pairs = ((seeds_of(runs, contender, *one), seeds_of(runs, "umbp", *one)) for one in loads)
    return row(*(lead_with_range(*pair, ".2f") for pair in pairs))


def readme_row(runs, contender):
    ours, theirs = (seeds_of(runs, name, 32) for name in ("umbp", contender))
    lead = "" if contender == "umbp" else lead_with_range(ours, theirs, ".1f")
    return row(CONTENDERS[contender], with_range(turns(theirs)), lead)


@pytest.fixture(scope="module")
def clock_runs():
    return clock.read(ROOT / "benchmarks/results/hits_clock.json")


def test_the_manual_has_every_run_of_the_clock_and_no_backend_loses(clock_runs):
    rows = {(str(contender), load.family, load.engines) for load, contender, _ in clock_runs}
    expect(SPEED, *(clock_row(clock_runs, *one) for one in sorted(rows)))
    worst = min(one.ratio for one in clock.pairs(clock_runs.values()))
    assert worst >= clock.LEAST_RATIO
    expect(SPEED, f"At worst, it serves {worst:.2f} times the turns")


def test_the_manual_has_every_run_with_a_disk_and_no_disk_costs_turns():
    every = clock.read(ROOT / "benchmarks/results/hits_disk.json")
    runs = {key: one for key, one in every.items() if key.load.pool == 2}
    for pool, contender in {(one.load.pool, one.contender) for one in every.keys() - runs}:
        expect(SPEED, small_pool_row(every, pool, str(contender)))
    for contender in {one.contender for one in runs}:
        is_drive = contender.disk is None or contender.disk.size == 29
        expect(SPEED, (disk_row if is_drive else disk_ratios_row)(runs, str(contender)))
    assert min(one.ratio for one in clock.pairs(every.values())) >= clock.LEAST_RATIO


def test_the_readme_begins_with_the_capacity_under_load_and_calls_it_a_simulation(clock_runs):
    def mean(contender, agents=32):
        return f"{statistics.fmean(turns(seeds_of(clock_runs, contender, agents))):.0f}"

    ours = turns(seeds_of(clock_runs, "umbp", 32))
    first_screen = page(README).partition("\n## ")[0]
    for text in (
        f"In a simulation with 32 coding agents, umbp serves {mean('umbp')} turns a minute",
        f"({min(ours):.0f} to {max(ours):.0f} in ten seeds)",
        f"LMCache serves {mean('lmcache-tuned')} when tuned",
        f"vLLM's connectors {' to '.join(sorted(set(map(mean, (*PEERS, 'store')))))} with their",
        f"vLLM alone {mean('none')}.",
        "(docs/speed_load.svg)",
        "No GPU has confirmed",
    ):
        assert text in first_screen
    shown = set(CONTENDERS) - {"umbp-shared", "simple-lazy", "offloading"}
    expect(README, *(readme_row(clock_runs, one) for one in shown))
    texts = chart_texts("speed_load")
    assert any(one.startswith("Simulation") for one in texts)
    assert any(one.startswith("A turn is") and "10 seeds" in one for one in texts)


@pytest.mark.parametrize("agents", [32, 48])
def test_the_readme_names_the_best_peer_with_any_flags(clock_runs, agents):
    peers = {
        str(name): turns(seeds_of(clock_runs, str(name), agents))
        for load, name, _ in clock_runs
        if (load.family, load.engines) == ("llama", 1) and not name.connector.startswith("umbp")
    }
    best = max(peers.values(), key=statistics.fmean)
    expect(README, f"{with_range(best)} with {agents} agents")


def test_the_readme_has_umbp_under_overload_with_and_without_flags(clock_runs):
    plain, flags = (
        with_range(turns(seeds_of(clock_runs, f"umbp{one}", 48))) for one in ("", LIMIT)
    )
    expect(README, f"which serves {plain}", f"raise umbp to {flags}")


def test_the_page_of_benchmarks_has_the_first_seed_of_the_readme(clock_runs):
    names = re.findall(r"--seeds 1 --connectors (.*)", page("benchmarks/README.md"))
    names = " ".join(names).split()
    firsts = (f"{turns(seeds_of(clock_runs, name, 32))[0]:.1f}" for name in names)
    assert len(names) == 9
    expect("benchmarks/README.md", row(*(f"`{name}`" for name in names)), row(*firsts))


def test_the_page_of_benchmarks_has_the_medians_beside_copies():
    samples = results("beside_copies")["samples"]
    for name, figures in samples.items():
        busy, wakes, delay, _ = (map(statistics.median, one.values()) for one in figures.values())
        cells = map("{:.0f} / {:.1f} / {:.0f}".format, delay, busy, wakes)
        assert row(f"`{name}`", *cells) in page("benchmarks/README.md")
