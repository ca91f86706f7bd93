# SPDX-License-Identifier: Apache-2.0
"""The figures of a run, the file that keeps them, and the comparison of two contenders."""

import json
import math
import operator
import zlib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

import attrs

from benchmarks.hits.clock.cases import ALONE
from benchmarks.hits.judge.setups import Setup
from benchmarks.hits.result_files import locked
from lab.waiting import Waits, harm
from umbp.errors import ConfigError

OURS: Final = "umbp"
OURS_WITH_DISK: Final = "umbp+disk"
BEHIND: Final = 1.2
"""umbp is behind if a rival serves this many times its turns, or if it has this many times the
rival's prefill in the most urgent class."""
LATE: Final = 1.3
"""umbp is also behind if a class's p90 TTFT is this many times that with vLLM alone."""
_NOTICED_S: Final = 1.0
"""A shorter p90 TTFT counts as this long, because a load may take longer than a tiny prefill."""

_ROW: Final = "  {:<20}{:>10}{:>7}{:>7}{:>9}{:>10}{:>9}{:>9}{:>9}{:>9}"


def _as_waits(numbers: Sequence[float]) -> Waits:
    return Waits(*numbers)


@attrs.frozen
class ClassFigures:
    """What a class of clients has seen after the warm-up.

    Attributes:
        work_s: The time that its turns would take of an engine that never misses.
        prompt_tokens: Those of all requests that got a first token.
        new_tokens: Those among them that no earlier request had.
        waits: From each turn's first try to its first token.
    """

    turns: int
    gave_up: int
    work_s: float
    prompt_tokens: int
    new_tokens: int
    prefill_tokens: int
    ttft_p50_s: float
    ttft_p90_s: float
    waits: Waits = attrs.field(converter=_as_waits)


@attrs.frozen
class Figures:
    """The simulated seconds after the warm-up, and the figures of each class."""

    seconds: float
    classes: tuple[ClassFigures, ...]


@attrs.frozen
class Outcome:
    """The figures of a run, or the error that has ended it."""

    figures: Figures | None
    error: str = ""
    cpu_s: float = 0.0

    @classmethod
    def parse(cls, fields: Mapping[str, Any]) -> "Outcome":
        """Reads what ``attrs.asdict`` has made."""
        if figures := fields["figures"]:
            classes = tuple(ClassFigures(**one) for one in figures["classes"])
            figures = Figures(figures["seconds"], classes)
        return cls(figures, fields["error"], fields["cpu_s"])


class Key(NamedTuple):
    """Tells one run from all others. ``checksum`` changes with what a number draws."""

    number: int
    checksum: int
    seed: int
    contender: str

    @classmethod
    def of(cls, setup: Setup, seed: int, contender: str) -> "Key":
        """Returns the key of a contender's run."""
        text = str(setup) + str(setup.disk) * contender.startswith(OURS_WITH_DISK)
        return cls(setup.number, zlib.crc32(text.encode()), seed, contender)


def read(path: Path) -> dict[Key, Outcome]:
    """Returns the runs in a file, which need not exist yet. A later line replaces an earlier."""
    try:
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        return {Key(*one["key"]): Outcome.parse(one) for one in map(json.loads, lines)}
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise ConfigError(
            f"--json is {path} ({error!r}); name a new file, or one that the judge wrote"
        ) from error


def add(path: Path, key: Key, outcome: Outcome) -> None:
    """Adds a run to a file. Several processes may fill one file."""
    with locked(path), path.open("a", encoding="utf-8") as file:
        print(json.dumps({"key": key, **attrs.asdict(outcome)}), file=file)


def _work_rate(runs: Sequence[Figures]) -> float:
    work_s = sum(one.work_s for run in runs for one in run.classes)
    return work_s / sum(run.seconds for run in runs)


