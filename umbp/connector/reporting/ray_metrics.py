# SPDX-License-Identifier: Apache-2.0
"""Makes vLLM's wrappers of Ray's metrics keep their series, as ``prometheus_client`` does.

Ray exports no counter that is 0, so Prometheus would miss the first stall. Ray also forgets a gauge
that nobody sets, and an engine reports only changes.
"""

import threading
import time
import weakref
from collections.abc import Mapping
from typing import Final, Protocol

from umbp.connector.reporting.metric_table import METRICS, Kind
from umbp.utils.threads import Thread

_ALMOST_ZERO: Final = 1e-30
"""A counter's first value, because Ray refuses to add 0. The first real rise rounds it away."""

_REPEAT_S: Final = 1.0
"""How often each gauge is set again. Ray keeps one for two reports, at least 1 s apart."""

_begun: Final[set[tuple[object, ...]]] = set()
"""The counters' series that have got their first value.

Ray's counters last as long as the process. To begin one twice would raise its alert.
"""


class _RayMetric(Protocol):
    def labels(self, *labels: object) -> "_RayMetric": ...
    def inc(self, value: float) -> None: ...
    def set(self, value: float) -> None: ...


class _BegunCounter:
    def __init__(self, name: str, counter: _RayMetric) -> None:
        self._name = name
        self._counter = counter

    def labels(self, *labels: object) -> _RayMetric:
        series = self._counter.labels(*labels)
        if (key := (self._name, *labels)) not in _begun:
            _begun.add(key)
            series.inc(_ALMOST_ZERO)
        return series


class _KeptSeries:
    def __init__(self, series: _RayMetric) -> None:
        self._series = series
        self._value: float | None = None
        self._lock = threading.Lock()

    def set(self, value: float) -> None:
        with self._lock:
            self._value = value
            self._series.set(value)

    def repeat(self) -> None:
        with self._lock:
            if self._value is not None:
                self._series.set(self._value)


class _KeptGauge:
    def __init__(self, gauge: _RayMetric) -> None:
        self._gauge = gauge
        self._series: dict[tuple[object, ...], _KeptSeries] = {}

    def labels(self, *labels: object) -> _KeptSeries:
        if labels not in self._series:
            self._series[labels] = _KeptSeries(self._gauge.labels(*labels))
        return self._series[labels]

    def repeat(self) -> None:
        for series in list(self._series.values()):
            series.repeat()


def keep_series(metrics: Mapping[str, _RayMetric]) -> dict[str, object]:
    """Returns wrappers of Ray's metrics that keep Ray exporting their series.

    Counters begin just above 0, and a thread sets the gauges again until they are deleted.
    """
    kept: dict[str, object] = dict(metrics)
    gauges: weakref.WeakSet[_KeptGauge] = weakref.WeakSet()
    kinds = {metric.name: metric.kind for metric in METRICS}
    for name, metric in metrics.items():
        if (kind := kinds.get(name, Kind.GAUGE)) is Kind.COUNTER:
            kept[name] = _BegunCounter(name, metric)
        elif kind is Kind.GAUGE:
            kept[name] = gauge = _KeptGauge(metric)
            gauges.add(gauge)
    Thread(lambda: _repeat(gauges), "umbp-ray-gauges").start()
    return kept


def _repeat(gauges: weakref.WeakSet[_KeptGauge]) -> None:
    while gauges:
        for gauge in gauges:
            gauge.repeat()
            del gauge  # Or it would outlive its engine.
        time.sleep(_REPEAT_S)
