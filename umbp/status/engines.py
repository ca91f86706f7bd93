# SPDX-License-Identifier: Apache-2.0
"""Reads the engines from a page of metrics, back into the values that they have reported."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import attrs
from prometheus_client.parser import text_string_to_metric_families
from prometheus_client.samples import Sample

from umbp.connector.reporting.faults import Fault, Series
from umbp.connector.reporting.figures import percent, tokens_by_source
from umbp.connector.reporting.info import ENGINE_COUNT, INFO, EngineInfo
from umbp.connector.reporting.metric_table import (
    ALONE,
    DISK_TOKENS,
    IS_STORE,
    METRICS,
    PREFILL_SPEED,
    PREFIX,
    UNADOPTED,
    Kind,
    Metric,
    reported_as,
)
from umbp.status.pages import Page, Unread

_BY_SOURCE: Final = "prompt_tokens_by_source_total"
_INFO: Final = INFO.removeprefix("vllm:")
_USED: Final = {
    *("restored_tokens_total", "recent_prompt_tokens", "recent_prefill_tokens", "size_verdict"),
    *("pool_capacity_bytes", "pool_used_bytes", "disk_capacity_bytes", "disk_used_bytes"),
    *("prefill_tokens_per_second", "fault_timestamp_seconds", "epoch", ALONE, UNADOPTED),
    *("disk_read_bytes_per_second", IS_STORE, "lookups_started_total", "stored_tokens_total"),
    *(fault.rule.series.name for fault in Fault),
}
_METRICS: Final = {
    name: metric
    for metric in METRICS
    if (name := metric.name.removeprefix("vllm:")).removeprefix("umbp_") in _USED
}
_SPELLING: Final = re.compile("(?:ray_)?vllm[:_]")
_USED_LINE: Final = re.compile(
    rf"^{_SPELLING.pattern}(?:{'|'.join([_BY_SOURCE, _INFO, *_METRICS])})[{{ ].*", re.MULTILINE
)
"""The parser is slow, so it gets only these lines."""

_ENGINE_LABELS: Final = ("model_name", "engine", "WorkerId")
"""Under Ray, a page has the engines of many processes."""

_VALUE_MAX: Final = 2.0**64


@attrs.define
class Engine:
    """One engine with umbp.

    Attributes:
        name: The server's URL, and with several engines there also which one this is.
        values: By the names of ``metric_table``, and by the sources of vLLM's prompt tokens.
        peaks: The largest value of any one rank, by the same names.
    """

    name: str
    model: str
    time_s: float
    backend: str = ""
    info: EngineInfo = attrs.Factory(EngineInfo)
    values: Counter[str] = attrs.field(factory=Counter)
    peaks: Counter[str] = attrs.field(factory=Counter)

    @property
    def sums_up(self) -> bool:
        """Whether it reports on its recent traffic, as umbp does since 0.15."""
        return PREFILL_SPEED in self.values

    @property
    def tokens(self) -> dict[str, int]:
        """Its prompt tokens since its start, by their source."""
        return tokens_by_source(
            on_gpu=self.values["local_cache_hit"],
            loaded=self.values["external_kv_transfer"],
            prefilled=self.values["local_compute"],
            restored=self.values["tokens_restored"],
            from_disk=self.values[DISK_TOKENS],
        )

    def total(self, series: Series) -> int:
        return sum(self.values[name] for name in reported_as(series))


def read_engines(page: Page) -> list[Engine] | Unread:
    """Returns the page's engines with umbp, or why it has none."""
    engines: dict[tuple[str, ...], Engine] = {}
    try:
        samples = list(_samples(page.text))
        living = _living(samples)
        counts = _engine_counts(infos[0] for infos in living.values())
        for sample in samples:
            if _has_ended(sample, living, counts):
                continue
            model, number, worker = key = tuple(sample.labels.get(x, "") for x in _ENGINE_LABELS)
            if key not in engines:
                name = f"{page.url} engine {number} {worker[:8]}".rstrip()
                engines[key] = Engine(name, model, page.time_s)
            _add(engines[key], sample)
    except (ValueError, IndexError):
        return Unread(page.url, "/metrics is not in Prometheus' format", "check the URL")
    # Ray keeps the counters of a replica that has ended, but not its gauges.
    found = [
        one for key, one in engines.items() if one.backend and ("epoch" in one.values or not key[2])
    ]
    if len(found) == 1:
        found[0].name = page.url
    return found or _why_none(page, list(engines.values()))


