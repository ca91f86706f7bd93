# SPDX-License-Identifier: Apache-2.0
"""Finds replicas that start or stop within a log: rollouts, autoscaling and restarts.

A log shows only requests, so a replica counts as stopped while the others get far more of them
than chance explains. Time is measured in requests.
"""

import functools
import itertools
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import numpy as np

from umbp.sizing.log import Lives, Log, Progress, quiet
from umbp.sizing.routing import conversations

_EDGE_ROUNDS: Final = 7
"""By chance, one replica in a thousand gets no request while the others get this many each."""
_PAUSE_GAPS: Final = 15
"""A replica may have restarted if it misses this many of its usual requests."""
_LEAVERS_MIN: Final = 2
"""It has, if this many of its conversations go on elsewhere meanwhile. Otherwise it was idle."""


def find_lives(log: Log, progress: Progress = quiet) -> Lives | None:
    """Returns None if the same replicas seem to run from the first request to the last."""
    field, total = log.replicas, len(log.requests)
    # Without times, a file may list one replica after the other, as kubectl does.
    if field is None or (not log.span_s and field.at_once == 1):
        return None
    by_name: dict[int, list[int]] = defaultdict(list)
    for at, name in enumerate(field.ids):
        if name is not None:
            by_name[name].append(at)
    choices = functools.cache(lambda: _choices(field.ids, conversations(log, progress)))
    ids: list[int | None] = [None] * total
    begins, ends, has_changed = list[int](), list[int](), False
    rounds = _EDGE_ROUNDS * field.at_once
    for name, own in by_name.items():
        lives = _split_at_restarts(name, own, choices)
        for life in lives:
            for at in life:
                ids[at] = len(ends)
            chance = max(rounds, 2 * int(np.diff(life).max(initial=0)))
            begin = life[0] if life[0] > chance else 0
            end = life[-1] + 1 if total - life[-1] > chance else total
            begins.append(begin)
            ends.append(end)
            if end - begin < total:
                has_changed |= len(lives) > 1 or choices().avoid(name, begin, end, rounds)
    if not has_changed:
        return None
    steps = np.bincount(begins, minlength=total + 1) - np.bincount(ends, minlength=total + 1)
    return Lives(ids=ids, ends=ends, usual=max(int(np.sort(steps.cumsum()[:-1])[total // 2]), 1))


class _Choices(NamedTuple):
    """The requests with which conversations have come to a replica, and left each replica."""

    arrivals: list[int]
    departures: dict[int, list[int]]

    def avoid(self, name: int, begin: int, end: int, chance: int) -> bool:
        """Tells a stopped replica from one that is idle because its few conversations are over."""
        others = max(
            bisect_left(self.arrivals, begin), len(self.arrivals) - bisect_left(self.arrivals, end)
        )
        return others > chance or any(at >= end for at in self.departures[name][-1:])


def _split_at_restarts(
    name: int, own: list[int], choices: Callable[[], _Choices]
) -> list[list[int]]:
    """Takes the requests of one replica, and returns those between its restarts."""
    gaps = np.diff(own)
    if not len(gaps):
        return [own]
    # Not the mean of all gaps, which a long pause would raise.
    usual_gap = np.sort(gaps)[: max(len(gaps) * 49 // 50, 1)].mean()
    cuts = [0]
    for at in np.flatnonzero(gaps > _PAUSE_GAPS * usual_gap).tolist():
        away = choices().departures[name]
        if bisect_right(away, own[at + 1]) - bisect_right(away, own[at]) >= _LEAVERS_MIN:
            cuts.append(at + 1)
    return [own[begin:end] for begin, end in itertools.pairwise([*cuts, len(own)])]


def _choices(names: Sequence[int | None], talks: Sequence[int]) -> _Choices:
    last: dict[int, int] = {}
    found = _Choices([], defaultdict(list))
    for at, (first, name) in enumerate(zip(talks, names, strict=True)):
        if name is not None and last.get(first) != name:
            found.arrivals.append(at)
            if first in last:
                found.departures[last[first]].append(at)
            last[first] = name
    return found
