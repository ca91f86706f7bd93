# SPDX-License-Identifier: Apache-2.0
"""Reads the times of a log, however they are spelled.

A spelling with two meanings, such as 01/02/2026, is refused if the order depends on the meaning.
"""

import contextlib
import functools
import heapq
import itertools
import math
import re
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import datetime, timezone
from typing import Final, NamedTuple

from dateutil import parser

from umbp.sizing.log import BadLog, Progress
from umbp.sizing.units import UNITS_S
from umbp.utils.values import parse_number

_NUMBER: Final = "a number"
_ABSOLUTE: Final = "a date with a time zone"
_LOCAL: Final = "a date without a time zone"
_NO_YEAR: Final = "a date without a year"
_NO_DATE: Final = "a time without a date"
_DAY_S: Final = 86_400

_UNSET: Final = datetime(1904, 7, 31)
"""Fills in what a time leaves out. It is in a leap year, and before any log."""
_LEAP_DAY_S: Final = datetime(_UNSET.year, 2, 29, tzinfo=timezone.utc).timestamp()
ZONE_HOURS: Final = {
    **{"WET": 0, "WEST": 1, "BST": 1, "CET": 1, "CEST": 2, "EET": 2, "EEST": 3, "JST": 9},
    **{"EST": -5, "EDT": -4, "CST": -6, "CDT": -5, "MST": -7, "MDT": -6, "PST": -8, "PDT": -7},
    **{"AEST": 10, "AEDT": 11},
}
_SHORT_DATE: Final = re.compile(r"(?<![\d/.:-])(\d\d?)([/.-])(\d\d?)\2(\d{4}|\d\d)(?!\d)")
_CLOCK: Final = re.compile(r"\d+:[\d:.,]+")
_POINTS_IN_THOUSANDS: Final = re.compile(r"0|[1-9]\d{0,2}(\.\d{3})*")
_STRAYS_MAX: Final = 0.01
"""If fewer times than this share, or only one, are of another kind, their lines are damaged."""


class _Words(parser.parserinfo):
    """What else may stand between the parts of a date, as in the logs of nginx, Kibana and Go."""

    JUMP = [*parser.parserinfo.JUMP, *":@[]_", "UTC", *ZONE_HOURS]  # noqa: RUF012


_PARSER: Final = parser.parser(_Words())


class _Time(NamedTuple):
    value: float
    kind: str  # Only times of one kind can be compared.


_Reading = Callable[[str], _Time]


class Times(NamedTuple):
    """``values`` has the readable times by their index. ``warning`` says why they may mislead.

    ``note`` names an assumption on which their order does not depend.
    """

    values: dict[int, float]
    unit_s: float | None = 1  # None: plain numbers, whose unit nothing has named.
    lacks_date: bool = False
    warning: str = ""
    note: str = ""


def read_times(
    stamps: Sequence[tuple[int, float | str]], time_format: str, progress: Progress
) -> Times:
    """Reads (line number, time) pairs. Raises ``BadLog`` if most are unreadable or ambiguous."""
    unit_s = UNITS_S.get(time_format)
    time_format = "" if time_format in UNITS_S else time_format
    texts = list({stamp.strip(): None for _, stamp in stamps if isinstance(stamp, str)})
    is_day_first, note = (False, "") if time_format else _order_of_dates(texts, stamps)
    ways = _readings(texts, time_format, is_day_first=is_day_first)
    readings = [_read_all(stamps, reading, unit_s, progress) for reading in ways]
    times, *rivals = (found for found in readings if len(found) == max(map(len, readings)))
    if len(times) * 2 < len(stamps):
        number, stamp = next(pair for index, pair in enumerate(stamps) if index not in times)
        raise BadLog(
            f"line {number}: the time {stamp!r:.60} cannot be read; describe it with "
            "--time-format, such as '%d/%m/%Y %H:%M', or name another field with --time-field"
        )
    times = _of_one_kind(times, stamps)
    for rival in rivals:
        for index, other in zip(_sorted(times), _sorted(_of_one_kind(rival, stamps)), strict=False):
            if index != other:
                raise _ambiguous(*stamps[index])
    kind = next(iter(times.values())).kind
    values = {index: time.value for index, time in times.items()}
    if kind == _NO_YEAR:
        return _across_new_year(values)
    if kind == _NO_DATE:
        _refuse_midnight(values, stamps)
    if texts and all(text.endswith("s") for text in texts):
        unit_s = unit_s or 1
    return Times(values, unit_s if kind == _NUMBER else 1, lacks_date=kind == _NO_DATE, note=note)