def _samples(text: str) -> Iterator[Sample]:
    for family in text_string_to_metric_families("\n".join(_USED_LINE.findall(text))):
        yield from (one for one in family.samples if 0 <= one.value < _VALUE_MAX)


def _name(sample: Sample) -> str:
    return _SPELLING.sub("", sample.name, count=1)


def _place(sample: Sample) -> tuple[str, ...]:
    """Returns the labels that a restarted engine has in common with the one before it."""
    return tuple(sample.labels.get(name, "") for name in _ENGINE_LABELS[1:])


def _living(samples: Iterable[Sample]) -> dict[tuple[str, ...], list[Sample]]:
    """Returns the ``INFO`` of each connector of the engine that has started last in each place."""
    living: dict[tuple[str, ...], list[Sample]] = {}
    for one in sorted((x for x in samples if _name(x) == _INFO), key=lambda x: -x.value):
        newest = living.setdefault(_place(one), [])
        if not newest or newest[0].value == one.value:
            newest.append(one)
    return living


def _engine_counts(infos: Iterable[Sample]) -> dict[str, int]:
    """Returns how many engines each worker's last start has, or 0 if it does not say."""
    by_start = sorted(infos, key=lambda one: one.value)
    return {_place(one)[1]: int(one.labels.get(ENGINE_COUNT, 0)) for one in by_start}


def _has_ended(
    sample: Sample, living: Mapping[tuple[str, ...], list[Sample]], counts: Mapping[str, int]
) -> bool:
    """Returns whether a series is left from an earlier start, as with PROMETHEUS_MULTIPROC_DIR."""
    labels, metric = sample.labels, _METRICS.get(_name(sample))
    number, worker = _place(sample)
    if counts.get(worker) and int(number) >= counts[worker]:
        return True
    if not (infos := living.get(_place(sample))):
        return False
    if _name(sample) == _INFO:
        return sample not in infos
    if labels.get("model_name") != infos[0].labels.get("model_name"):
        return True
    # vLLM's counters go on across such a restart, so those of umbp must, too.
    if metric is None or metric.kind is not Kind.GAUGE:
        return False
    rank, is_of_disk = labels.get("rank", "0"), metric.name.startswith(f"{PREFIX}disk_")
    return not any(
        own.get("backend") == labels.get("backend")
        and int(rank) < int(own.get("ranks", "0"))
        and not (is_of_disk and own.get("lower_tier") == "none")
        for own in (one.labels for one in infos)
    )


def _add(engine: Engine, sample: Sample) -> None:
    # Under Ray, a counter begins just above 0.
    values, labels, value = engine.values, sample.labels, round(sample.value)
    if _name(sample) == _INFO:
        engine.info = EngineInfo(*(labels.get(name, "") for name in EngineInfo._fields))
    elif not (metric := _METRICS.get(_name(sample))):
        values[labels.get("source", "")] += value
    elif name := _reported_name(metric, labels):
        if metric.kind is Kind.GAUGE or not engine.backend:
            engine.backend = labels.get("backend", "")
        values[name] = values[name] + value if metric.summed else max(values[name], value)
        engine.peaks[name] = max(engine.peaks[name], value)
        if name == "tokens_restored" and labels.get("source") == "disk":
            values[DISK_TOKENS] += value


def _reported_name(metric: Metric, labels: dict[str, str]) -> str | None:
    """Returns None for the values of labels that only a later release has."""
    own = tuple(labels.get(name) for name in metric.labels)
    return next((name for name, values in metric.samples.items() if values == own), None)


def _why_none(page: Page, others: list[Engine]) -> Unread:
    if not others:
        return Unread(
            page.url,
            "/metrics has no metrics of an engine",
            "give the URL of vllm serve itself, and start it without --disable-log-stats",
        )
    tokens = sum((Counter(one.tokens) for one in others), Counter[str]())
    cause = "vLLM runs, but has no metrics of umbp"
    if loaded := tokens["other_connector"]:
        cause += f", and a connector has loaded {percent(loaded / tokens.total())} of its prompts"
    return Unread(
        page.url,
        cause,
        "check its --kv-transfer-config. vLLM's Rust frontend drops these metrics, so with it, "
        'look for "prompt tokens in the last hour" in the engine\'s log',
    )
