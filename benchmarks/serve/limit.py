# SPDX-License-Identifier: Apache-2.0
"""The limit of a restore: no connector is faster than a plain copy, or than a hit on the GPU."""

import statistics
from collections.abc import Mapping
from typing import Any, Final

import attrs

from benchmarks.serve.engines import FLOOR
from benchmarks.serve.figures import Rounds, first_s

LIMIT: Final = "limit"


@attrs.frozen
class Limit:
    """The seconds for the bytes of a restore in a plain copy, and to the floor's first token.

    Attributes:
        outside_s: The part of the floor's time in which no copy can run: before the request's
            first step, and after its last.
    """

    copy_s: float
    floor_s: float
    outside_s: float = 0.0

    @property
    def seconds(self) -> float:
        """The longer of both, because a load can overlap with its step."""
        return max(self.outside_s + self.copy_s, self.floor_s)


def copy_rate(samples: Mapping[str, Rounds]) -> float:
    """Returns the bytes a second of the fastest plain copy in a case, or 0 if there was none."""
    rates = (one.get("copy_bytes_per_s", 0) for rounds in samples.values() for one in rounds)
    return float(max(rates, default=0))


def limit_of(
    samples: Mapping[str, Rounds], index: int, loaded_bytes: float, turn: int = 0, user: int = 0
) -> Limit | None:
    """Returns the limit of a restore in a round, or None if the floor has not run that round."""
    # In case restore, any engine without a connector has the prompt on the GPU.
    others: list[Mapping[str, Any]] = [one for one in samples.get("none", ()) if "hit_s" in one]
    floor, rate = samples.get(FLOOR, others), copy_rate(samples)
    if index >= len(floor) or not rate:
        return None
    same = floor[index]
    floor_s = same["hit_s"] if "hit_s" in same else same["first_s"][turn][user]
    return Limit(loaded_bytes / rate, floor_s)


def limits_of(samples: Mapping[str, Rounds], name: str) -> list[Limit]:
    """Returns the limit for each round of an engine, as far as it is known."""
    if any("first_s" in one for one in samples.get(name, ())):
        return _of_median_turns(samples, name)
    rounds = enumerate(samples.get(name, ()))
    found = (
        limit_of(samples, at, one["loaded_bytes"]) for at, one in rounds if "loaded_bytes" in one
    )
    return [one for one in found if one is not None]


def _of_median_turns(samples: Mapping[str, Rounds], name: str) -> list[Limit]:
    """Most turns have a load, so the median turn counts with a load of the mean size."""
    rate, limits = copy_rate(samples), []
    for own, floor in zip(samples[name], samples.get(FLOOR, ()), strict=False):
        if not (rate and own.get("loads") and floor.get("prefill_s")):
            break
        waits_s = first_s(floor)
        outside_s = statistics.fmean(waits_s) - floor["prefill_s"]
        copy_s = own["loaded_bytes"] / own["loads"] / rate
        limits.append(Limit(copy_s, statistics.median(waits_s), outside_s))
    return limits
