# SPDX-License-Identifier: Apache-2.0
"""Builds PromQL that follows the dashboard's variables, and finds each spelling of a name."""

from typing import Final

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


def by_replica(query: str, *labels: str) -> str:
    """Sums the engines of each ``vllm serve``, or of each replica of Ray Serve."""
    return f"sum by ({', '.join(['instance', 'ReplicaId', *labels])}) ({query})"


def of_replica(legend: str = "") -> str:
    return "{{instance}} {{ReplicaId}}" + (legend and f" {legend}")
