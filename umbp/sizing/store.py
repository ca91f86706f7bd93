# SPDX-License-Identifier: Apache-2.0
"""What ``umbp size`` says about a store: what it saves, at which size, and at which rates."""

import sys
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from umbp.doctor.paying_rate import SPEED_FLAG, PayingRate
from umbp.options import format_size
from umbp.sizing.disk_speed import READ_FLAG, matters
from umbp.sizing.disk_writes import WORTH_HAVING
from umbp.sizing.fleet import ENOUGH
from umbp.sizing.forecast import LOGGED, SPREAD, STICKY, Forecast, Hits

_ROWS: Final = 4
_WITH: Final = {
    STICKY: " with sticky routing",
    SPREAD: " with random routing",
    LOGGED: " as logged",
}


class Rates(NamedTuple):
    """What all engines together read from a store and write to it, in bytes a second."""

    reads: int
    writes: int


class StoreAdvice:
    """Compares the sizes of one store behind pools of ``pool_bytes``, under each routing.

    Attributes:
        enough_bytes: The least size that is large enough, or None if a store hardly helps.
        rows: The hits by size and routing. 0 is the deployment without a store, and None unlimited.
    """

    def __init__(
        self, forecast: Forecast, pays: PayingRate, pool_bytes: int, own_bytes: int
    ) -> None:
        """``own_bytes`` is the size of the configuration's store, or 0."""
        self._forecast, self._pays = forecast, pays
        self.pool_bytes, self._own_bytes = pool_bytes, own_bytes
        self._engines = forecast.deployment.engines
        is_routed = bool(forecast.routings) and not forecast.deployment.sharing
        names = [*[STICKY, SPREAD] * is_routed, forecast.routing]
        self._without = {name: forecast.hits(pool_bytes, name) for name in names}
        self._best = self._hits(sys.maxsize)
        gains = self._gains(self._best)
        self._helped = [name for name in gains if matters(forecast, gains[name], WORTH_HAVING)]
        sizes = self._sizes() if self._helped else []
        self.enough_bytes = max(sizes, default=None)
        self.rows: dict[int | None, dict[str, Hits]] = {0: self._without}
        self.rows |= {size: self._hits(size) for size in sorted({own_bytes, *sizes} - {0})}
        self.rows[None] = self._best

    @property
    def is_of_interest(self) -> bool:
        """Whether the configuration has a store, or one would help."""
        return bool(self._own_bytes or self.enough_bytes)

    def _hits(self, size: int) -> dict[str, Hits]:
        return {one: self._forecast.store_hits(self.pool_bytes, one, size) for one in self._without}

    def _gains(self, row: dict[str, Hits]) -> dict[str, int]:
        return {name: hits.restored - self._without[name].restored for name, hits in row.items()}

    def _sizes(self) -> list[int]:
        """Only the last size has most of the gain, under each routing that a store helps."""
        best = self._gains(self._best)

        def is_enough(size: int) -> bool:
            gains = self._gains(self._hits(size))
            return all(gains[name] >= ENOUGH * best[name] for name in self._helped)

        sizes = self._forecast.store_sizes(self._helped[0])
        return sizes[: bisect_left(sizes, True, key=is_enough) + 1][-_ROWS:]

    def _rates(self, size: int | None, name: str) -> Rates | None:
        """Returns the means over the log, or None if it has no times."""
        forecast = self._forecast
        if not (span_s := forecast.log.span_s):
            return None
        read_bytes = self.rows[size][name].from_disk * self._pays.token_bytes
        written_bytes = forecast.store_writes(name, size or sys.maxsize)
        return Rates(round(read_bytes / span_s), round(written_bytes / span_s))

    def advice(self) -> Iterator[str]:
        """Says what the store saves, and how fast it must be."""
        own, enough = self._own_bytes, self.enough_bytes
        if own:
            yield f"Your store of {format_size(own)} saves {self._savings(own)}."
        if not enough:
            most = max(self._saved_share(None, name) for name in self._without)
            yield (
                f"A store hardly helps pools of {format_size(self.pool_bytes)}: even an unlimited "
                f"one saves {most:.1%} of the remaining prefill. It still keeps KV for replicas "
                "that start later."
            )
        elif enough > own:
            yield (
                f"A store of {format_size(enough)} for all hosts (store_url) would save "
                f"{self._savings(enough)}."
            )
        elif enough < own:
            yield f"For this log, a store of {format_size(enough)} is enough."
        if size := own or enough:
            yield from self._on_rates(size)
            yield from self._on_speed(size)

    def _saved_share(self, size: int | None, name: str) -> float:
        computed_tokens = self._forecast.log.prompt_tokens - self._without[name].found
        return self._gains(self.rows[size])[name] / max(computed_tokens, 1)

    def _savings(self, size: int) -> str:
        (first, share), *others = ((x, self._saved_share(size, x)) for x in self._without)
        parts = [f"{share:.1%} of the remaining prefill{self._with(first)}"]
        return ", and ".join(parts + [f"{one:.1%}{self._with(name)}" for name, one in others])

    def _with(self, name: str) -> str:
        return _WITH[name] if len(self._without) > 1 else ""

    def _on_rates(self, size: int) -> Iterator[str]:
        span, engines = self._forecast.log.span, self._engines
        for name in self._without:
            if (rates := self._rates(size, name)) is None:
                yield "The log has no times, so it cannot show the store's rates; see --time-field."
                return
            reads, writes = (f"{format_size(one // engines)}/s" for one in rates)
            total = " and ".join(f"{format_size(one)}/s" for one in rates)
            yield (
                f"On average{self._with(name)}, each engine reads {reads} from it and writes "
                + writes
                + f"; all {engines:,} together, {total}" * (engines > 1)
                + "."
            )
        if span.is_guessed:  # The rates depend on the unit.
            yield "These rates take the log's times for seconds; see --time-format."

    def _on_speed(self, size: int) -> Iterator[str]:
        pays, limits = self._pays, self._forecast.deployment.disk_limits
        read = limits.read_bytes_per_s
        missing = [READ_FLAG] * (not read) + [SPEED_FLAG] * bool(pays.assumed)
        yield (
            f"A store saves this much only if each engine can read it at {pays}."
            + f" To judge yours, give {' and '.join(missing)}." * bool(missing)
        )
        if not read:
            return
        always = not limits.least_bytes_per_s
        verdict = pays.verdict_on_store(read, restores_always=always)
        yield f"At {format_size(read)}/s, {verdict}."
        for name in self._without if not limits.is_skipped else ():
            if (rates := self._rates(size, name)) and rates.reads > read * self._engines:
                yield f"It falls behind this log{self._with(name)}, and saves less than shown."

    def as_json(self) -> dict[str, Any]:
        return {
            "pool_bytes": self.pool_bytes,
            "configured_bytes": self._own_bytes or None,
            "recommended_bytes": self.enough_bytes,
            "pays_from_bytes_per_s": self._pays.bytes_per_s,
            "routings": {
                name: [self._row(size, name) for size in self.rows] for name in self._without
            },
        }

    def _row(self, size: int | None, name: str) -> dict[str, Any]:
        hits, has_store = self.rows[size][name], size != 0
        reads, writes = (has_store and self._rates(size, name)) or (None, None)
        return {
            "store_bytes": size,
            "store_tokens": hits.from_disk * has_store,
            "computed_tokens": self._forecast.log.prompt_tokens - hits.found,
            "remaining_prefill_share_saved": self._saved_share(size, name),
            "fleet_read_bytes_per_s": reads,
            "fleet_write_bytes_per_s": writes,
        }
