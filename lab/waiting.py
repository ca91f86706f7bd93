# SPDX-License-Identifier: Apache-2.0
"""The property that guards every rule which makes a request wait. The judge and the soak test it.

No class of requests waits over twice as long as with vLLM alone, plus a few steps.
"""

from collections.abc import Iterable
from statistics import fmean
from typing import Final, NamedTuple

TIMES_MAX: Final = 2
FEW_STEPS: Final = 5
_SAME_TIME: Final = 1.25


class Waited(NamedTuple):
    """The time from a request's first try to its first token, or until its client gave up."""

    seconds: float
    steps: float


class Waits(NamedTuple):
    """The waits of a class of requests."""

    mean_s: float
    longest_s: float
    mean_steps: float
    longest_steps: float

    @classmethod
    def of(cls, waits: Iterable[Waited]) -> "Waits":
        columns = zip(*(list(waits) or [Waited(0, 0)]), strict=True)
        return cls(*(round(one, 3) for some in columns for one in (fmean(some), max(some))))


def harm(ours: Waits, alone: Waits, few_steps: float = FEW_STEPS) -> float:
    """Returns the highest ratio of a class's wait to its limit. The property holds up to 1.

    Hits make steps shorter, so more steps are no harm if they take about the same time.
    """
    if not alone.mean_steps:
        return 0.0
    few_s = few_steps * alone.mean_s / alone.mean_steps
    pairs = (
        (ours.mean_s, ours.mean_steps, alone.mean_s, alone.mean_steps),
        (ours.longest_s, ours.longest_steps, alone.longest_s, alone.longest_steps),
    )
    return max(
        max(
            seconds / (TIMES_MAX * alone_s + few_s),
            min(steps / (TIMES_MAX * alone_steps + few_steps), seconds / (_SAME_TIME * alone_s)),
        )
        for seconds, steps, alone_s, alone_steps in pairs
    )
