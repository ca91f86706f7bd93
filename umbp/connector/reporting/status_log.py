# SPDX-License-Identifier: Apache-2.0
"""Says in the engine's log what ``umbp status`` says: whether umbp helps, and what is wrong.

vLLM's own line about connectors comes from its Python frontend. This one needs no frontend.
"""

import logging
import threading
import time
from collections.abc import Mapping
from typing import Final

from umbp.connector.reporting.faults import LATELY_S, Fault
from umbp.connector.reporting.figures import (
    duration,
    percent,
    prefill_shares,
    recent_tokens,
    saved_s,
)
from umbp.connector.reporting.metric_table import IS_STORE, PREFILL_SPEED
from umbp.connector.reporting.size_verdict import SizeVerdict, verdict_of
from umbp.utils.threads import Thread

logger = logging.getLogger(__name__)

WARNS_AFTER: Final = 10
"""How many reports of new traffic in a row must have a verdict. A few requests prove nothing."""


class StatusLog:
    """Warns once of each verdict that costs hits. After ``start``, also logs a periodic line."""

    def __init__(self) -> None:
        self._gauges: Mapping[str, int] = {}
        self._warned: set[SizeVerdict] = set()
        self._report_count = 0
        self._is_closed = threading.Event()

    def note(self, gauges: Mapping[str, int]) -> None:
        """Takes the gauges of ``RecentTraffic`` and of the pool. They must not change later."""
        before, self._gauges = self._gauges, gauges
        verdict = verdict_of(gauges)
        if not (verdict and verdict.costs_hits) or verdict in self._warned:
            self._report_count = 0
            return
        self._report_count += gauges[verdict.gauge] != before.get(verdict.gauge)
        if self._report_count >= WARNS_AFTER:
            self._warned.add(verdict)
            logger.warning(
                "size of the pool: %s. A larger pool would have restored %s of the prefill. %s",
                verdict.words.lower(),
                percent(prefill_shares(gauges)["capacity"]),
                verdict.next_step,
            )

    def start(self, interval_s: float) -> None:
        """Logs the line at this interval, unless it is the same as the last one."""
        # A thread, because an engine runs no step after its last request.
        Thread(lambda: self._repeat(interval_s), "umbp-status-log").start()

    def close(self) -> None:
        self._is_closed.set()

    def _repeat(self, interval_s: float) -> None:
        last = ""
        while not self._is_closed.wait(interval_s):
            if (line := status_line(self._gauges, time.time())) not in ("", last):
                logger.info("%s", line)
                last = line


def status_line(gauges: Mapping[str, int], now_s: float) -> str:
    """Returns the periodic line, or nothing before the first request."""
    if not (verdict := verdict_of(gauges)):
        return ""
    tokens = recent_tokens(gauges)
    total = sum(tokens.values())
    shares = {
        "on the GPU": tokens["gpu"],
        "restored": tokens["pool"] + tokens["disk"],
        **({"from other connectors": count} if (count := tokens["other_connector"]) else {}),
        "prefilled": tokens["prefill"],
    }
    parts = [
        f"{total:,} prompt tokens in the last hour of traffic: "
        + ", ".join(f"{percent(count / total)} {name}" for name, count in shares.items()),
        f"prefill saved: {duration(saved_s(tokens, gauges[PREFILL_SPEED]))}",
    ]
    for tier in ("pool", "disk"):
        used, capacity = (gauges.get(f"{tier}_{name}_bytes") for name in ("used", "capacity"))
        if capacity and used is not None:
            name = "store" if tier == "disk" and gauges.get(IS_STORE) else tier
            parts.append(f"{name}: {percent(used / capacity)} full")
    misses = f" ({percent(prefill_shares(gauges)['capacity'])} capacity misses)"
    parts.append(f"size: {verdict.words.lower()}{misses * verdict.costs_hits}")
    if faults := [one.rule.name for one in Fault if gauges[one.gauge] > now_s - LATELY_S]:
        parts.append(f"faults: {', '.join(faults)}")
    return "; ".join(parts)
