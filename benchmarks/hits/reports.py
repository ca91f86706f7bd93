# SPDX-License-Identifier: Apache-2.0
"""A worker's transfers run at once, but vLLM hears of them only when their link would be done."""

from collections import deque
from typing import Any, NamedTuple

from lab.builder import connector_output


class Report(NamedTuple):
    """What the transfers of one step have returned."""

    due_s: float
    answers: list[Any]
    received: set[str]
    failed: frozenset[str]


def take_due(reports: deque[Report], now_s: float) -> Any:
    """Removes the first reports while they are due, and joins them for vLLM's scheduler."""
    due = []
    while reports and reports[0].due_s <= now_s:
        due.append(reports.popleft())
    return connector_output(
        [answer for one in due for answer in one.answers],
        (name for one in due for name in one.received),
        (name for one in due for name in one.failed),
    )
