# SPDX-License-Identifier: Apache-2.0
"""What ``umbp size`` says about the speed of a disk."""

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import attrs

from umbp.doctor.paying_rate import SPEED_FLAG, PayingRate
from umbp.options import format_size
from umbp.shell import shell_word
from umbp.sizing.forecast import SHARED, Forecast, Hits
from umbp.sizing.units import UNIT_NAMES, UNITS_S

READ_FLAG: Final = "--disk-read-bytes-per-second"
WRITE_OPTION: Final = "disk_write_bytes_per_s"

_MATTERS: Final = 0.01
"""A rate or a unit matters if it changes this share of the prefill."""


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
    if not forecast.log.span_s:
        return None
    needed = max(math.ceil(forecast.written_bytes / forecast.log.span_s), 1)
    unit = 1024 ** ((needed.bit_length() - 1) // 10)
    rate = -(-needed // unit) * unit  # A whole number of KiB, MiB or GiB.
    limits = attrs.evolve(forecast.deployment.disk_limits, write_bytes_per_s=rate)
    for size in pools:
        hits = forecast.hits(size, limits=limits)
        if _matters(forecast, hits.restored - forecast.hits(size).restored):
            return WriteLimit(rate, size, hits)
    return None


def shared_write_limit(forecast: Forecast, size: int) -> int:
    """Returns the limits of all engines together, if one shared disk needs more than one's."""
    limits = forecast.deployment.disk_limits
    rate = limits.write_bytes_per_s or 0
    one = attrs.evolve(limits, write_bytes_per_s=max(rate // forecast.total_bytes(1), 1))
    lost = forecast.hits(size, SHARED).restored - forecast.hits(size, SHARED, limits=one).restored
    return forecast.total_bytes(rate) if _matters(forecast, lost) else 0


def doubt_about_time(forecast: Forecast, disk_bytes: int) -> str:
    """Says why the log's times cannot show whether this disk keeps up, or returns nothing."""
    span, hits = forecast.log.span, forecast.disk_hits(disk_bytes)
    if not span.seconds:
        if not _matters(forecast, hits.from_disk):
            return ""
        return (
            "the log has no times that show how long it is, so the result assumes that the disk "
            "keeps up; give each request its time, or see --time-field"
        )
    is_behind = _matters(
        forecast, forecast.hits(1, disk_bytes=disk_bytes, span_s=0).restored - hits.restored
    )
    if span.is_guessed:
        # A log covers at least a second, which rules out the smallest units.
        others = (
            one for one in ("ms", "us", "ns") if one == "ms" or span.seconds * UNITS_S[one] >= 1
        )
        for unit in others:
            other = forecast.hits(1, disk_bytes=disk_bytes, span_s=span.seconds * UNITS_S[unit])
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


def note_about_time(forecast: Forecast, disk_bytes: int) -> str:
    """Names the unit that only the log's format has given, if seconds would change the result."""
    span = forecast.log.span
    if not span.milliseconds_as_in:
        return ""
    in_seconds = forecast.hits(1, disk_bytes=disk_bytes, span_s=span.seconds / UNITS_S["ms"])
    if not _matters(forecast, in_seconds.restored - forecast.disk_hits(disk_bytes).restored):
        return ""
    return f"read the times as milliseconds, as in {span.milliseconds_as_in}"


def _matters(forecast: Forecast, tokens: int) -> bool:
    return tokens > _MATTERS * (forecast.log.prompt_tokens - forecast.hits(0).on_gpu)


class DiskRates:
    """Compares the rates of the busiest disk with its work, behind a pool of ``pool_bytes``."""

    def __init__(self, forecast: Forecast, pays: PayingRate, pool_bytes: int) -> None:
        self._speed, self._span_s = forecast.deployment.disk_limits, forecast.log.span_s
        self._pays, self._pool_bytes = pays, pool_bytes
        hits = forecast.hits(pool_bytes)
        self._read_bytes = forecast.read_bytes(hits.from_disk + hits.left_on_disk)
        self._written_bytes = forecast.written_bytes

    def warnings(self) -> Iterator[str]:
        speed, span_s = self._speed, self._span_s
        read, write = speed.read_bytes_per_s, speed.write_bytes_per_s
        if read and read < self._pays.bytes_per_s:
            yield f"the disk reads {format_size(read)}/s, and pays only from {self._pays}; " + (
                "the result counts no restore from it, because an engine then computes what it "
                "has not read while the request waited; use a faster disk, or a larger pool"
                if speed.is_skipped
                else "with disk_restore always, its restores save GPU time, but delay the first "
                "token"
            )
        if speed.is_skipped:
            return
        if write and 0 < span_s < self._written_bytes / write:
            yield self._falls_behind("writing", self._written_bytes / write) + (
                f"; raise {WRITE_OPTION} if the disk is faster"
            )
        if read and 0 < span_s < self._read_bytes / read:
            yield self._falls_behind("reading", self._read_bytes / read) + (
                "; use a faster disk, or a larger pool"
            )

    def _falls_behind(self, work: str, seconds: float) -> str:
        return (
            f"the disk falls behind: the log covers {self._span_s:,.0f} s, and {work} "
            f"takes {seconds:,.0f} s, so the result counts only that share of its restores"
        )

    def advice(self) -> Iterator[str]:
        speed, pays = self._speed, self._pays
        read, write = speed.read_bytes_per_s, speed.write_bytes_per_s
        missing = [READ_FLAG] * (not read) + [SPEED_FLAG] * bool(pays.assumed)
        slower = "A slower one saves little." if speed.least_bytes_per_s else ""
        parts = (
            f"A disk pays if it reads at least {pays}.",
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
