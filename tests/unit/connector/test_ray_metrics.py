# SPDX-License-Identifier: Apache-2.0
"""umbp's metrics with classes that behave as Ray's. routers/test_ray.py has the real ones."""

import gc
import threading
import types

import pytest
from prometheus_client import Counter, Gauge, Histogram
from waiting import until

from umbp.connector.reporting import prom, ray_metrics
from umbp.connector.reporting.stats import report

CONFIG = types.SimpleNamespace(
    kv_transfer_config=types.SimpleNamespace(kv_connector_extra_config={}),
    parallel_config=types.SimpleNamespace(data_parallel_size=1),
)
STALLS = ("vllm:umbp_stalls_total", "m", "0", "memory", "deadline")
PINNED = ("vllm:umbp_pinned_blocks", "m", "0", "memory")


@pytest.fixture
def exported(monkeypatch):
    monkeypatch.setattr(ray_metrics, "_REPEAT_S", 0.001)
    monkeypatch.setattr(ray_metrics, "_begun", set())
    monkeypatch.setattr(prom, "_registered", None)
    return {}


def start(exported):
    class Wrapper:
        def __init__(self, name, *labels, **_):
            self.key = (name, *labels)

        def labels(self, *labels):
            return Wrapper(*self.key, *labels)

        def inc(self, value):
            if value:
                exported[self.key] = exported.get(self.key, 0) + value

        def set(self, value):
            exported[self.key] = value

    classes = dict.fromkeys((Counter, Gauge, Histogram), Wrapper)
    return prom.UMBPPromMetrics(CONFIG, classes, ["model_name", "engine"], {0: ["m", "0"]})


def tell(metrics, pinned=0, **counters):
    gauges = {"blocks_pinned": pinned}
    told = report("memory", "a", source="host", counters=counters, gauges=gauges, seconds={})
    metrics.observe(told.to_dict())


def test_a_counter_exists_from_the_start_and_rises_only_with_what_it_counts(exported):
    metrics = start(exported)
    begun = exported[STALLS]
    assert begun < 1e-20
    tell(metrics)
    tell(start(exported))  # The next engine of this process.
    assert exported[STALLS] == begun
    tell(metrics, leases_stalled=1)
    assert exported[STALLS] == 1


def test_a_gauge_is_repeated_until_its_engine_is_gone(exported):
    others = set(threading.enumerate())
    metrics = start(exported)
    (thread,) = set(threading.enumerate()) - others
    for pinned in (3, 0):
        tell(metrics, pinned)
        del exported[PINNED]
        until(lambda: PINNED in exported)
        assert exported[PINNED] == pinned
    metrics = prom._registered = None
    gc.collect()
    until(lambda: not thread.is_alive())
