# SPDX-License-Identifier: Apache-2.0
"""Sums up an engine's last hour of traffic: its prompt tokens, its faults and its pool's size.

This runs beside the scheduler, which sees the reports of all ranks, whatever the frontend is.
"""

import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from umbp.backends.disk_state import DiskState
from umbp.connector.reporting.faults import LATELY_S, Fault, Series
from umbp.connector.reporting.figures import tokens_by_source
from umbp.connector.reporting.metric_table import (
    CAUSES,
    DISK_TOKENS,
    PREFILL_SPEED,
    prefilled,
    recent,
    reported_as,
)
from umbp.connector.reporting.size_verdict import (
    FULL_SHARE,
    DiskEvidence,
    Evidence,
    SizeVerdict,
    judge,
)

_MINUTE_S: Final = 60.0
_MINUTES: Final = 60
"""How many minutes count. Those without a request do not, so idle time changes no verdict."""

_PREFILLED: Final = tuple(map(prefilled, CAUSES))
_RETURNED: Final = reported_as(Series("returned_tokens_total"))
_DISK_FAULTS: Final = reported_as(
    Series("disk_state", {"state": "stalled|failing|read_only|off|held"})
)
_NAMES: Final = {
    series: reported_as(series)
    for fault in Fault
    for series in (fault.rule.series, fault.rule.among)
    if series
}


class _Values(dict[str, int]):
    """Counters and gauges, of which a missing one is 0."""

    def __missing__(self, name: str) -> int:
        return 0

    def total(self, series: Series) -> int:
        return sum(self[name] for name in _NAMES[series])


class _Rise:
    """What the counters have gained since an earlier copy of them."""

    def __init__(self, now: _Values, before: _Values) -> None:
        self._now, self._before = now, before

    def __getitem__(self, name: str) -> int:
        return self._now[name] - self._before[name]

    def total(self, series: Series) -> int:
        return self._now.total(series) - self._before.total(series)


class RecentTraffic:
    """Turns an engine's counters into the gauges that describe its last hour of traffic.

    With ``counts_stored``, the pool reports no evictions but has only this user. It then keeps all
    that it gets until it fills.
    """

    def __init__(
        self, *, counts_stored: bool = False, wall_clock: Callable[[], float] = time.time
    ) -> None:
        self._counts_stored = counts_stored
        self._wall_clock = wall_clock
        self._values = _Values()
        # The values before each minute with requests, and when it began.
        self._minutes: deque[tuple[float, _Values]] = deque(maxlen=_MINUTES)
        self._begun_s: dict[Fault, float] = {}
        self._faults = {fault.gauge: 0 for fault in Fault}

    def update(self, values: Mapping[str, int], now_s: float) -> dict[str, int]:
        """Takes the counters and gauges of the scheduler's side and the pool. Returns gauges."""
        before, now = self._values, _Values(values)
        rise = _Rise(now, before)
        is_due = not self._minutes or now_s >= self._minutes[-1][0] + _MINUTE_S
        if not self._minutes or (is_due and any(rise[name] for name in _PREFILLED)):
            self._minutes.append((now_s, before))
        now.update({name: before[name] + one for name, one in self._sights(now, rise).items()})
        self._values = now
        self._look_for_faults(rise, now_s)
        hour = _Rise(now, self._minutes[0][1])
        seen = _evidence(hour)
        tokens = tokens_by_source(
            on_gpu=hour["tokens_on_gpu"],
            loaded=hour["tokens_loaded"],
            prefilled=seen.capacity + seen.other + seen.unknown,
            restored=hour["tokens_restored"],
            from_disk=hour[DISK_TOKENS],
        )
        tokens.update(capacity=seen.capacity, other=seen.other, unknown=seen.unknown)
        weights = judge(seen)
        return {
            **{recent(name): count for name, count in tokens.items()},
            **{verdict.gauge: weights.get(verdict, 0) for verdict in SizeVerdict},
            **self._faults,
            PREFILL_SPEED: now[PREFILL_SPEED],
        }

    def _sights(self, now: _Values, rise: _Rise) -> dict[str, int]:
        """Returns what the gauges show now. It is counted, so that it stays known for an hour."""
        used = now["bytes_stored"] if self._counts_stored else now["pool_used_bytes"]
        # The history lacks the prompts that such a disk has evicted, and takes them for new text.
        is_blind = now["disk_has_unseen_misses"]
        return {
            "saw_full_pool": used > FULL_SHARE * now["pool_capacity_bytes"] > 0,
            "saw_disk": now["disk_capacity_bytes"] > 0,
            "saw_full_disk": now["disk_used_bytes"] > FULL_SHARE * now["disk_capacity_bytes"],
            "saw_disk_fault": any(now[name] for name in _DISK_FAULTS),
            "saw_slow_disk": now[DiskState.SLOW.gauge],
            "saw_too_slow": now[DiskState.TOO_SLOW.gauge],
            "saw_spent_budget": now[DiskState.BUDGET_SPENT.gauge],
            "tokens_unseen": rise[prefilled("other")] if is_blind else 0,
        }

    def _look_for_faults(self, rise: _Rise, now_s: float) -> None:
        now = self._values
        for fault in Fault:
            rule = fault.rule
            if rule.series.is_counter:
                if rise.total(rule.series) > 0 and fault.holds(self._lately(now_s).total):
                    self._faults[fault.gauge] = int(self._wall_clock())
            elif not fault.holds(now.total):
                self._faults[fault.gauge] = 0
                self._begun_s.pop(fault, None)
            elif now_s >= self._begun_s.setdefault(fault, now_s) + rule.normal_s:
                self._faults[fault.gauge] = int(self._wall_clock())

    def _lately(self, now_s: float) -> _Rise:
        recently = (values for begun_s, values in self._minutes if begun_s > now_s - LATELY_S)
        return _Rise(self._values, next(recently, self._minutes[-1][1]))


def _evidence(hour: _Rise) -> Evidence:
    evicted = hour["objects_evicted_from_disk"]
    disk = DiskEvidence(
        had_fault=bool(hour["saw_disk_fault"] or hour["objects_damaged"]),
        has_room=bool(hour["saw_disk"]) and not (hour["saw_full_disk"] or evicted),
        was_slow=bool(hour["saw_slow_disk"]),
        was_too_slow=bool(hour["saw_too_slow"]),
        spent_budget=bool(hour["saw_spent_budget"]),
        restored_tokens=hour[DISK_TOKENS],
        unread_tokens=hour["tokens_left_on_disk"],
        unwritten_objects=hour["objects_not_written"],
        evicted_objects=evicted,
    )
    capacity, other, unknown = (hour[name] for name in _PREFILLED)
    # After a restart, a disk restores prefixes that the history lacks.
    has_reuse = any(hour[name] for name in (*_RETURNED, "tokens_restored"))
    # Without stores or lookups, a prompt that returns passes for new text.
    is_blind = not (has_reuse or (hour["tokens_stored"] and hour["lookups"]))
    unseen = other if is_blind else hour["tokens_unseen"]
    return Evidence(
        capacity=capacity,
        other=other - unseen,
        unknown=unknown + unseen,
        has_reuse=has_reuse,
        has_filled=bool(hour["objects_evicted"] or hour["saw_full_pool"]),
        disk=disk,
    )
