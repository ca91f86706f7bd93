# SPDX-License-Identifier: Apache-2.0
"""The tables in the README and in docs/speed.md have the figures of their samples."""

import json
from pathlib import Path

import pytest

from benchmarks.hits.table import LOST_RATIO, ratio, read_rows
from benchmarks.serve.figures import THROUGHPUT, median, spread, values

ROOT = Path(__file__).parents[2]
HYBRID = "hybrid agent_shared"
NAMES = {
    "umbp memory": "umbp",
    "SimpleCPUOffload": "`SimpleCPUOffloadConnector`",
    "Offloading": "`OffloadingConnector`",
    "none": "none",
}


@pytest.fixture(scope="module")
def samples():
    cases = json.loads((ROOT / "benchmarks/results/serve_h200.json").read_text())["cases"]
    return {name: case["samples"] for name, case in cases.items()}


def page(name):
    return (ROOT / name).read_text(encoding="utf-8")


def row(*cells):
    return f"| {' | '.join(cells)} |\n"


@pytest.mark.parametrize(
    ("case", "figure", "digits"),
    [
        ("restore", "restored", 0),
        ("chat", "TTFT p50", 0),
        ("agent", "TTFT p50", 0),
        ("agent", "TTFT p90", 0),
        ("agent", "ITL mean", 1),
        (HYBRID, "TTFT p50", 0),
        (HYBRID, "TTFT p90", 0),
    ],
)
def test_a_row_of_the_readme_has_its_medians_and_marks_the_best(samples, case, figure, digits):
    found = {name: round(median(rounds, figure), digits) for name, rounds in samples[case].items()}
    cells = {name: f"{value:.{digits}f} ms" for name, value in found.items()}
    cells |= {name: f"**{cells[name]}**" for name in found if found[name] == min(found.values())}
    columns = ("none", "SimpleCPUOffload", "Offloading", "umbp memory")
    assert row(*(cells.get(name, "not measured") for name in columns)) in page("README.md")


def cells_of(case, rounds):
    if case == "restore":
        return [f"{median(rounds, one):.1f}" for one in ("cold", "restored", "GPU hit")]
    if case == "full":
        rates = values(rounds, THROUGHPUT)
        return [f"{one:,.0f}" for one in (median(rounds, THROUGHPUT), min(rates), max(rates))]
    first = [f"{median(rounds, f'TTFT {one}'):.0f}" for one in ("p50", "mean", "p90")]
    return first + [f"{median(rounds, f'ITL {one}'):.1f}" for one in ("mean", "p99")]


def test_the_manual_has_every_engine_of_every_case(samples):
    for case, engines in samples.items():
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


def test_the_manual_has_the_ratio_of_a_restore_from_a_shared_pool():
    record = json.loads((ROOT / "benchmarks/results/restore_shared_cpu.json").read_text())
    shared, memory = map(record["cases"]["restore"]["samples"].get, ("umbp shared", "umbp memory"))
    ratio = median(shared, "restored") / median(memory, "restored")
    pairs = zip(values(shared, "restored"), values(memory, "restored"), strict=True)
    low, high = spread([one / other for one, other in pairs])
    text = page("docs/speed.md")
    assert f"took {ratio:.2f} times as long as one from `memory`" in text
    assert f"TTFTs of {len(shared)} rounds" in text
    assert f"quartiles of {low:.2f} and {high:.2f}" in text


@pytest.mark.parametrize("case", ["agent", HYBRID])
def test_the_manual_has_the_computed_tokens_of_every_round(samples, case):
    for name, rounds in samples[case].items():
        computed = (f"{one['prompt_tokens'] - one['cached_tokens']:,}" for one in rounds)
        label = "umbp" if name == "umbp memory" else "both of vLLM's"
        assert row(label, *computed) in page("docs/speed.md")


def test_the_manual_has_the_range_of_each_family_and_names_every_lost_case():
    _, rows = read_rows(ROOT / "benchmarks/results/hits_families.json")
    ratios, manual = {case: ratio(runs) for case, runs in rows.items()}, page("docs/speed.md")
    for family in {case.family for case in rows}:
        own = [found for case, found in ratios.items() if case.family == family]
        ample = [runs for case, runs in rows.items() if case.family == family and case.pool == 16]
        stored = [{run.connector: run.stored_bytes for run in runs} for runs in ample]
        most = max(one["umbp"] / one["offloading"] for one in stored)
        lost = sum(one > LOST_RATIO for one in own)
        cells = (str(len(own)), f"{min(own):.2f}", f"{max(own):.2f}", str(lost), f"{most:.2f}")
        assert row(f"`{family}`", *cells) in manual
    for (family, setup, traffic, pool), found in ratios.items():
        line = f"| `{family}` | {setup} | `{traffic}` | {pool:g} | {found:.2f} |"
        assert (line in manual) == (found > LOST_RATIO)
    readme = page("README.md")
    assert f"[{len(ratios)} simulated cases]" in readme
    assert f"{min(ratios.values()):.2f} to {max(ratios.values()):.2f} times" in readme
