# SPDX-License-Identifier: Apache-2.0
"""What the dashboard's first screen and the alerts show for given series with Ray's names."""

import json
import math
import re
import subprocess
from pathlib import Path

import pytest
import yaml
from prometheus_rig import (
    ALERTS,
    FIRST_SCREEN,
    FOLDED,
    PROGRAM,
    ROOT,
    expanded,
    needs_prometheus,
    words_of,
)

from benchmarks.hits.size_oracle import Judged

PREFIX = "ray_vllm_"

pytestmark = [pytest.mark.slow, needs_prometheus]


def tokens(source, labels=""):
    return f'prompt_tokens_by_source_total{{source="{source}",{labels}}}'


def restored(source):
    return f'umbp_restored_tokens_total{{source="{source}"}}'


def transfers(kind, outcome):
    return f'umbp_transfers_total{{kind="{kind}",outcome="{outcome}"}}'


def disk(state, rank=0):
    return f'umbp_disk_state{{state="{state}",rank="{rank}"}}'


def returned(result, pause="seconds"):
    return f'umbp_returned_tokens_total{{result="{result}",pause="{pause}"}}'


def prefill(capacity, other, unknown=0):
    counts = {"capacity": capacity, "other": other, "unknown": unknown}
    return {f'umbp_prefill_tokens_total{{cause="{name}"}}': one for name, one in counts.items()}


def shares(*values):
    return dict(zip(("GPU", "pool", "disk", "computed"), values, strict=True))


GPU, LOADED, COMPUTED = map(tokens, ("local_cache_hit", "external_kv_transfer", "local_compute"))
USUAL = {GPU: 40, LOADED: 35, COMPUTED: 25, restored("host"): 30, restored("disk"): 5}
ASKED, ON_GPU = "prefix_cache_queries_total", "prefix_cache_hits_total"
POOL = {"umbp_pool_capacity_bytes": 80, "umbp_pool_used_bytes": 20, "umbp_pool_objects": 600}
EVICTED = "umbp_evicted_objects_total"
DISK_EVICTED, UNWRITTEN = "umbp_disk_evicted_objects_total", "umbp_disk_skipped_objects_total"
DISK = {"umbp_disk_capacity_bytes": 800, "umbp_disk_used_bytes": 400, "umbp_disk_objects": 6000}
BOTH = POOL | DISK | {EVICTED: 600, DISK_EVICTED: 0, UNWRITTEN: 0}
LEFT_ON_DISK = "umbp_disk_skipped_tokens_total"

SHARES = {
    "all sources": (USUAL, shares(0.4, 0.3, 0.05, 0.25)),
    "other hosts": ({LOADED: 1, COMPUTED: 3, restored("p2p"): 1}, shares(0, 0.25, 0, 0.75)),
    "Ray before the first hit": ({COMPUTED: 9, restored("host"): 0}, shares(0, 0, 0, 1)),
    "another connector": (USUAL | {LOADED: 135}, shares(0.2, 0.15, 0.025, 0.125)),
    "restores after preemptions": (
        USUAL | {restored("host"): 90, restored("disk"): 15},
        shares(0.4, 0.3, 0.05, 0.25),
    ),
    "engines without umbp": (
        USUAL | {tokens("local_compute", one): 99 for one in ('instance="b"', 'WorkerId="b"')},
        shares(0.4, 0.3, 0.05, 0.25),
    ),
    "no requests": (dict.fromkeys(USUAL, 0), shares(None, None, None, None)),
}
REUSE = {returned("found"): 900}
FULL = POOL | REUSE | {EVICTED: 600}
BLIND = {"umbp_disk_has_unseen_misses": 1}
UNKNOWN = "Unknown: run umbp size --config"
WRITES = "Disk falls behind: see disk_write_bytes_per_s"
MISSES = BOTH | REUSE | prefill(20, 80) | {restored("disk"): 20}
SPENT, BUDGET = {disk("budget_spent"): 1}, "Write budget spent: set disk_write_bytes_per_s"
WAS_SLOW = {disk("slow"): 1}


def mori(backend, stored):
    return {
        f'umbp_pool_capacity_bytes{{backend="{backend}"}}': 8000,
        f'umbp_transferred_bytes_total{{backend="{backend}",kind="store"}}': stored,
    } | REUSE


