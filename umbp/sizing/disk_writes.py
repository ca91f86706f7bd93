# SPDX-License-Identifier: Apache-2.0
"""What ``umbp size`` says about a disk's limit on writes, its wear, and whether it is worth having.

A higher limit gains hits, and wears the drive. The limit to aim for depends only on the log, the
pool and the disk, and never on the present limit. So no run undoes the advice of an earlier one.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final, NamedTuple

import attrs

from umbp.backends.cache.disk.budget import VOLUMES_A_DAY
from umbp.options import format_size
from umbp.sizing.disk_speed import WRITE_OPTION, matters
from umbp.sizing.forecast import SHARED, Forecast, Hits
from umbp.utils.shell import shell_word

WORTH_HAVING: Final = 0.05
"""A pool or a disk hardly helps if it saves less than this share of the prefill."""

_KEEPS_UP: Final = 0.001
"""A limit on writes is high enough if it costs at most this share of the prefill."""
_RATES: Final = tuple(count << bits for bits in (10, 20, 30) for count in range(1, 1024))
"""Whole numbers of KiB, MiB and GiB."""
_RATED_DWPD: Final = VOLUMES_A_DAY
"""SSDs are usually rated for 1 to this many drive writes a day."""
_RATED: Final = f"SSDs are usually rated for 1 to {_RATED_DWPD} DWPD"
_UNLESS: Final = "unless KV must survive a restart"


class WriteLimit(NamedTuple):
    """A limit on writes, the hits with it, and what the busiest disk then writes in a day."""

    bytes_per_s: int
    hits: Hits
    daily_bytes: float


def write_setting(bytes_per_s: int, *, is_of_server: bool = False) -> str:
    """Returns what to paste. An engine that only joins a server refuses the option."""
    value = format_size(bytes_per_s, round_up=True).replace(" ", "")
    if is_of_server:
        return f"give umbp serve shared --disk-write-bytes-per-s {shell_word(value)}"
    return f'set "{WRITE_OPTION}": "{value}"'


def shared_write_limit(forecast: Forecast, size: int, rate: int) -> int:
    """Returns the limits of all engines together, if one shared disk needs more than one's."""
    limits = attrs.evolve(forecast.deployment.disk_limits, write_bytes_per_s=rate)
    one = attrs.evolve(limits, write_bytes_per_s=max(rate // forecast.total_bytes(1), 1))
    with_all, with_one = (forecast.hits(size, SHARED, limits=each) for each in (limits, one))
    lost = with_all.restored - with_one.restored
    return forecast.total_bytes(rate) if matters(forecast, lost) else 0


class WriteAdvice:
    """Compares the limits on writes for the forecast's disk, behind a pool of ``pool_bytes``.

    Attributes:
        without: The hits of that pool without a disk.
        now: The present limit.
        rated: The highest limit within a usual drive's rating, or None if all are within it.
        within_budget: The hits of a whole day if the write budget costs some, or else None.
        higher, lower: The limit that is advised. At least one of them is None.
    """

    def __init__(self, forecast: Forecast, pool_bytes: int, *, has_budget: bool) -> None:
        self._forecast, self.pool_bytes = forecast, pool_bytes
        self._rated_daily_bytes = _RATED_DWPD * forecast.disk_bytes
        self.without = forecast.hits(pool_bytes, disk_bytes=0)
        self.now = self._with_limit(forecast.deployment.disk_limits.write_bytes_per_s or 0)
        self._has_budget = has_budget
        self.within_budget = self._daily_hits() if has_budget and self._wears(self.now) else None
        self._free = self._with_limit(0)
        self.rated = self._highest_rated() if self._wears(self._free) else None
        # If only a better drive makes the disk worth having, the advice is for such a drive.
        self._most = self.rated if self.rated and self._is_worth(self.rated) else self._free
        self.higher = self.lower = None
        if self._most is self.rated and self._wears(self.now):
            self.lower = self.rated
        elif self._is_worth(self._most) and self._beats(self._most, self.now):
            self.higher = self._least_with_hits_of(self._most)

    @property
    def costs_hits(self) -> bool:
        """Whether the present limit does."""
        return self._beats(self._free, self.now)

    def _daily_hits(self) -> Hits | None:
        """The disk works as without a budget until that is spent, and adds nothing afterwards."""
        hits = self.now.hits
        lost = round(hits.from_disk * (1 - self._rated_daily_bytes / self.now.daily_bytes))
        if not matters(self._forecast, lost):
            return None
        left = hits.left_on_disk + lost
        return Hits(hits.on_gpu, hits.restored - lost, hits.from_disk - lost, left)

    def _with_limit(self, rate: int) -> WriteLimit:
        """A rate of 0 sets no limit."""
        forecast, size = self._forecast, self.pool_bytes
        limits = attrs.evolve(forecast.deployment.disk_limits, write_bytes_per_s=rate or None)
        daily_bytes = forecast.daily_writes(size, limits) if forecast.log.span_s else 0
        return WriteLimit(rate, forecast.hits(size, limits=limits), daily_bytes)

    def _wears(self, limit: WriteLimit) -> bool:
        return limit.daily_bytes > self._rated_daily_bytes

    def _is_worth(self, limit: WriteLimit) -> bool:
        return matters(self._forecast, limit.hits.from_disk, WORTH_HAVING)

    def _beats(self, limit: WriteLimit, other: WriteLimit) -> bool:
        return matters(self._forecast, limit.hits.restored - other.hits.restored)

    def _highest_rated(self) -> WriteLimit:
        at = bisect_left(_RATES, True, lo=1, key=lambda rate: self._wears(self._with_limit(rate)))
        return self._with_limit(_RATES[at - 1])

    def _least_with_hits_of(self, best: WriteLimit) -> WriteLimit | None:
        def keeps_up(rate: int) -> bool:
            lost = best.hits.restored - self._with_limit(rate).hits.restored
            return not matters(self._forecast, lost, _KEEPS_UP)

        most = best.bytes_per_s or _RATES[-1]
        if not (rates := [rate for rate in _RATES if self.now.bytes_per_s < rate <= most]):
            return None
        return self._with_limit(rates[bisect_left(rates, True, hi=len(rates) - 1, key=keeps_up)])

    def on_budget(self, *, is_of_server: bool) -> Iterator[str]:
        """Says what the write budget costs, and how to lift it, if it costs hits."""
        if hits := self.within_budget:
            now = self.now
            hours = 24 * self._rated_daily_bytes / now.daily_bytes
            enough = format_size(int(now.daily_bytes / VOLUMES_A_DAY), round_up=True)
            # One setting is enough to paste.
            lift = write_setting(now.bytes_per_s, is_of_server=is_of_server)
            lift = "set that option" if self.higher else lift
            yield (
                f"The write budget costs hits on a volume below {enough}: without {WRITE_OPTION}, "
                f"umbp writes at most {VOLUMES_A_DAY} times the volume's size a day. On a volume "
                f"of {format_size(self._forecast.disk_bytes)}, that lasts {_figure(hours)} hours, "
                f"and over a day, {self._then_saves(now._replace(hits=hits), 'saves about')}. All "
                f"other figures are those without the budget. To lift it, {lift}."
            )

    def on_higher_limit(self, *, is_of_server: bool) -> Iterator[str]:
        """Advises the higher limit, if there is one."""
        if higher := self.higher:
            setting = write_setting(higher.bytes_per_s, is_of_server=is_of_server)
            yield (
                f"umbp's own limit on writes, {WRITE_OPTION}, is "
                f"{format_size(self.now.bytes_per_s)}/s, and costs hits. If the disk can write "
                f"{format_size(higher.bytes_per_s)}/s, {setting}: {self._then_saves(higher)}."
            )

    def on_wear(self, advised_disk_bytes: int | None) -> Iterator[str]:
        """Says how much the disk wears, what helps, and whether the disk is worth having."""
        if self.now.daily_bytes:
            yield self._drive_writes(advised_disk_bytes)
        drive, chosen = format_size(self._forecast.disk_bytes), self.higher or self.now
        lifted = "without the budget, " * self._has_budget
        wears = f"{_RATED}, so {lifted}this traffic would wear out a drive of {drive} early."
        if not self._is_worth(self._free):
            yield f"{wears} " * self._wears(chosen) + (
                f"A disk of {drive} is not worth having: with any limit on writes, "
                f"{self._saves(self._free, 'saves at most')}. Remove the disk, {_UNLESS}."
            )
        elif self.lower:
            yield (
                f"{wears} Take {_better_drives(chosen)}, or lower the limit on writes to "
                f"{format_size(self.lower.bytes_per_s)}/s: {self._then_saves(self.lower)}."
            )
        elif self.rated and self._wears(chosen):
            yield (
                f"{wears} Take {_better_drives(chosen)}. On a usual drive, the disk is not worth "
                f"having: within the rating, at {format_size(self.rated.bytes_per_s)}/s, "
                f"{self._saves(self.rated)}. So if you have no better drive, remove the disk, "
                f"{_UNLESS}."
            )
        elif self._beats(self._free, chosen):
            yield (
                f"{_RATED}, so a drive of {drive} has no room for more writes. With that limit, "
                f"{self._saves(chosen)}. To save {self._share(self._free.hits)}, it would need "
                f"{_better_drives(self._free)}."
            )

    def _drive_writes(self, advised_disk_bytes: int | None) -> str:
        disks = dict.fromkeys(filter(None, (self._forecast.disk_bytes, advised_disk_bytes)))

        def on_drives(limit: WriteLimit) -> str:
            return " and ".join(
                f"{_figure(limit.daily_bytes / size)} on a drive of {format_size(size)}"
                for size in disks
            )

        verb = "would write" if self._has_budget and self._wears(self.now) else "writes"
        text = (
            f"At the log's mean rate, umbp {verb} {format_size(int(self.now.daily_bytes))} a day. "
            f"In drive writes a day (DWPD), that is {on_drives(self.now)}."
        )
        if self.higher:
            text += f" With the higher limit, it is {on_drives(self.higher)}."
        return text

    def _then_saves(self, limit: WriteLimit, verb: str = "then saves") -> str:
        return self._saves(limit, verb, f", instead of {self._share(self.now.hits)}")

    def _saves(self, limit: WriteLimit, verb: str = "saves", instead: str = "") -> str:
        return (
            f"a pool of {format_size(self.pool_bytes)} {verb} {self._share(limit.hits)} of the "
            f"prefill{instead}, and {self._share(self.without)} without a disk"
        )

    def _share(self, hits: Hits) -> str:
        return f"{hits.restored / (self._forecast.log.prompt_tokens - hits.on_gpu):.1%}"


def _better_drives(limit: WriteLimit) -> str:
    size = format_size(int(limit.daily_bytes / _RATED_DWPD), round_up=True)
    return f"a drive for write-heavy use, or drives of {size} in all"


def _figure(number: float) -> str:
    return f"{number:,.0f}" if number >= 10 else f"{number:.1f}" if number >= 0.1 else "under 0.1"
