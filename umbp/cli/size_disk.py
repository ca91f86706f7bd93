# SPDX-License-Identifier: Apache-2.0
"""What ``umbp size`` says about the speed and the wear of a disk."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import attrs

from umbp.doctor.paying_rate import SPEED_FLAG, PayingRate
from umbp.options import format_size
from umbp.shell import shell_word
from umbp.sizing.disk_limits import DiskLimits
from umbp.sizing.forecast import DAY_S, SHARED, Forecast, Hits
from umbp.sizing.units import UNIT_NAMES, UNITS_S

READ_FLAG: Final = "--disk-read-bytes-per-second"
WRITE_OPTION: Final = "disk_write_bytes_per_s"

_MATTERS: Final = 0.01
"""A rate or a unit matters if it changes this share of the prefill."""
_KEEPS_UP: Final = 0.001
"""A limit on writes is high enough if it costs at most this share of the prefill."""
_RATES: Final = tuple(count << bits for bits in (10, 20, 30) for count in range(1, 1024))
"""Whole numbers of KiB, MiB and GiB."""
_RATED_DWPD: Final = 3
"""SSDs are usually rated for 1 to this many drive writes a day."""


class WriteLimit(NamedTuple):
    """A value of the option with which the disk keeps up, and the hits behind a pool with it."""

    bytes_per_s: int
    pool_bytes: int
    hits: Hits


def write_setting(bytes_per_s: int, *, is_of_server: bool = False) -> str:
    """Returns what to paste. An engine that only joins a server refuses the option."""
    value = format_size(bytes_per_s, round_up=True).replace(" ", "")
    if is_of_server:
        return f"give umbp serve shared --disk-write-bytes-per-s {shell_word(value)}"
    return f'set "{WRITE_OPTION}": "{value}"'


def higher_write_limit(forecast: Forecast, pools: Sequence[int]) -> WriteLimit | None:
    """Returns the limit that helps the first of these pools which it helps, if there is one."""
    for size in pools:
        best = _with_write_limit(forecast, size, None).restored
        if _matters(forecast, best - forecast.hits(size).restored):
            return _least_write_limit(forecast, size, best)
    return None


def _least_write_limit(forecast: Forecast, size: int, best: int) -> WriteLimit:
    def keeps_up(rate: int) -> bool:
        lost = best - _with_write_limit(forecast, size, rate).restored
        return not _matters(forecast, lost, _KEEPS_UP)

    now = forecast.deployment.disk_limits.write_bytes_per_s or 0
    rates = [rate for rate in _RATES if rate > now] or [2 * now]
    rate = rates[bisect_left(rates, True, hi=len(rates) - 1, key=keeps_up)]
    return WriteLimit(rate, size, _with_write_limit(forecast, size, rate))


def _with_write_limit(forecast: Forecast, size: int, rate: int | None) -> Hits:
    limits = attrs.evolve(forecast.deployment.disk_limits, write_bytes_per_s=rate)
    return forecast.hits(size, limits=limits)


def shared_write_limit(forecast: Forecast, size: int) -> int:
    """Returns the limits of all engines together, if one shared disk needs more than one's."""
    limits = forecast.deployment.disk_limits
    rate = limits.write_bytes_per_s or 0
    one = attrs.evolve(limits, write_bytes_per_s=max(rate // forecast.total_bytes(1), 1))
    lost = forecast.hits(size, SHARED).restored - forecast.hits(size, SHARED, limits=one).restored
    return forecast.total_bytes(rate) if _matters(forecast, lost) else 0


def doubt_about_time(forecast: Forecast, disk_bytes: int, pool_bytes: int = 0) -> str:
    """Says why the log's times cannot show whether this disk keeps up, or returns nothing."""
    span, hits = forecast.log.span, forecast.disk_hits(disk_bytes, pool_bytes)
    if not span.seconds:
        if not _matters(forecast, hits.from_disk):
            return ""
        return (
            "the log has no times that show how long it is, so the result assumes that the disk "
            "keeps up; give each request its time, or see --time-field"
        )
    is_behind = _matters(
        forecast, forecast.disk_hits(disk_bytes, span_s=0).restored - hits.restored
    )
    if span.is_guessed:
        # A log covers at least a second, which rules out the smallest units.
        others = (
            one for one in ("ms", "us", "ns") if one == "ms" or span.seconds * UNITS_S[one] >= 1
        )
        for unit in others:
            other = forecast.disk_hits(disk_bytes, pool_bytes, span.seconds * UNITS_S[unit])
            if is_behind or _matters(forecast, hits.restored - other.restored):
                return (
                    f"the log's times have no unit, and umbp took them for seconds "
                    f"({span.seconds:,.0f} s in all), but the disk restores less if they are "
                    f"{UNIT_NAMES[unit]}; give --time-format s or --time-format {unit}"
                )
    if span.has_placed_turns and is_behind:
        return (
            "later turns have no time, so the log may cover more time than umbp assumes, and the "
            "disk may restore more; give each request its time"
        )
    return ""


def note_about_time(forecast: Forecast, disk_bytes: int, pool_bytes: int = 0) -> str:
    """Names the unit that only the log's format has given, if seconds would change the result."""
    span = forecast.log.span
    if not span.milliseconds_as_in:
        return ""
    in_seconds = forecast.disk_hits(disk_bytes, pool_bytes, span.seconds / UNITS_S["ms"])
    as_read = forecast.disk_hits(disk_bytes, pool_bytes)
    if not _matters(forecast, in_seconds.restored - as_read.restored):
        return ""
    return f"read the times as milliseconds, as in {span.milliseconds_as_in}"


def _matters(forecast: Forecast, tokens: int, share: float = _MATTERS) -> bool:
    return tokens > share * (forecast.log.prompt_tokens - forecast.hits(0).on_gpu)


class DiskRates:
    """Compares the rates of the busiest disk with its work, behind a pool of ``pool_bytes``."""

    def __init__(self, forecast: Forecast, pays: PayingRate, pool_bytes: int) -> None:
        self._speed, self._span_s = forecast.deployment.disk_limits, forecast.log.span_s
        self._forecast, self._pays, self._pool_bytes = forecast, pays, pool_bytes
        hits = forecast.hits(pool_bytes)
        self._read_bytes = forecast.read_bytes(hits.from_disk + hits.left_on_disk)
        self._written_bytes = forecast.written_bytes

    def warnings(self) -> Iterator[str]:
        speed, read = self._speed, self._speed.read_bytes_per_s
        if read and read < self._pays.bytes_per_s:
            slow = f"the disk reads {format_size(read)}/s"
            yield f"{slow}, and reading beats prefill only from {self._pays}; " + (
                "the result counts no restore from it, because an engine then recomputes what it "
                "has not read while the request waited; use a faster disk, or a larger pool"
                if speed.is_skipped
                else "with disk_restore always, its restores save GPU time, but raise the TTFT"
            )
        if speed.is_skipped:
            return
        if lost := self._lost(attrs.evolve(speed, read_bytes_per_s=None)):
            yield self._falls_behind("writing", lost) + (
                f"; raise {WRITE_OPTION} if the disk is faster"
            )
        if lost := self._lost(attrs.evolve(speed, write_bytes_per_s=None)):
            yield self._falls_behind("reading", lost) + "; use a faster disk, or a larger pool"

    def _lost(self, limits: DiskLimits) -> float:
        """Returns the share of the disk's restores that these limits cost, if that matters."""
        hits = self._forecast.hits(self._pool_bytes, limits=limits)
        if not _matters(self._forecast, hits.left_on_disk):
            return 0
        return hits.left_on_disk / (hits.from_disk + hits.left_on_disk)

    def _falls_behind(self, work: str, lost: float) -> str:
        return (
            f"the disk falls behind while the log is busy: behind a pool of "
            f"{format_size(self._pool_bytes)}, {work} is too slow for {lost:.0%} of its restores, "
            "and the result leaves those out"
        )

    def advice(self) -> Iterator[str]:
        speed, pays = self._speed, self._pays
        read, write = speed.read_bytes_per_s, speed.write_bytes_per_s
        missing = [READ_FLAG] * (not read) + [SPEED_FLAG] * bool(pays.assumed)
        slower = "A slower one saves little." if speed.least_bytes_per_s else ""
        parts = (
            f"A disk beats prefill if it reads at least {pays}.",
            "" if read else slower,
            f"To judge yours, give {' and '.join(missing)}." * bool(missing),
        )
        yield " ".join(filter(None, parts))
        if speed.is_skipped or not write:
            return
        rate = read or pays.bytes_per_s
        reads = (
            f" Behind a pool of {format_size(self._pool_bytes)}, it must read "
            f"{format_size(self._read_bytes)}, which takes {self._read_bytes / rate:,.0f} s at "
            f"{format_size(rate)}/s."
        )
        yield (
            f"The log covers {self._span_s:,.0f} s. "
            * bool(self._span_s)
            + f"The disk must write {format_size(self._written_bytes)}, which takes "
            f"{self._written_bytes / write:,.0f} s at {WRITE_OPTION}."
            + reads
            * bool(self._read_bytes)
        )


class Wear(NamedTuple):
    """What the busiest disk writes in a day: as configured, and with the advised limit."""

    daily_bytes: float
    advised_daily_bytes: float | None

    @classmethod
    def of(cls, forecast: Forecast, pool_bytes: int, limit: WriteLimit | None) -> "Wear":
        limits = forecast.deployment.disk_limits
        if limit is None:
            return cls(forecast.daily_writes(pool_bytes, limits), None)
        higher = attrs.evolve(limits, write_bytes_per_s=limit.bytes_per_s)
        return cls(*(forecast.daily_writes(limit.pool_bytes, one) for one in (limits, higher)))

    def advice(self, disk_bytes: int, advised_disk_bytes: int | None) -> Iterator[str]:
        """``disk_bytes`` is the disk that the result counts."""
        disks = list(dict.fromkeys(filter(None, (disk_bytes, advised_disk_bytes))))

        def drive_writes(daily_bytes: float) -> str:
            return " and ".join(
                f"{_figure(daily_bytes / size)} on a drive of {format_size(size)}" for size in disks
            )

        text = (
            f"At the log's mean rate, umbp writes {format_size(int(self.daily_bytes))} a day. In "
            f"drive writes a day (DWPD), that is {drive_writes(self.daily_bytes)}."
        )
        if self.advised_daily_bytes is not None:
            text += f" With the higher limit, it is {drive_writes(self.advised_daily_bytes)}."
        yield text
        most = max(self.daily_bytes, self.advised_daily_bytes or 0)
        if worn := max((size for size in disks if most > _RATED_DWPD * size), default=0):
            rate = max((one for one in _RATES if one * DAY_S <= _RATED_DWPD * worn), default=1)
            yield (
                f"SSDs are usually rated for 1 to {_RATED_DWPD} DWPD, so this traffic would wear "
                f"out a drive of {format_size(worn)} early. Take a drive for write-heavy use, or "
                f"drives of {format_size(int(most / _RATED_DWPD), round_up=True)} in all, or lower "
                f"the limit on writes to {format_size(rate)}/s, which can cost hits."
            )


def _figure(number: float) -> str:
    return f"{number:,.0f}" if number >= 10 else f"{number:.1f}" if number >= 0.1 else "under 0.1"
