# SPDX-License-Identifier: Apache-2.0
"""What the dashboard's first screen and the alerts show for given series with Ray's names."""

import re
import subprocess
from pathlib import Path

import pytest
import yaml
from prometheus_rig import (
    FIRST_SCREEN,
    FOLDED,
    PROGRAM,
    alert_cases,
    expanded,
    needs_prometheus,
    words_of,
)

from umbp.connector.reporting.metric_table import CAUSES
from umbp.connector.reporting.size_verdict import SizeVerdict, verdict_of

PREFIX = "ray_vllm_"
SMALL, ENOUGH = SizeVerdict.TOO_SMALL, SizeVerdict.LARGE_ENOUGH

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
SPENT = {disk("budget_spent"): 1}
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
    ("disk", "Too slow", {disk("ok"): 1, disk("too_slow", 1): 1}),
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


@pytest.mark.parametrize(
    "engines",
    [
        *([{verdict: 5}] for verdict in SizeVerdict),
        [{SMALL: 50}, {ENOUGH: 30}, {ENOUGH: 30}],
        [{SMALL: 50}, {ENOUGH: 20}, {SizeVerdict.UNKNOWN: 40}, {}],
        [{}],
    ],
)
def test_the_panel_shows_the_verdict_that_umbp_status_shows(check, engines):
    series = {
        f'umbp_size_verdict{{verdict="{verdict.label}",engine="{at}"}}': weights.get(verdict, 0)
        for at, weights in enumerate(engines)
        for verdict in SizeVerdict
    }
    verdict = verdict_of({one.gauge: sum(x.get(one, 0) for x in engines) for one in SizeVerdict})
    check("Capacity misses", series, {"size": verdict and verdict.words})


@pytest.mark.parametrize(
    ("counts", "capacity", "unknown"),
    [((20, 80, 0), 0.2, None), ((1, 79, 20), 0.01, 0.2), ((0, 0, 0), None, None)],
)
def test_the_verdict_comes_with_the_shares_behind_it(check, counts, capacity, unknown):
    causes = zip(CAUSES, counts, strict=True)
    series = {f'umbp_recent_prefill_tokens{{cause="{cause}"}}': count for cause, count in causes}
    check("Capacity misses", series, {"of prefill tokens": capacity, "of unknown cause": unknown})


@pytest.mark.parametrize(("is_store", "size", "blocks"), [(1, 800, 12_000), (0, 3200, 24_000)])
def test_a_replica_counts_its_store_once(check, is_store, size, blocks):
    series = {
        f'{name}{{engine="{engine}",rank="{rank}"}}': value
        for name, value in (DISK | {"umbp_disk_is_store": is_store}).items()
        for engine in (0, 1)
        for rank in (0, 1)
    }
    replica = "{{instance}} {{ReplicaId}}"
    check("Space on the disk", series, {f"{replica} size": size, f"{replica} in use": size / 2})
    check("Blocks on the disk", series, {replica: blocks})


def test_an_idle_pool_has_no_time_for_which_it_keeps_kv(check):
    check("How long the pool keeps KV", BOTH | {DISK_EVICTED: 600}, {"on average": None}, 6)


def test_the_time_saved_is_a_share_of_each_engine_s_time(check):
    series = {f'umbp_restored_tokens_total{{engine="{at}"}}': 600 for at in (0, 1)}
    series |= {
        f'umbp_prefill_tokens_per_second{{engine="{at}"}}': x for at, x in ((0, 20), (1, 100))
    }
    check("Prefill time saved", series, {"{{instance}} {{ReplicaId}}": 0.3})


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
    promtool(tmp_path, re.sub(r"(ray_)?vllm[:_]", PREFIX, alert_cases()))
