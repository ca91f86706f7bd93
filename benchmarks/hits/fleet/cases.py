# SPDX-License-Identifier: Apache-2.0
"""The fleet's story, its contenders, and the targets of a store."""

import math
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import Final, NamedTuple

from benchmarks.hits.clock.jobs import Figures
from umbp.errors import ConfigError

REPLICAS: Final = 4
POOL: Final = 2
"""Each replica's pool, in times its GPU's KV cache."""

JOINS_S: Final = (0, 0, 360, 360, 540, 600, 660, 720)
"""When each replica starts. From the fifth on, it replaces the oldest."""

BLIND_S: Final = 840
PHASES: Final = {"scale-up": (360, 540), "restarts": (540, 840), "blind": (900, 1200)}

ALONE, UMBP, STORE, PEER = "none", "umbp", "store", "vllm-tier"


class Entry(NamedTuple):
    """A contender. ``store`` and ``vllm-tier`` have a link, with this rate for each replica."""

    kind: str
    gb_per_s: float = 0.0

    @classmethod
    def parse(cls, text: str) -> "Entry":
        kind, _, rate = text.partition("=")
        if kind in (ALONE, UMBP) and not rate:
            return cls(kind)
        if kind in (STORE, PEER) and rate.replace(".", "", 1).isdecimal() and float(rate):
            return cls(kind, float(rate))
        raise ConfigError(
            f"--connectors has {text!r}; give {ALONE}, {UMBP}, {STORE}=GB_PER_S or {PEER}=GB_PER_S"
        )

    def __str__(self) -> str:
        return f"{self.kind}={self.gb_per_s:g}" if self.gb_per_s else self.kind


class Target(NamedTuple):
    """The ratio of a figure of ``entry`` to that of ``other``, in one phase, and its limits."""

    entry: Entry
    other: Entry
    phase: str
    figure: str
    least: float = 0.0
    most: float = math.inf


Samples = Mapping[Entry, Sequence[Mapping[str, Figures]]]
"""The figures of each contender, by seed and phase."""


def mean(samples: Samples, entry: Entry, phase: str, figure: str) -> float:
    return fmean(getattr(one[phase], figure) for one in samples[entry])


def targets(entries: Sequence[Entry]) -> Iterator[Target]:
    """Yields the targets that these contenders can show."""
    turns, p90, without = "turns_a_minute", "ttft_p90_s", Entry(UMBP)
    wanted = [
        Target(Entry(STORE, 3), without, "blind", turns, least=1.4),
        Target(Entry(STORE, 3), without, "scale-up", p90, most=0.25),
        *(
            Target(Entry(STORE, rate), Entry(PEER, rate), "blind", turns, least)
            for rate, least in ((1, 1.7), (3, 0.95), (10, 0.95))
        ),
    ]
    for entry in entries:
        for phase in PHASES if entry.kind == STORE and entry.gb_per_s >= 0.1 else ():
            wanted.append(Target(entry, without, phase, turns, least=0.97))
            wanted.append(Target(entry, without, phase, p90, most=1.1))
    return (one for one in wanted if one.entry in entries and one.other in entries)
