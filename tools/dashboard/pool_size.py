# SPDX-License-Identifier: Apache-2.0
"""The verdict on a pool's size. It needs evidence for either answer, and is otherwise unknown."""

from typing import Final

from dashboard.queries import in_use, rate, series, without_metric
from umbp.connector.reporting.metric_table import CAPACITY_SHARE_MAX

_RANGE: Final = "$__range"
_FULL_SHARE: Final = 0.5
"""A pool that holds only a part of one prompt evicts nothing, but is at least this full."""

VERDICTS: Final = {
    2: ("Too small", "orange"),
    3: ("Large enough", "green"),
    4: ("No prefix reuse", "text"),
    5: ("Unknown: run umbp size", "text"),
}
"""By the number behind each, which no share can reach. The first whose condition holds counts."""


def _total(name: str, *labels: str) -> str:
    return f"sum({rate(name, *labels, window=_RANGE)})"


def _share(causes: str) -> str:
    """A share of tokens does not change while the engines are idle."""
    part = _total("prefill_tokens_total", f'cause=~"{causes}"')
    return f"{part} / ({_total('prefill_tokens_total')} > 0)"


def _was_set(name: str, *labels: str) -> str:
    return f"max_over_time({series(name, *labels)}[{_RANGE}]) > 0"


def _with(*needed: str, unless: tuple[str, ...] = ()) -> str:
    return " and on () ".join(f"({one})" for one in needed) + "".join(
        f" unless on () ({one})" for one in unless
    )


def capacity_misses() -> dict[str, str]:
    """Returns the queries of the panel, by their legend."""
    is_full = f"{_total('evicted_objects_total')} > 0 or {in_use('pool')} > {_FULL_SHARE}"
    disk_faults = (
        _was_set("disk_state", 'state=~"stalled|failing|read_only|off|held"'),
        f"{_total('disk_damaged_objects_total')} > 0",
    )
    blind_spots = _was_set("disk_has_unseen_misses"), without_metric("prefill_tokens_total", _RANGE)
    # With `shared`, only the engine that reports the pool also reports those of its disk.
    misses_little = _with(
        f"{_share('capacity|unknown')} <= {CAPACITY_SHARE_MAX}", in_use("pool"), unless=blind_spots
    )
    # After a restart, a disk restores prefixes that the history lacks.
    has_reuse = f"{_total('returned_tokens_total')} > 0 or {_total('restored_tokens_total')} > 0"
    conditions = (
        _with(f"{_share('capacity')} > {CAPACITY_SHARE_MAX}", is_full, unless=disk_faults),
        _with(misses_little, has_reuse),
        misses_little,
        f"{_total('lookups_started_total')} > 0",
    )
    verdicts = zip(VERDICTS, conditions, strict=True)
    return {
        "size": " or ".join(f"vector({number}) and on () ({one})" for number, one in verdicts),
        "of prefill tokens": _share("capacity"),
    }
