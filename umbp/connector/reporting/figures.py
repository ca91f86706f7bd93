# SPDX-License-Identifier: Apache-2.0
"""The figures that the engine's log and ``umbp status`` both show, and their words."""

from collections.abc import Mapping
from typing import Final

from umbp.connector.reporting.metric_table import CAUSES, SOURCES, recent

_UNITS_S: Final = {"days": 86_400, "h": 3600, "min": 60, "s": 1, "ms": 0.001}


def tokens_by_source(
    *, on_gpu: float, loaded: float, prefilled: float, restored: float, from_disk: float
) -> dict[str, int]:
    """Returns prompt tokens by ``SOURCES``.

    ``loaded`` counts all connectors. ``restored`` and its part ``from_disk`` count only umbp, but
    also what it restores after a preemption.
    """
    ours = round(min(loaded, restored))
    disk = round(ours * min(1, from_disk / restored)) if restored else 0
    counts = round(on_gpu), ours - disk, disk, round(loaded) - ours, round(prefilled)
    return dict(zip(SOURCES, counts, strict=True))


def saved_s(tokens: Mapping[str, float], tokens_per_s: float) -> float:
    """Returns how long the prefill of the restored tokens would have taken, or 0 if unknown."""
    return (tokens["pool"] + tokens["disk"]) / tokens_per_s if tokens_per_s else 0.0


def recent_tokens(gauges: Mapping[str, float]) -> dict[str, int]:
    """Returns the prompt tokens of the last hour of traffic, by ``SOURCES``."""
    return {source: round(gauges.get(recent(source), 0)) for source in SOURCES}


def prefill_shares(gauges: Mapping[str, float]) -> dict[str, float]:
    """Returns the shares of the recent prefill, by ``CAUSES``."""
    counts = {cause: gauges.get(recent(cause), 0) for cause in CAUSES}
    return {cause: count / (sum(counts.values()) or 1) for cause, count in counts.items()}


def percent(share: float) -> str:
    return f"{100 * share:.0f} %"


def duration(seconds: float) -> str:
    """Returns a time in the largest unit of which it has two, such as "95 s" or "2.5 min"."""
    unit = next((name for name, one in _UNITS_S.items() if seconds >= 2 * one), "ms")
    count = seconds / _UNITS_S[unit]
    return f"{count:.{int(count < 10)}f} {unit}" if seconds else "0 s"
