# SPDX-License-Identifier: Apache-2.0
"""Counts how often each row of the core's tables takes effect, from outside the core."""

import contextlib
from collections import Counter
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from umbp.fsm import Core, RequestContext
from umbp.fsm.table import LEASE_TABLE, REQUEST_TABLE, Row
from umbp.fsm.waits import WAITS


def _names(table: str, rows: tuple[Row, ...]) -> dict[tuple[Any, type], str]:
    """Names each row after its event, and after its first state if the event has several rows."""
    events = Counter(row.event for row in rows)
    return {
        (state, row.event): f"{table}: {row.event.__name__}"
        + (f" in {row.sources[0].name}" if events[row.event] > 1 else "")
        for row in rows
        for state in row.sources
    }


_TRANSITIONS: Final = _names("request", REQUEST_TABLE) | _names("lease", LEASE_TABLE)
_WAITS: Final = {wait: f"wait: {wait.value}" for wait in WAITS}
IMPOSSIBLE_ROWS: Final = ("request: LoadRefused",)
"""It follows an error of umbp itself, which fails a scenario."""
ROWS: Final = tuple(
    name
    for name in dict.fromkeys([*_TRANSITIONS.values(), *_WAITS.values()])
    if name not in IMPOSSIBLE_ROWS
)


@contextlib.contextmanager
def counting_rows(counts: Counter[str]) -> Iterator[None]:
    """Makes all cores of this process add to ``counts``. A wait counts when it begins."""
    fire = Core._fire

    def counted(core: Core, subject: Any, event: Any) -> None:
        state, wait = subject.state, getattr(subject, "wait", None)
        fire(core, subject, event)
        counts[_TRANSITIONS[state, type(event)]] += 1
        if type(subject) is RequestContext and subject.wait not in (None, wait):
            counts[_WAITS[subject.wait]] += 1

    with mock.patch.object(Core, "_fire", counted):
        yield