def _shares(runs: Sequence[Figures], class_count: int) -> tuple[float, float]:
    """Returns the shares of the first classes' prompt tokens that are new, and that have missed."""
    classes = [one for run in runs for one in run.classes[:class_count]]
    prompt = sum(one.prompt_tokens for one in classes) or math.nan
    new = sum(one.new_tokens for one in classes)
    return new / prompt, (sum(one.prefill_tokens for one in classes) - new) / prompt


def _p90s(runs: Sequence[Figures]) -> Iterator[float]:
    """Yields the sum of each class's p90 TTFT."""
    for same in zip(*(run.classes for run in runs), strict=True):
        yield sum(max(_NOTICED_S, one.ttft_p90_s) for one in same)


def _waits(runs: Sequence[Figures]) -> Iterator[Waits]:
    """Yields the means of each class's waits."""
    for same in zip(*(run.classes for run in runs), strict=True):
        yield Waits(*map(fmean, zip(*(one.waits for one in same), strict=True)))


class Gap(NamedTuple):
    """How far umbp is behind a rival. Below 1, it is ahead.

    A faster contender gets further in a stream, so two never serve the same requests. Turns
    therefore count by their work, and both get the same share of new tokens. ``wait`` is the
    highest ratio of a class's p90 TTFT, and ``harm`` the highest result of ``lab.waiting.harm``.
    """

    rival: str
    turns: float
    prefill: float
    wait: float
    harm: float

    @classmethod
    def of(
        cls, setup: Setup, rival: str, ours: Sequence[Figures], theirs: Sequence[Figures]
    ) -> "Gap":
        """Compares the sums of runs with the same seeds."""
        mine, other = _work_rate(ours), _work_rate(theirs)
        new, _ = _shares([*ours, *theirs], setup.urgent_count)
        shares = [new + _shares(one, setup.urgent_count)[1] for one in (ours, theirs)]
        # A class that one of them has not served says nothing about prefill.
        prefill = 1.0 if any(map(math.isnan, shares)) else shares[0] / shares[1]
        wait = max(map(operator.truediv, _p90s(ours), _p90s(theirs)))
        turns = other / mine if mine else math.inf if other else 1.0
        most = max(map(harm, _waits(ours), _waits(theirs))) if rival == ALONE else 0.0
        return cls(rival, turns, prefill, wait, most)

    @property
    def is_behind(self) -> bool:
        """Whether it is behind by a fifth, or lets a class wait much longer than vLLM alone."""
        is_late = self.rival == ALONE and self.wait >= LATE
        return is_late or self.harm > 1 or max(self.turns, self.prefill) >= BEHIND

    def __str__(self) -> str:
        return (
            f"{self.rival} serves {self.turns:.2f} times umbp's turns, and umbp has "
            f"{self.prefill:.2f} times its urgent prefill and {self.wait:.2f} times its p90 TTFT"
        ) + f", and a class waits {self.harm:.2f} times its limit" * (self.harm > 1)


def rows(outcomes: Mapping[str, Outcome]) -> Iterator[str]:
    """Yields a table with each contender's turns, and with each class's prefill and TTFT."""
    times = "p50 s", "p90 s", "longest", "steps"
    yield _ROW.format("", "turns/min", "class", "turns", "gave up", "prefill", *times)
    for name, outcome in outcomes.items():
        if (figures := outcome.figures) is None:
            yield f"  {name:<20} failed: {outcome.error}"
            continue
        head = name, f"{60 * sum(one.turns for one in figures.classes) / figures.seconds:.1f}"
        for at, one in enumerate(figures.classes):
            share = f"{one.prefill_tokens / one.prompt_tokens:.1%}" if one.prompt_tokens else ""
            numbers = one.ttft_p50_s, one.ttft_p90_s, one.waits.longest_s, one.waits.mean_steps
            waits = (f"{number:.2f}" for number in numbers)
            yield _ROW.format(
                *(("", "") if at else head), at, one.turns, one.gave_up, share, *waits
            )
