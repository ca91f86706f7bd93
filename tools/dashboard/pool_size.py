# SPDX-License-Identifier: Apache-2.0
"""The verdict on a pool's size. It needs evidence for each answer, and is otherwise unknown."""

from typing import Final

from dashboard.queries import in_use, rate, series
from umbp.connector.reporting.metric_table import CAPACITY_SHARE_MAX, FULL_SHARE

_RANGE: Final = "$__range"
_EMBEDDED: Final = 'backend="embedded"'
_BLAMED_SHARE: Final = 0.5
"""A disk's speed is named if it explains this share of the capacity misses."""

VERDICTS: Final = {
    6: ("Disk reads too slowly", "orange"),
    8: ("Write budget spent: set disk_write_bytes_per_s", "orange"),
    7: ("Disk falls behind: see disk_write_bytes_per_s", "orange"),
    2: ("Too small", "orange"),
    3: ("Large enough", "green"),
    4: ("No prefix reuse", "text"),
    5: ("Unknown: run umbp size --config", "text"),
}
"""By the number behind each, which no share can reach. The first whose condition holds counts."""


def _total(name: str, *labels: str) -> str:
    return f"sum({rate(name, *labels, window=_RANGE)})"


def _prefill(causes: str) -> str:
    return _total("prefill_tokens_total", f'cause=~"{causes}"')


def _share(causes: str) -> str:
    """A share of tokens does not change while the engines are idle."""
    return f"{_prefill(causes)} / ({_total('prefill_tokens_total')} > 0)"


def _was_set(name: str, *labels: str) -> str:
    return f"max_over_time({series(name, *labels)}[{_RANGE}]) > 0"


def _with(*needed: str, unless: tuple[str, ...] = ()) -> str:
    return " and on () ".join(f"({one})" for one in needed) + "".join(
        f" unless on () ({one})" for one in unless
    )


def _is_full() -> str:
    """MORI reports no evictions. But a pool with one user keeps all that it gets until it fills."""
    stored = series("transferred_bytes_total", 'kind="store"', _EMBEDDED)
    capacity = series("pool_capacity_bytes", _EMBEDDED)
    return (
        f"{_total('evicted_objects_total')} > 0 or {in_use('pool')} > {FULL_SHARE} "
        f"or sum({stored}) > {FULL_SHARE} * sum({capacity})"
    )


def _writes_cost_hits() -> str:
    """A disk that has evicted nothing has lost KV only by skipping it.

    A full disk also counts as skipped what it has evicted before host memory did. So it must have
    been slow, and the skipped share of its losses must explain the missed share of its restores.
    """
    skipped, evicted = (_total(f"disk_{one}_objects_total") for one in ("skipped", "evicted"))
    missed, restored = _prefill("capacity"), _total("restored_tokens_total", 'source="disk"')
    explains = _with(
        f"{skipped} / ({skipped} + {evicted}) "
        f"> {_BLAMED_SHARE} * {missed} / ({missed} + ({restored} or vector(0)))",
        _was_set("disk_state", 'state="slow"'),
    )
    return f"({_with(f'{skipped} > 0', f'{evicted} == 0')}) or ({explains})"


def capacity_misses() -> dict[str, str]:
    """Returns the queries of the panel, by their legend."""
    disk_faults = (
        _was_set("disk_state", 'state=~"stalled|failing|read_only|off|held"'),
        f"{_total('disk_damaged_objects_total')} > 0",
    )
    misses_much = _with(f"{_share('capacity')} > {CAPACITY_SHARE_MAX}", unless=disk_faults)
    unread = f"{_total('disk_skipped_tokens_total')} > {_BLAMED_SHARE} * {_prefill('capacity')}"
    disk_has_room = _with(
        f"{in_use('disk')} <= {FULL_SHARE}", unless=(f"{_total('disk_evicted_objects_total')} > 0",)
    )
    # With `shared`, only the engine that reports the pool also reports the blind spots of its disk.
    sees_misses = _with(
        f"{in_use('pool')} or {series('pool_capacity_bytes', _EMBEDDED)}",
        unless=(_was_set("disk_has_unseen_misses"),),
    )
    misses_little = _with(f"{_share('capacity|unknown')} <= {CAPACITY_SHARE_MAX}", sees_misses)
    # After a restart, a disk restores prefixes that the history lacks.
    has_reuse = f"{_total('returned_tokens_total')} > 0 or {_total('restored_tokens_total')} > 0"
    conditions = (
        _with(misses_much, unread),
        _with(misses_much, _was_set("disk_state", 'state="budget_spent"')),
        _with(misses_much, _writes_cost_hits()),
        _with(misses_much, _is_full(), unless=(disk_has_room,)),
        _with(misses_little, has_reuse),
        misses_little,
        f"{_total('lookups_started_total')} > 0",
    )
    verdicts = zip(VERDICTS, conditions, strict=True)
    is_known = f"{_share('unknown')} <= {CAPACITY_SHARE_MAX}"
    return {
        "size": " or ".join(f"vector({number}) and on () ({one})" for number, one in verdicts),
        "of prefill tokens": _with(_share("capacity"), is_known, sees_misses),
    }