def _readings(texts: Sequence[str], time_format: str, *, is_day_first: bool) -> list[_Reading]:
    """Returns the ways in which these times may be meant."""
    if time_format:
        has_day = re.search("%[djcx]", time_format) is not None
        # strptime would take 1900, which has no 29 February.
        has_year = re.search("%[YyGcx]", time_format) is not None
        year, code = ("", "") if has_year else (f"{_UNSET.year} ", "%Y ")
        return [
            lambda text: _of_date(
                datetime.strptime(year + text, code + time_format), has_day=has_day
            )
        ]
    if any(re.fullmatch(r"[\d.]+,\d+", text) for text in texts):
        return [_read_with_thousands, _read_with_decimal_comma]
    if "." in "".join(texts) and all(map(_POINTS_IN_THOUSANDS.fullmatch, texts)):
        return [_read, _read_with_decimal_comma]
    return [functools.partial(_read, is_day_first=is_day_first)]


def _order_of_dates(
    texts: Sequence[str], stamps: Sequence[tuple[int, float | str]]
) -> tuple[bool, str]:
    """Returns whether short dates begin with the day, and a note if they need not."""
    if not (found := list(filter(None, map(_SHORT_DATE.search, texts)))):
        return False, ""
    firsts, seconds, years = ({int(one[at]) for one in found} for at in (1, 3, 4))
    is_day_first = max(firsts) > 12 or found[0][2] == "."
    if (len(years) == 1 or min(years) > 99) and is_day_first != (max(seconds) > 12):
        return is_day_first, ""
    number, stamp = next(pair for pair in stamps if _SHORT_DATE.search(str(pair[1])))
    message = (
        f"line {number}: in {stamp!r}, the day or the month may come first; say which with "
        "--time-format, such as '%d/%m/%Y %H:%M' or '%m/%d/%Y %H:%M'"
    )
    if len(years) > 1 or min(len(firsts), len(seconds)) > 1:
        raise BadLog(message)
    return len(seconds) == 1, f"{message}; umbp has taken all dates for days of one month"


def _read_all(
    stamps: Sequence[tuple[int, float | str]],
    reading: _Reading,
    unit_s: float | None,
    progress: Progress,
) -> dict[int, _Time]:
    times = {}
    reading = functools.lru_cache(64)(reading)
    for index, (_, stamp) in enumerate(stamps):
        if index % 4096 == 0:
            progress(f"reading times: {index / len(stamps):.0%}")
        try:
            time = reading(stamp.strip()) if isinstance(stamp, str) else _Time(stamp, _NUMBER)
            if math.isfinite(time.value):
                times[index] = time
        except (ValueError, ArithmeticError, re.error):
            continue
    # Numbers that are all Unix times can be compared with dates, in whichever unit each of them is.
    unix = {at: _unix_s(time.value, unit_s) for at, time in times.items() if time.kind == _NUMBER}
    if all(unix.values()):
        times |= {index: _Time(seconds, _ABSOLUTE) for index, seconds in unix.items()}
    return times


def _unix_s(number: float, unit_s: float | None) -> float:
    """Converts a Unix time of this century, in s, ms, us or ns, to seconds. Otherwise returns 0."""
    # A clock that began weeks ago looks alike. So only a date of these years overrules a unit.
    is_overruled = unit_s and not 1e9 <= number * unit_s < 4e9
    first, last = (1.6e9, 2e9) if is_overruled else (1e9, 4e9)
    return next((number / unit for unit in (1, 1e3, 1e6, 1e9) if first <= number / unit < last), 0)


