# SPDX-License-Identifier: Apache-2.0
"""Turns samples into ratios, compares them with their limits, and formats the results."""

import math
from collections.abc import Mapping, Sequence

import attrs
import numpy as np

_BAR_CHARACTERS = 40


@attrs.frozen
class Judged:
    """A ratio or a count with a limit.

    Attributes:
        name: Its name in the output.
        value: The median of its rounds.
        limit: Its highest allowed value.
        spread: The 10th and the 90th percentile of the rounds.
    """

    name: str
    value: float
    limit: float
    spread: tuple[float, float]

    @property
    def is_missed(self) -> bool:
        """Whether its whole spread is above the limit, so that noise cannot be the cause."""
        return self.spread[0] > self.limit

    @property
    def verdict(self) -> str:
        """A ratio is "unsure" if it is above its limit, but not beyond its spread."""
        return "MISSED" if self.is_missed else "kept" if self.value <= self.limit else "unsure"

    def line(self) -> str:
        """Returns the whole result as one line."""
        low, high = (format_number(one) for one in self.spread)
        value, limit = format_number(self.value), format_number(self.limit)
        return f"{self.verdict:<6} {value:>7} (from {low} to {high}), at most {limit}: {self.name}"


def format_number(value: float) -> str:
    """Formats a number with three significant digits."""
    if not value or not math.isfinite(value):
        return f"{value:g}"
    digits = max(0, 2 - math.floor(math.log10(abs(value))))
    return f"{value:,.{digits}f}"


def ratio(name: str, limit: float, mine: Sequence[float], other: Sequence[float]) -> Judged:
    """Divides each sample by the one of the same round, which cancels the machine's speed."""
    each = [one / its_pair for one, its_pair in zip(mine, other, strict=True)]
    return at_most(name, limit, each)


def at_most(name: str, limit: float, each: Sequence[float]) -> Judged:
    """Compares one value of each round with a limit."""
    low, median, high = map(float, np.percentile(each, (10, 50, 90)))
    return Judged(name, median, limit, (low, high))


def bars(title: str, values: Mapping[str, float], unit: str) -> list[str]:
    """Draws values as bars on a common scale."""
    most = max(values.values(), default=0.0)
    width = max(map(len, values), default=0)
    lines = [title]
    for name, value in values.items():
        bar = "█" * max(1, round(_BAR_CHARACTERS * value / most)) if most else ""
        lines.append(f"  {name:<{width}} {format_number(value):>8} {unit} {bar}")
    return lines


def table(title: str, rows: Mapping[str, Mapping[str, float]], columns: Sequence[str]) -> list[str]:
    """Formats numbers as a table. Cells without a measurement stay empty."""
    width = max(map(len, rows), default=0)
    lines = [title, "  " + " " * width + "".join(f"{column:>18}" for column in columns)]
    for name, cells in rows.items():
        written = "".join(
            f"{format_number(cells[column]) if column in cells else '':>18}" for column in columns
        )
        lines.append(f"  {name:<{width}}{written}")
    return lines
