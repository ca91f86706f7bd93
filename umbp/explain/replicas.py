# SPDX-License-Identifier: Apache-2.0
"""Joins the lookup logs of several replicas, and finds the turns that went to another one."""

import heapq
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from umbp.connector.reporting.miss_cause import MissCause
from umbp.explain.lookups import OTHER_REPLICA, LookupRow, read_lookups

_SEEM_NEW: Final = frozenset(
    one.value for one in (MissCause.NEW_TURN, MissCause.NEVER_STORED, MissCause.NOT_IN_POOL)
)
"""The causes with which an engine files text that it has not seen."""

_HASHES_MAX: Final = 1 << 21
"""How many hashes stay known. Those are about 200,000 prompts."""


def read_replicas(paths: Sequence[Path]) -> Iterator[tuple[LookupRow, Path | None]]:
    """Yields all rows by their time, each with the log that had more of its prompt before."""
    served: OrderedDict[str, Path] = OrderedDict()
    for row, path in heapq.merge(*map(_rows, paths), key=lambda one: one[0].time_s):
        logs = (served[one] for one in row.hashes.missed if one in served)
        other = next((one for one in logs if one != path), None) if row.cause in _SEEM_NEW else None
        if other:
            row.cause, row.why = OTHER_REPLICA, f"see {other}"
        for one in row.hashes.ends if len(paths) > 1 else ():
            served[one] = path
            served.move_to_end(one)
        while len(served) > _HASHES_MAX:
            served.popitem(last=False)
        yield row, other


def _rows(path: Path) -> Iterator[tuple[LookupRow, Path]]:
    for row in read_lookups(path):
        row.log = str(path)
        yield row, path
