# SPDX-License-Identifier: Apache-2.0
"""Keeps the open *checks*: refreshes for which the workers report what the pool lacks."""

import itertools
from collections.abc import Callable, Iterator
from typing import Final

import attrs

from umbp.retention.engine import Blocks, GpuCache
from umbp.retention.records import Record, Run

_CHECK_LIFETIME_S: Final = 5.0
"""For how many seconds after a refresh umbp accepts the workers' reports of its missing blocks. The
next such refresh discards those that are older, and a reset discards all."""


@attrs.define(eq=False)
class Check:
    """An open check, which may outlast its request.

    Attributes:
        blocks: The request's GPU blocks, from which to store the lost ones. None: store nothing.
        end_tokens: Only losses before this position count.
        is_watched: The pool has had these blocks since the request began, so a loss is an eviction.
    """

    record: Record
    run: Run
    blocks: Blocks | None
    end_tokens: int
    deadline_s: float
    is_watched: bool


class Checks:
    """The last check of each run of a request, by the request's generation."""

    def __init__(self, gpu: GpuCache, clock: Callable[[], float]) -> None:
        self._gpu = gpu
        self._clock = clock
        # The earliest deadline comes first.
        self._open: dict[int, Check] = {}
        self._unsent: list[Check] = []

    def begin(
        self, record: Record, run: Run, end_tokens: int, blocks: Blocks | None
    ) -> Check | None:
        """Opens a check, unless the request may store nothing. Also discards the expired ones."""
        now_s, request = self._clock(), record.request
        late = itertools.takewhile(lambda one: one[1].deadline_s < now_s, self._open.items())
        for check_id, _ in list(late):
            del self._open[check_id]
        end = min(end_tokens, request.store_end_tokens)
        if not end or request.skips_stores:
            return None
        last = self._open.pop(request.generation, None)
        is_watched = last is not None and last.is_watched
        check = Check(record, run, blocks, end, now_s + _CHECK_LIFETIME_S, is_watched)
        self._open[request.generation] = check
        self._unsent.append(check)
        return check

    def send(self) -> None:
        """Keeps blocks whose store is still open from counting as lost in the new checks."""
        while self._unsent:
            check = self._unsent.pop()
            check.end_tokens = self._gpu.settled_tokens(check.record.request, check.end_tokens)

    def get(self, check_id: int) -> Check | None:
        return self._open.get(check_id)

    def after_last_refresh(self, source: object) -> Iterator[Check]:
        """Yields the checks of an engine's request, if that has had its last refresh."""
        for check in self._open.values():
            if check.record.request.source is source and check.record.run is None:
                yield check

    def reset(self) -> None:
        self._open.clear()