SIZES = {
    "few misses": (FULL | prefill(4, 96), "Large enough", 0.04),
    "misses behind a system prompt": (FULL | prefill(20, 80), "Too small", 0.2),
    "slow reads": (MISSES | {LEFT_ON_DISK: 20, DISK_EVICTED: 9}, "Disk reads too slowly", 0.2),
    "a few slow reads": (MISSES | {LEFT_ON_DISK: 2, DISK_EVICTED: 9}, "Too small", 0.2),
    "skipped writes": (MISSES | {UNWRITTEN: 9}, WRITES, 0.2),
    "a spent budget": (MISSES | SPENT | {UNWRITTEN: 9}, BUDGET, 0.2),
    "a spent budget that costs little": (MISSES | SPENT | prefill(4, 96), "Large enough", 0.04),
    "skipped writes that cost little": (
        MISSES | prefill(4, 96) | {UNWRITTEN: 9},
        "Large enough",
        0.04,
    ),
    "skipped writes of a full disk": (
        MISSES | WAS_SLOW | {UNWRITTEN: 40, DISK_EVICTED: 60},
        WRITES,
        0.2,
    ),
    "too few skipped writes to explain the misses": (
        MISSES | WAS_SLOW | {UNWRITTEN: 10, DISK_EVICTED: 90},
        "Too small",
        0.2,
    ),
    "a disk that evicts before host memory": (
        MISSES | {UNWRITTEN: 90, DISK_EVICTED: 90},
        "Too small",
        0.2,
    ),
    "misses of a disk with room": (MISSES, UNKNOWN, 0.2),
    "a pool that is shorter than one prompt": (
        FULL | prefill(20, 80) | {EVICTED: 0, "umbp_pool_used_bytes": 79},
        "Too small",
        0.2,
    ),
    "misses of a pool with room": (FULL | prefill(20, 80) | {EVICTED: 0}, UNKNOWN, 0.2),
    "failed lookups": (FULL | prefill(1, 79, 20), UNKNOWN, None),
    "failed lookups and misses": (FULL | prefill(20, 60, 20), "Too small", None),
    "a broken disk": (FULL | prefill(20, 80) | {disk("failing"): 1}, UNKNOWN, 0.2),
    "a damaged disk": (
        FULL | prefill(20, 80) | {"umbp_disk_damaged_objects_total": 1},
        UNKNOWN,
        0.2,
    ),
    "a restart": (FULL | prefill(0, 100) | BLIND, UNKNOWN, None),
    "misses after a restart": (FULL | prefill(20, 80) | BLIND, "Too small", None),
    "standalone": (mori("standalone", 999) | prefill(0, 0, 100), UNKNOWN, None),
    "distributed, with some misses": (mori("distributed", 999) | prefill(20, 0, 80), UNKNOWN, None),
    "embedded, with few misses": (mori("embedded", 999) | prefill(4, 96), "Large enough", 0.04),
    "embedded, with many": (mori("embedded", 999) | prefill(20, 80), "Too small", 0.2),
    "embedded, with room": (mori("embedded", 9) | prefill(20, 80), UNKNOWN, 0.2),
    "embedded of 0.13": (mori("embedded", 999) | prefill(0, 0, 100), UNKNOWN, None),
    "the engine that reports the pool is not selected": (REUSE | prefill(0, 100), UNKNOWN, None),
    "no reuse": (FULL | prefill(0, 100) | {returned("found"): 0}, "No prefix reuse", 0),
    "reuse of KV from before a restart": (
        FULL | prefill(0, 100) | {returned("found"): 0, restored("disk"): 900},
        "Large enough",
        0,
    ),
    "no requests": (POOL | prefill(0, 0) | {"umbp_lookups_started_total": 0}, None, None),
}
STATES = [
    ("lookups", "OK", {'umbp_lookups_total{result="miss"}': 9, "umbp_lookup_breaker_open": 0}),
    ("lookups", "Too slow", {'umbp_lookups_total{result="expired"}': 1}),
    ("lookups", "Pool does not respond", {'umbp_lookup_faults_total{fault="failed"}': 1}),
    ("lookups", "Pool does not respond", {"umbp_lookup_breaker_open": 1}),
    ("loads and stores", "OK", {transfers("load", "failed"): 1, transfers("load", "settled"): 99}),
    ("loads and stores", "Loads fail", {transfers("load", "failed"): 1}),
    ("loads and stores", "Most stores fail", {transfers("store", "failed"): 1}),
    ("loads and stores", "Stalled", {"umbp_stalls_total": 1, transfers("load", "failed"): 1}),
    ("disk", "No disk", {restored("host"): 1}),
    ("disk", "OK", {disk("ok"): 1, disk("full"): 0, restored("disk"): 0}),
    ("disk", "Slow", {disk("ok"): 1, disk("slow", 1): 1}),
    ("disk", "Slow", {disk("ok"): 1, LEFT_ON_DISK: 20} | prefill(20, 80)),
    ("disk", "OK", {disk("ok"): 1, LEFT_ON_DISK: 2} | prefill(2, 98)),
    ("disk", "Damaged", {disk("slow"): 1, "umbp_disk_damaged_objects_total": 1}),
    ("disk", "Write budget spent", {disk("slow", 1): 1} | SPENT),
    ("disk", "Not in use", {disk("held"): 1}),
    ("disk", "Fault", {disk("held"): 1, disk("read_only", 1): 1}),
    ("disk", "Not reported", {disk("ok"): 0}),
    ("disk", "Not reported", {restored("disk"): 0}),
    ("internal checks", "OK", {"umbp_faults_total": 0}),
    ("internal checks", "Report a bug", {"umbp_faults_total": 1}),
]


