# SPDX-License-Identifier: Apache-2.0
"""Runs every query of the dashboard and the alerts with a real Prometheus on umbp's metrics.

e2e/test_served_dashboard.py and routers/test_ray.py do so with real engines.
"""

import re
import time
import types
from collections.abc import Iterator
from pathlib import Path

import pytest
from prometheus_client import Counter, Gauge, Histogram, start_http_server
from prometheus_rig import (
    FIRST_SCREEN,
    FOLDED,
    PATIENCE_S,
    RULES,
    Prometheus,
    expanded,
    needs_prometheus,
)
from vllm.v1.metrics.prometheus import unregister_vllm_metrics

from umbp.connector.reporting.metric_table import COUNTED, MEASURED, prefilled
from umbp.connector.reporting.prom import UMBPPromMetrics
from umbp.connector.reporting.stats import DURATIONS, report

LABELS: dict[int, list[object]] = {0: ["a-model", "0"]}
PAUSE_S = 0.2
BLIND_SPOTS = {prefilled("unknown")}

pytestmark = [pytest.mark.slow, needs_prometheus]


def queries() -> list[tuple[str, set[str | None]]]:
    """Returns each query with the instances that it must show."""
    found = [
        (expanded(one["expr"]), {"a", "b"} if "{{instance}}" in one["legendFormat"] else {None})
        for panel in FIRST_SCREEN + FOLDED
        for one in panel["targets"]
    ]
    found += [(rule["expr"], {"a", "b"}) for rule in RULES]
    return [(re.sub(r"\[\d+[mh]\]", "[10s]", query), instances) for query, instances in found]


def observe(metrics: UMBPPromMetrics) -> None:
    """Has both sides report that everything has risen, except what would hide a figure."""
    gauges = MEASURED - BLIND_SPOTS
    for rank in (None, 0):
        stats = report(
            "memory",
            f"side {rank}",
            source="host",
            rank=rank,
            counters=dict.fromkeys(COUNTED - BLIND_SPOTS, 1),
            gauges={name: 1 for name in gauges if _is_of_workers(name) == (rank is not None)},
            seconds={name: [0.001, 0.2] for name in DURATIONS},
        )
        metrics.observe(stats.to_dict(), 0)


def _is_of_workers(name: str) -> bool:
    return name.startswith(("pool_", "disk_")) or name == "jobs_open"


@pytest.fixture
def metrics() -> Iterator[UMBPPromMetrics]:
    unregister_vllm_metrics()
    parallel = types.SimpleNamespace(data_parallel_size=1)
    config = types.SimpleNamespace(kv_transfer_config=None, parallel_config=parallel)
    types_ = {Counter: Counter, Gauge: Gauge, Histogram: Histogram}
    yield UMBPPromMetrics(config, types_, ["model_name", "engine"], LABELS)
    unregister_vllm_metrics()


@pytest.fixture
def prometheus(metrics: UMBPPromMetrics, tmp_path: Path) -> Iterator[Prometheus]:
    """A Prometheus that scrapes this process twice, as two replicas."""
    server, thread = start_http_server(0, addr="127.0.0.1")
    target = f"127.0.0.1:{server.server_port}"
    replicas = [{"targets": [target], "labels": {"instance": name}} for name in "ab"]
    with Prometheus(tmp_path, {"static_configs": replicas}) as started:
        yield started
    server.shutdown()
    server.server_close()
    thread.join(PATIENCE_S)


@pytest.mark.xslow
def test_every_query_finds_something(metrics: UMBPPromMetrics, prometheus: Prometheus) -> None:
    labels = ["model_name", "engine"]
    by_source = Counter("vllm:prompt_tokens_by_source", "", [*labels, "source"])
    tokens = by_source.labels(*LABELS[0], "local_compute")
    asked = Counter("vllm:prefix_cache_queries", "", labels).labels(*LABELS[0])
    first_tokens = Histogram("vllm:time_to_first_token_seconds", "", labels).labels(*LABELS[0])
    missing = queries()
    assert missing
    deadline_s = time.monotonic() + PATIENCE_S
    while missing:
        assert time.monotonic() < deadline_s, missing
        observe(metrics)
        tokens.inc()
        asked.inc()
        first_tokens.observe(0.1)
        time.sleep(PAUSE_S)
        # Both targets have the same values, and must still have their own series.
        missing = [
            (query, instances)
            for query, instances in missing
            if {labels.get("instance") for labels, _ in prometheus.query(query)} != instances
        ]
