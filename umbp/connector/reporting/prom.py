# SPDX-License-Identifier: Apache-2.0
"""Registers the metrics of ``metric_table`` with vLLM's Prometheus endpoint, and updates them.

This runs in vLLM's frontend, so it delays no step.
"""

import contextlib
import functools
from collections.abc import Mapping
from typing import Any

from prometheus_client import Counter, Gauge, Histogram
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorPromMetrics

from umbp.connector.reporting.info import (
    ENGINE_COUNT,
    INFO,
    INFO_HELP,
    POOL_INFO,
    POOL_TOKENS,
    EngineInfo,
)
from umbp.connector.reporting.metric_table import (
    BUCKETS_S,
    DISK_TOKENS,
    METRICS,
    PREFIX,
    Kind,
    Metric,
    samples_of,
)
from umbp.connector.reporting.ray_metrics import keep_series
from umbp.connector.start.config import read_options
from umbp.errors import UmbpError


class _Registered:
    """Registers all of umbp's Prometheus metrics, and updates them from the engines' reports."""

    def __init__(self, classes: Mapping[type[Any], type[Any]], labels: list[str]) -> None:
        self._metrics = {
            metric.name: _register(metric, classes, [*labels, *metric.own_labels])
            for metric in METRICS
        }
        self._classes, self._labels = classes, labels
        own = "backend", *EngineInfo._fields, ENGINE_COUNT
        self._metrics[INFO] = self._gauge(INFO, INFO_HELP, *own)
        if classes[Gauge] is not Gauge:  # vLLM has other classes only for Ray.
            self._metrics = keep_series(self._metrics)
        # Counters and histograms by engine and backend, then by reported value.
        self._series: dict[tuple[int, str], dict[str, Any]] = {}
        # By engine and backend, then by the name of the reporter: its rank and gauges.
        self._sides: dict[tuple[int, str], dict[str, dict[str, Any]]] = {}

    def _gauge(self, name: str, documentation: str, *labels: str) -> Any:
        return self._classes[Gauge](
            name=name,
            documentation=documentation,
            labelnames=[*self._labels, *labels],
            multiprocess_mode="mostrecent",
        )

    @functools.cached_property
    def _pool_info(self) -> Any:
        """Registers late, so that vLLM's own connector keeps its series. None if it has."""
        with contextlib.suppress(ValueError):
            return self._gauge(POOL_INFO, "The size of umbp's pool, for routers.", POOL_TOKENS)
        return None

    def _set_info(
        self, info: Mapping[str, Any], labels: list[Any], backend: str, engine_count: int
    ) -> None:
        own = backend, *info["labels"], str(engine_count)
        self._metrics[INFO].labels(*labels, *own).set(info["start_s"])
        if info["pool_tokens"] and self._classes[Gauge] is Gauge and self._pool_info is not None:
            self._pool_info.labels(*labels, str(info["pool_tokens"])).set(1)

    def begin(self, labels: list[Any], source: str, *, has_disk: bool) -> None:
        """Starts an engine's counters at 0. Prometheus misses the rise that creates a series.

        ``source`` is the label that says where KV is kept. ``has_disk`` adds the source ``disk``.
        """
        self._make_series(labels, source)
        if has_disk:
            self._metrics[f"{PREFIX}restored_tokens_total"].labels(*labels, "disk")

    def observe(
        self, data: Mapping[str, Any], engine: int, labels: list[Any], engine_count: int
    ) -> None:
        """Updates the metrics from one report of an engine. ``data`` is ``UMBPStats.data``."""
        for backend, one in data.items():
            source = (engine, backend)
            series = self._series.get(source)
            if series is None:
                series = self._make_series([*labels, backend], one["source"])
                self._series[source] = series
            counters = dict(one["counters"])
            if on_disk := counters.pop(DISK_TOKENS, 0):
                counters["tokens_restored"] = max(0, counters.get("tokens_restored", 0) - on_disk)
                restored = self._metrics[f"{PREFIX}restored_tokens_total"]
                restored.labels(*labels, backend, "disk").inc(on_disk)
            self._begin_known(series, one, [*labels, backend])
            for raw, count in counters.items():
                series[raw].inc(count)
            for raw, seconds in one["seconds"].items():
                for duration in seconds:
                    series[raw].observe(duration)
            self._set_gauges(source, one["gauges"], [*labels, backend])
            for side in one["gauges"].values():
                if "info" in side:
                    self._set_info(side["info"], labels, backend, engine_count)

    def _make_series(self, labels: list[Any], source: str) -> dict[str, Any]:
        return {
            raw: self._metrics[metric.name].labels(
                *labels, *((source,) if metric.has_source else ()), *values
            )
            for kind in (Kind.COUNTER, Kind.HISTOGRAM)
            for raw, metric, values in samples_of(kind)
            if not metric.begins_with
        }

    def _begin_known(
        self, series: dict[str, Any], report: Mapping[str, Any], labels: list[Any]
    ) -> None:
        """Creates the counters that only some pools have, once a report shows such a pool."""
        gauges = [side["values"] for side in report["gauges"].values()]
        for raw, metric, values in samples_of(Kind.COUNTER):
            if raw not in series and (
                raw in report["counters"] or any(metric.begins_with in one for one in gauges)
            ):
                series[raw] = self._metrics[metric.name].labels(*labels, *values)

    def _set_gauges(
        self, source: tuple[int, str], reports: Mapping[str, Any], labels: list[Any]
    ) -> None:
        sides = self._sides.setdefault(source, {})
        sides.update(reports)
        ranks = {side["rank"] for side in reports.values()}
        for raw, metric, values in samples_of(Kind.GAUGE):
            for rank in ranks:
                told = [
                    side["values"][raw]
                    for side in sides.values()
                    if side["rank"] == rank and raw in side["values"]
                ]
                if told:
                    ranked = (str(rank),) if metric.has_rank else ()
                    # A MultiConnector may have several connectors with the same backend.
                    value = sum(told) if metric.summed else max(told)
                    self._metrics[metric.name].labels(*labels, *ranked, *values).set(value)