def promtool(folder, content):
    (folder / "test.yml").write_text(content)
    command = [Path(PROGRAM).with_name("promtool"), "test", "rules", folder / "test.yml"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture
def check(tmp_path):
    """Takes the value of each gauge and the rise of each counter in a minute. None is no line."""

    def check(title, series, expected, idle_minutes=0):
        (panel,) = (one for one in FIRST_SCREEN + FOLDED if one["title"] == title)
        queries = {one["legendFormat"]: one["expr"] for one in panel["targets"]}
        numbers = {text: number for number, text in words_of(panel).items()}
        steps = 4 * (70 - idle_minutes)

        def rising(step):
            return f"0+{step}x{steps} {step * steps}+0x300"

        inputs = [
            {
                "series": PREFIX + name,
                "values": rising(value / 4) if "_total" in name else f"{value}+0x300",
            }
            for name, value in ({"umbp_lookups_started_total": 1, "umbp_epoch": 7} | series).items()
        ]
        cases = [
            {
                "expr": f"round(1000 * ({expanded(queries[legend])}))",
                "eval_time": "70m",
                "exp_samples": [
                    {"labels": "{}", "value": round(1000 * numbers.get(one, one))}
                    for one in [value]
                    if one is not None
                ],
            }
            for legend, value in expected.items()
        ]
        test = {"interval": "15s", "input_series": inputs, "promql_expr_test": cases}
        promtool(tmp_path, yaml.safe_dump({"tests": [test]}))

    return check


@pytest.mark.parametrize("title", ["Prompt tokens by source", "Prompt tokens over time"])
@pytest.mark.parametrize("case", SHARES)
def test_each_prompt_token_has_one_source(check, title, case):
    check(title, *SHARES[case])


@pytest.mark.parametrize(
    ("series", "rate"),
    [
        ({ASKED: 100, ON_GPU: 60, "external_prefix_cache_hits_total": 30}, 0.75),
        ({ASKED: 100, "external_prefix_cache_hits_total": 30}, 0.3),
        ({ASKED: 100}, 0),
        ({ASKED: 100, ON_GPU: 100}, None),
    ],
)
def test_the_hit_rate_leaves_out_hits_on_the_gpu(check, series, rate):
    check("Hit rate", series, {"{{instance}} {{ReplicaId}}": rate})


@pytest.mark.parametrize(
    ("series", "stay", "in_use"),
    [
        (POOL | {EVICTED: 60}, 600, 0.25),
        (POOL | {EVICTED: 0}, "Hardly any evictions", 0.25),
        (POOL | {EVICTED: 0, "umbp_pool_objects": 0}, "Hardly any evictions", 0.25),
        # One of MORI's pools reports only its size.
        (POOL | {EVICTED: 60, 'umbp_pool_capacity_bytes{instance="b"}': 99}, 600, 0.25),
        ({EVICTED: 0, "umbp_pool_capacity_bytes": 99}, None, None),
        # The server of `shared` is down.
        (dict.fromkeys([*POOL, EVICTED], 0), None, None),
    ],
)
def test_the_pool_is_described_only_while_an_engine_reports_it(check, series, stay, in_use):
    check("How long the pool keeps KV", series, {"on average": stay})
    check("Pool in use", series, {"pool": in_use, "disk": None})


@pytest.mark.parametrize(
    ("series", "stay", "in_use"),
    [
        (BOTH, "Hardly any evictions", 0.5),
        (BOTH | {DISK_EVICTED: 600}, 600, 0.5),
        (BOTH | {DISK_EVICTED: 200, UNWRITTEN: 400}, 600, 0.5),
        # The disk is smaller than the pool.
        (BOTH | {DISK_EVICTED: 600, "umbp_disk_objects": 100}, 60, 0.5),
        # The disk is off.
        (BOTH | dict.fromkeys(DISK, 0), 60, None),
    ],
)
def test_the_tier_that_keeps_kv_longest_counts(check, series, stay, in_use):
    check("How long the pool keeps KV", series, {"on average": stay})
    check("Pool in use", series, {"pool": 0.25, "disk": in_use})


@pytest.mark.parametrize("case", SIZES)
def test_the_verdict_on_the_size_needs_evidence(check, case):
    series, size, share = SIZES[case]
    check("Capacity misses", series, {"size": size, "of prefill tokens": share})


def test_the_oracle_has_judged_the_panel_s_verdict(check):
    files = (ROOT / "benchmarks" / "results").glob("size_oracle*.json")
    rows = [row for file in files for row in json.loads(file.read_text())]
    judged = sorted((Judged(**row) for row in rows), key=lambda one: one.share)
    assert len({one.seed for one in judged}) == 400
    assert not any(one.is_wrong for one in judged)
    saved = {
        verdict: [100 * one.saved for one in judged if one.verdict == verdict]
        for verdict in ("Large enough", "Too small")
    }
    page = (ROOT / "docs" / "metrics.md").read_text()
    assert f"saved at most {math.ceil(max(saved['Large enough']))} % of the prefill" in page
    assert f"and at least {math.floor(min(saved['Too small']))} % where" in page
    at = next(at for at, one in enumerate(judged) if one.verdict == "Too small")
    for one in (judged[0], *judged[at - 2 : at + 2], judged[-1]):
        series = FULL | prefill(one.capacity, one.other, one.unknown)
        size = UNKNOWN if one.verdict == "Unknown" else one.verdict
        check("Capacity misses", series | {EVICTED: int(one.has_evicted)}, {"size": size})


@pytest.mark.parametrize(("minutes", "size"), [(6, "Too small"), (50, "Too small"), (65, None)])
def test_idle_minutes_make_no_pool_large_enough(check, minutes, size):
    series = BOTH | REUSE | prefill(20, 80) | {DISK_EVICTED: 600}
    check("Capacity misses", series, {"size": size}, minutes)
    check("How long the pool keeps KV", series, {"on average": None}, minutes)


@pytest.mark.parametrize(("minutes", "size"), [(6, WRITES), (50, WRITES), (65, None)])
def test_the_limit_on_writes_is_named_for_as_long_as_the_misses_count(check, minutes, size):
    check("Capacity misses", MISSES | {UNWRITTEN: 9, disk("ok"): 1}, {"size": size}, minutes)


@pytest.mark.parametrize(("unknown", "share"), [(1, 0), (99, None)])
def test_reuse_that_an_engine_cannot_see_gets_no_figure(check, unknown, share):
    series = USUAL | {returned("found"): 0} | prefill(0, 100 - unknown, unknown)
    check("Reuse intervals", series, {"within 1 min": share})


@pytest.mark.parametrize("capacity", [80, 0])
def test_an_engine_that_has_handed_its_pool_over_shows_no_zeros(check, capacity):
    series = dict.fromkeys([*POOL, EVICTED], 0) | {"umbp_pool_capacity_bytes": capacity}
    replica, zero = "{{instance}} {{ReplicaId}}", 0 if capacity else None
    check("Size of the pool", series, {f"{replica} in use": zero})
    check("Blocks in the pool", series, {replica: zero})
    check("Evictions", series, {replica: zero})


@pytest.mark.parametrize(("backend", "size"), [("memory", 160), ("standalone", 80)])
def test_the_engines_of_one_server_count_its_pool_once(check, backend, size):
    series = {
        f'umbp_pool_capacity_bytes{{backend="{backend}",engine="{engine}",rank="{rank}"}}': 40
        for engine in (0, 1)
        for rank in (0, 1)
    }
    check("Size of the pool", series, {"{{instance}} {{ReplicaId}} size": size})


def test_hits_and_misses_both_have_a_reuse_interval(check):
    series = {returned("found"): 50, returned("found", "hours"): 5, returned("missed", "hours"): 15}
    check("Reuse intervals", USUAL | series, {"within 1 min": 0.5, "later": 0.2})


@pytest.mark.parametrize(("part", "state", "series"), STATES)
def test_the_state_is_the_worst_of_all(check, part, state, series):
    check("State", series, {part: state})


@pytest.mark.xslow
def test_alerts_also_fire_with_rays_names(tmp_path):
    cases = Path(__file__).with_name("alerts_test.yml").read_text()
    cases = cases.replace("../../deploy/alerts.yml", str(ALERTS))
    promtool(tmp_path, re.sub(r"(ray_)?vllm[:_]", PREFIX, cases))
