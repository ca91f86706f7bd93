# SPDX-License-Identifier: Apache-2.0
"""What ``umbp size`` says about the speed of a disk."""

from collections.abc import Iterator
from typing import Final

import attrs

from umbp.doctor.paying_rate import SPEED_FLAG, PayingRate
from umbp.options import format_size
from umbp.sizing.disk_limits import DiskLimits
from umbp.sizing.forecast import Forecast
from umbp.sizing.units import UNIT_NAMES, UNITS_S

READ_FLAG: Final = "--disk-read-bytes-per-second"
WRITE_OPTION: Final = "disk_write_bytes_per_s"

_MATTERS: Final = 0.01
"""A rate or a unit matters if it changes this share of the prefill."""


def doubt_about_time(forecast: Forecast, disk_bytes: int, pool_bytes: int = 0) -> str:
    """Says why the log's times cannot show whether this disk keeps up, or returns nothing."""
    span, hits = forecast.log.span, forecast.disk_hits(disk_bytes, pool_bytes)
    if not span.seconds:
        if not matters(forecast, hits.from_disk):
            return ""
        return (
            "the log has no times that show how long it is, so the result assumes that the disk "
            "keeps up; give each request its time, or see --time-field"
        )
    is_behind = matters(
        forecast, forecast.disk_hits(disk_bytes, pool_bytes, 0).restored - hits.restored
    )
    if span.is_guessed:
        # A log covers at least a second, which rules out the smallest units.
        others = (
            one for one in ("ms", "us", "ns") if one == "ms" or span.seconds * UNITS_S[one] >= 1
        )
        for unit in others:
            other = forecast.disk_hits(disk_bytes, pool_bytes, span.seconds * UNITS_S[unit])
            if is_behind or matters(forecast, hits.restored - other.restored):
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
    if not matters(forecast, in_seconds.restored - as_read.restored):
        return ""
    return f"read the times as milliseconds, as in {span.milliseconds_as_in}"


def matters(forecast: Forecast, tokens: int, share: float = _MATTERS) -> bool:
    """Returns whether these tokens are more than a share of the prefill without umbp."""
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
            yield self._falls_behind(f"writing at {WRITE_OPTION}", lost)
        if lost := self._lost(attrs.evolve(speed, write_bytes_per_s=None)):
            yield self._falls_behind("reading", lost) + "; use a faster disk, or a larger pool"

    def _lost(self, limits: DiskLimits) -> float:
        """Returns the share of the disk's restores that these limits cost, if that matters."""
        hits = self._forecast.hits(self._pool_bytes, limits=limits)
        if not matters(self._forecast, hits.left_on_disk):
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
