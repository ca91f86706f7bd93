# SPDX-License-Identifier: Apache-2.0
"""Builds PromQL that follows the dashboard's variables, and finds each spelling of a name."""

from collections.abc import Callable
from typing import Final

from umbp.connector.reporting.faults import Rule, Series

STEP: Final = "$__rate_interval"

_VARIABLES: Final = 'model_name=~"$model_name",instance=~"$instance",engine=~"$engine"'
_ENGINE: Final = "instance, model_name, engine, WorkerId"
"""The labels that tell engines apart. Under Ray, an instance is a node with many processes."""


def named(name: str) -> str:
    """Matches ``vllm:``, ``vllm_`` as an older Prometheus may store it, and Ray's ``ray_vllm_``."""
    return f'__name__=~"(ray_)?vllm[:_]{name}"'


def series(name: str, *labels: str) -> str:
    """Selects a metric of umbp."""
    matchers = [named(f"umbp_{name}"), _VARIABLES, 'backend=~"$backend"', *labels]
    return "{" + ",".join(matchers) + "}"


def rate(name: str, *labels: str, window: str = STEP) -> str:
    return f"rate({series(name, *labels)}[{window}])"


def vllm_rate(name: str, *labels: str, window: str = STEP) -> str:
    """Returns the rate of one of vLLM's counters, without the engines that lack umbp."""
    matchers = ",".join([named(name), _VARIABLES, *labels])
    with_umbp = rate("lookups_started_total", window=window)
    return f"rate({{{matchers}}}[{window}]) and on ({_ENGINE}) {with_umbp}"


def in_use(tier: str) -> str:
    """Returns the used share of the pools or the disks that report both numbers."""
    used, capacity = (series(f"{tier}_{name}_bytes") for name in ("used", "capacity"))
    return f"sum({used} and {capacity}) / (sum({capacity} and {used}) > 0)"


def fault_condition(rule: Rule, window: str, select: Callable[..., str] = series) -> str:
    """Returns a query that finds the engines with a fault. ``select`` works like ``series``."""

    def total(one: Series) -> str:
        labels = (f'{name}={"~" * ("|" in value)}"{value}"' for name, value in one.labels.items())
        selector = select(one.name, *labels)
        return f"increase({selector}[{window}])" if one.is_counter else selector

    if rule.among is None:
        return f"{total(rule.series)} > 0"
    own = ", ".join(name for name in rule.series.labels if name not in rule.among.labels)
    part, whole = (f"sum without ({own}) ({total(one)})" for one in (rule.series, rule.among))
    return f"{part} / {whole} > {rule.share}"


def by_replica(query: str, *labels: str) -> str:
    """Sums the engines of each ``vllm serve``, or of each replica of Ray Serve."""
    return f"sum by ({', '.join(['instance', 'ReplicaId', *labels])}) ({query})"


def of_replica(legend: str = "") -> str:
    return "{{instance}} {{ReplicaId}}" + (legend and f" {legend}")
