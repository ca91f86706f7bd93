# SPDX-License-Identifier: Apache-2.0
"""Shows the engines' verdict on their pool's size, as ``size_verdict.verdict_of`` picks it."""

from typing import Final

from dashboard.queries import series
from umbp.connector.reporting.size_verdict import SizeVerdict

_NUMBERS: Final = {verdict: number for number, verdict in enumerate(SizeVerdict, start=2)}
"""Grafana shows words in place of numbers. No share can reach these."""


def _color(verdict: SizeVerdict) -> str:
    if verdict is SizeVerdict.LARGE_ENOUGH:
        return "green"
    return "orange" if verdict.costs_hits else "text"


VERDICTS: Final = {number: (one.words, _color(one)) for one, number in _NUMBERS.items()}


def _share(cause: str) -> str:
    part = series("recent_prefill_tokens", f'cause="{cause}"')
    return f"sum({part}) / (sum({series('recent_prefill_tokens')}) > 0)"


def capacity_misses() -> dict[str, str]:
    """Returns the queries of the panel, by their legend."""
    numbers = " or ".join(
        f'label_replace(vector({number}), "verdict", "{verdict.label}", "", "")'
        for verdict, number in _NUMBERS.items()
    )
    heaviest = f"topk(1, sum by (verdict) ({series('size_verdict')}) > 0)"
    return {
        "size": f"sum(({numbers}) and on (verdict) {heaviest})",
        "of prefill tokens": _share("capacity"),
        "of unknown cause": f"{_share('unknown')} > 0",
    }