def _register(metric: Metric, classes: Mapping[type[Any], type[Any]], labels: list[str]) -> Any:
    common: dict[str, Any] = {
        "name": metric.name,
        "documentation": metric.help,
        "labelnames": labels,
    }
    if metric.kind is Kind.COUNTER:
        return classes[Counter](**common)
    if metric.kind is Kind.GAUGE:
        return classes[Gauge](**common, multiprocess_mode="mostrecent")
    return classes[Histogram](**common, buckets=list(BUCKETS_S))


_registered: _Registered | None = None


def _register_all(classes: Mapping[type[Any], type[Any]], labels: list[str]) -> _Registered:
    """Registers the metrics, or returns the metrics that are already registered.

    This function runs twice if a ``MultiConnector`` has umbp's connector and a subclass of it.
    """
    global _registered  # noqa: PLW0603 - the registry that it mirrors is the process's, too
    try:
        _registered = _Registered(classes, labels)
    except ValueError:
        if _registered is None:
            raise
    return _registered


class UMBPPromMetrics(KVConnectorPromMetrics):
    def __init__(
        self,
        vllm_config: Any,
        metric_types: dict[type[Any], type[Any]],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> None:
        super().__init__(vllm_config, metric_types, labelnames, per_engine_labelvalues)
        self._registered = _register_all(metric_types, labelnames)
        # Behind an external balancer, a server has only some of the engines.
        size = vllm_config.parallel_config.data_parallel_size
        self._engine_count = max([size, *(number + 1 for number in per_engine_labelvalues)])
        if (transfer := vllm_config.kv_transfer_config) is not None:
            # The engine says what is wrong with the options. A subclass may find other backends.
            with contextlib.suppress(UmbpError):
                options, backend, own = read_options(transfer.kv_connector_extra_config or {})
                for labels in per_engine_labelvalues.values():
                    self._registered.begin(
                        [*labels, options.backend],
                        backend.hit_source,
                        has_disk=backend.has_disk(own),
                    )

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        labels = self.per_engine_labelvalues[engine_idx]
        self._registered.observe(transfer_stats_data, engine_idx, labels, self._engine_count)