def _read(text: str, *, is_day_first: bool = False) -> _Time:
    if len(text) > 100 or not re.search(r"\d", text):
        raise ValueError(text)
    if ":" not in text:
        with contextlib.suppress(ValueError):
            return _Time(float(parse_number(text.removesuffix("s"))), _NUMBER)
    # With dayfirst, dateutil would also turn ISO 8601 around. Go adds a second clock as "m=".
    dayfirst = is_day_first and _SHORT_DATE.search(text) is not None
    date = _PARSER.parse(text.partition(" m=")[0], _UNSET, tzinfos=_zone, dayfirst=dayfirst)
    return _of_date(date, has_day=date.date() != _UNSET.date() or "31" in _CLOCK.sub("", text))


def _read_with_thousands(text: str) -> _Time:
    return _Time(float(re.sub(r"(?<!^0),(?=\d{3}\b)", "", text)), _NUMBER)


def _read_with_decimal_comma(text: str) -> _Time:
    return _Time(float(re.sub(r"[.\s](?=\d{3}\b)", "", text).replace(",", ".")), _NUMBER)


def _zone(name: str | None, offset_s: int | None) -> int | None:
    return ZONE_HOURS[name] * 3600 if offset_s is None and name in ZONE_HOURS else offset_s


def _of_date(date: datetime, *, has_day: bool = True) -> _Time:
    seconds = (date if date.tzinfo else date.replace(tzinfo=timezone.utc)).timestamp()
    if date.year <= _UNSET.year:
        return _Time(seconds, _NO_YEAR if has_day else _NO_DATE)
    return _Time(seconds, _ABSOLUTE if date.tzinfo else _LOCAL)


def _of_one_kind(
    times: dict[int, _Time], stamps: Sequence[tuple[int, float | str]]
) -> dict[int, _Time]:
    ((kind, count),) = Counter(time.kind for time in times.values()).most_common(1)
    strays = [index for index, time in times.items() if time.kind != kind]
    if len(strays) >= count or len(strays) > max(1, _STRAYS_MAX * count):
        number, stamp = stamps[strays[0]]
        other = next(stamps[index][1] for index, time in times.items() if time.kind == kind)
        raise BadLog(
            f"line {number}: the time {stamp!r} cannot be compared with {other!r}, which is "
            f"{kind}; write all times in one way"
        )
    return {index: time for index, time in times.items() if time.kind == kind}


def _sorted(times: dict[int, _Time]) -> list[int]:
    return sorted(times, key=times.__getitem__)


def _across_new_year(values: dict[int, float]) -> Times:
    """Dates without a year lie on a circle. The log begins after their longest pause."""
    ordered = sorted(set(values.values()))
    # Of the years in which nothing happens on 29 February, nearly all lack that day.
    has_leap_day = any(0 <= value - _LEAP_DAY_S < _DAY_S for value in ordered)
    skipped_s = 0 if has_leap_day else _DAY_S
    year_s = 366 * _DAY_S
    pairs = itertools.pairwise([ordered[-1] - year_s, *ordered])
    (longest, first), *others = heapq.nlargest(2, ((b - a, b) for a, b in pairs))
    for index, value in values.items():
        values[index] += (year_s - skipped_s) * (value < first) - skipped_s * (value > _LEAP_DAY_S)
    warning = (
        "the dates have no year, and cover so many months that the order of the requests is "
        "unknown; write whole dates, or give a shorter part of the log"
    )
    return Times(values, warning=warning if others and longest < 2 * others[0][0] else "")


def _refuse_midnight(values: dict[int, float], stamps: Sequence[tuple[int, float | str]]) -> None:
    for before, after in itertools.pairwise(values):
        if values[before] - values[after] > _DAY_S / 2:
            raise BadLog(
                f"line {stamps[after][0]}: {stamps[after][1]!r} is {_NO_DATE}, and may be before "
                f"or after {stamps[before][1]!r}; write whole dates"
            )


def _ambiguous(number: int, stamp: float | str) -> BadLog:
    return BadLog(
        f"line {number}: the place of the time {stamp!r} depends on whether commas or points mark "
        "thousands or decimals; write times without commas, and with points only for decimals"
    )
