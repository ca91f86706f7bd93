# SPDX-License-Identifier: Apache-2.0
"""The result of ``umbp size``: its advice, its tables and its JSON."""

import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import attrs

from umbp.doctor.paying_rate import PayingRate
from umbp.machine.amd_driver import LIFT_LIMIT
from umbp.options import format_size
from umbp.sizing.checks import check_hits
from umbp.sizing.deployment import DriverLimit
from umbp.sizing.disk_speed import (
    WRITE_OPTION,
    DiskRates,
    doubt_about_time,
    matters,
    note_about_time,
)
from umbp.sizing.disk_writes import WORTH_HAVING, WriteAdvice, shared_write_limit, write_setting
from umbp.sizing.fleet import ENOUGH
from umbp.sizing.forecast import DISTRIBUTED, LOGGED, SHARED, SPREAD, STICKY, Forecast, Hits
from umbp.sizing.store import StoreAdvice
from umbp.utils.console import open_console, print_rows, say

if TYPE_CHECKING:
    from rich.console import Console

_WORTH_A_FLAG: Final = 0.05
"""``--prefix-match-unit`` is advised if it saves this share of the computed tokens."""
_WORTH_A_CHANGE: Final = 0.02
"""Another routing or backend is advised if it saves this share of the computed tokens."""
_BAR_COLUMNS: Final = 25

_TITLES: Final = {
    STICKY: "sticky routing",
    SPREAD: "random routing",
    SHARED: "shared",
    DISTRIBUTED: "distributed",
    LOGGED: "as logged",
}
_ROUTED: Final = {
    STICKY: "sticky routing keeps each conversation on its engine",
    SPREAD: "random routing sends each request to any engine",
    SHARED: "the engines share one pool",
    DISTRIBUTED: "the engines load from each other's pools",
    LOGGED: "requests go where the log says",
}


@attrs.frozen(kw_only=True)
class SizeQuestion:
    """What the user has asked for. Without ``pools`` or ``disks``, umbp chooses the sizes."""

    pools: Sequence[int]
    disks: Sequence[int]
    has_disk: bool
    disk_bytes: int  # 0: the first of ``disks`` that is large enough, or the last.
    backend: str
    names_backend: bool  # Whether the configuration does.
    tokens_per_s: float | None
    engines_from: str
    is_data_parallel: bool
    knows_blocks: bool
    compares_store: bool = False
    store_bytes: int = 0  # That of the configuration.
    joins_server: bool = False
    has_write_budget: bool = False
    pays: PayingRate | None = None
    driver: DriverLimit = attrs.Factory(DriverLimit)


class SizeReport:
    """Does all long work when it is made, and adds its warnings to the log."""

    def __init__(self, forecast: Forecast, question: SizeQuestion) -> None:
        self._forecast, self._question = forecast, question
        self._log, self._deployment = forecast.log, forecast.deployment
        self._prompt_tokens = forecast.log.prompt_tokens
        self._disks: dict[int, Hits] = {}
        self._enough_disk: int | None = None
        if question.has_disk:
            self._choose_disk()
        self._best = forecast.hits(None)
        # What vLLM computes without umbp.
        self._prefill_tokens = self._prompt_tokens - self._best.on_gpu
        sizes = question.pools or forecast.pool_sizes()
        self._pools = {size: forecast.hits(size) for size in (0, *sizes, None)}
        self._enough = next(filter(self._is_enough, sizes), None)
        most = question.driver.own_bytes
        self._is_capped = bool(most and self._enough and self._enough > most)
        if most and self._is_capped:
            self._enough, self._pools[most] = most, forecast.hits(most)
            self._pools = {size: self._pools[size] for size in (*sorted({0, most, *sizes}), None)}
        own = self._deployment.pool_bytes
        self._configured = forecast.hits(own) if own else None
        if forecast.routings and not sizes:  # Only another routing needs a pool.
            sizes = forecast.pool_sizes(SHARED)
        self._routings = {
            name: {size: forecast.hits(size, name) for size in (*sorted({0, own, *sizes}), None)}
            for name in forecast.routings
        }
        found = max(one.found for one in (self._best, *(r[None] for r in self._routings.values())))
        check_hits(self._log, self._best.on_gpu, found)
        self._finer = self._with_finer_unit()
        self._disk_pool = own or self._enough or max(sizes, default=1)
        self._disks = {size: forecast.disk_hits(size, self._disk_pool) for size in self._disks}
        self._rates = None
        if question.pays and forecast.disk_bytes and self._best.restored:
            self._rates = DiskRates(forecast, question.pays, self._disk_pool)
        for warning in self._disk_warnings():
            self._log.notes.warn(warning)
        self._is_misread = self._log.notes.may_be_misread
        self._writes = None
        if self._rates:
            pool = self._writing_pool(sizes)
            self._writes = WriteAdvice(forecast, pool, has_budget=question.has_write_budget)
        size = self._enough or max(sizes, default=own)
        # The pool at which routings and stores are compared.
        size = size if question.pools else own or size
        self._store = None
        if question.compares_store and question.pays and size:
            self._store = StoreAdvice(forecast, question.pays, size, question.store_bytes)
        self._advice = [*self._doubt(), *self._advise(size)]

    def _writing_pool(self, sizes: Sequence[int]) -> int:
        """Returns the pool for the advice on writes. No limit on writes may change this choice."""
        own, forecast = [self._deployment.pool_bytes] * (not self._question.pools), self._forecast
        fitting = [size for size in (*own, *sizes) if size >= forecast.longest_bytes]
        return (fitting or forecast.pool_sizes())[0]

    def _doubt(self) -> Iterator[str]:
        """Unlike a misread log, a doubtful length of time leaves the advice worth reading."""
        disk, notes = max([self._forecast.disk_bytes, *self._disks]), self._log.notes
        if not disk:
            return
        # The smallest pool depends most on the times.
        pool = min([self._disk_pool, *filter(None, self._pools)])
        if note := note_about_time(self._forecast, disk, pool):
            notes.warn(note)
        if doubt := doubt_about_time(self._forecast, disk, pool):
            notes.warn_of_misreading(doubt)
            if not self._is_misread:
                yield f"Do not rely on this result: {doubt}."

    def _choose_disk(self) -> None:
        forecast, question = self._forecast, self._question
        steps = forecast.disk_sizes()
        is_read = steps and not self._deployment.disk_limits.is_skipped
        self._enough_disk = steps[-1] if is_read else None
        self._disks = {size: forecast.disk_hits(size, span_s=0) for size in question.disks or steps}
        least = ENOUGH * forecast.hits(None, disk_bytes=sys.maxsize).restored
        enough = (size for size, hits in self._disks.items() if hits.held >= least)
        forecast.disk_bytes = question.disk_bytes or next(enough, max(self._disks, default=0))

    def _is_enough(self, size: int) -> bool:
        hits = self._forecast.hits(size)
        return hits.restored >= ENOUGH * self._best.restored > 0 and not self._starves_disk(size)

    def _starves_disk(self, size: int) -> bool:
        forecast = self._forecast
        return forecast.hits(size).from_disk > 0 and size < forecast.longest_bytes

    def _with_finer_unit(self) -> int:
        """Returns the tokens that hit with ``--prefix-match-unit``, or 0 if it adds few."""
        if not self._deployment.kv.finer_unit_tokens:
            return 0
        finer, hit = self._forecast.with_finer_unit(), self._best.found
        return finer if not hit or finer - hit >= _WORTH_A_FLAG * (self._prompt_tokens - hit) else 0

    def _disk_warnings(self) -> Iterator[str]:
        forecast, disk = self._forecast, self._forecast.disk_bytes
        if not disk or not self._best.restored:
            return
        sizes = self._question.pools or [self._deployment.pool_bytes or self._enough or 0]
        for size in filter(None, sizes):
            hits, without = forecast.hits(size), forecast.hits(size, disk_bytes=0)
            adds_little = not matters(forecast, hits.held - without.restored)
            if disk <= size or (adds_little and hits.held < ENOUGH * self._best.restored):
                yield (
                    f"a disk of {format_size(disk)} is too small to help a pool of "
                    f"{format_size(size)}; enlarge the disk, or keep it only if KV must survive "
                    "a restart"
                )
                break
        if small := max(filter(self._starves_disk, filter(None, sizes)), default=0):
            each = " once for each engine" * (self._is_shared and bool(self._routings))
            yield (
                f"a pool of {format_size(small)} cannot hold the longest request{each}, "
                f"{format_size(forecast.longest_bytes, round_up=True)}, until it is on disk, so it "
                "may restore less than shown; enlarge the pool"
            )
        if self._rates:
            yield from self._rates.warnings()

    def _advise(self, size: int) -> Iterator[str]:
        yield self._pool_advice()
        most, own = self._question.driver.own_bytes, self._deployment.pool_bytes
        if most and (self._is_capped or own > most):
            yield (
                f"AMD's driver counts a pool once for each process, so for more than "
                f"{format_size(most)}, {LIFT_LIMIT}."
            )
        if self._finer:
            yield (
                "Give vLLM and umbp size --prefix-match-unit "
                f"{self._deployment.kv.finer_unit_tokens:d}: the GPU and an unlimited pool then "
                f"have {self._share(self._finer)} of the prompt tokens, instead of "
                f"{self._share(self._best.found)}."
            )
        if self._is_misread:
            return
        if self._configured and self._best.restored and own != self._enough:
            yield (
                f"Your configuration, with {format_size(own)}"
                f"{' and without its store' * bool(self._question.store_bytes)}, restores "
                f"{self._configured.restored / self._best.restored:.0%} of what an unlimited pool "
                f"would, and saves {self._saving(self._configured.restored)}."
            )
        if not self._hardly_helps:
            yield from self._disk_advice()
        elif self._enough_disk and self._best.restored:
            yield f"A disk saves no more, and would need {format_size(self._enough_disk)}."
        if self._routings and size:
            yield from self._routing_advice(size)
        if self._store:
            yield from self._store.advice()

    def _disk_advice(self) -> Iterator[str]:
        if self._writes:
            yield from self._writes.on_budget(is_of_server=self._question.joins_server)
            yield from self._writes.on_higher_limit(is_of_server=self._question.joins_server)
        if self._enough_disk:
            hits = self._forecast.disk_hits(self._enough_disk, self._disk_pool)
            disk = f"For this log, a disk of {format_size(self._enough_disk)}{self._each}"
            share = f"{hits.held / self._best.restored:.0%} of what an unlimited one would"
            yield (
                f"{disk} is large enough: it has room for {share} restore."
                if hits.left_on_disk
                else f"{disk} is enough: it restores {share}, and saves {self._saving(hits.held)}."
            )
        if self._writes:
            yield from self._writes.on_wear(self._enough_disk)
        if self._rates:
            yield from self._rates.advice()

    @property
    def _hardly_helps(self) -> bool:
        return self._saved_share(self._best.restored) < WORTH_HAVING

    def _saved_share(self, restored_tokens: int) -> float:
        return restored_tokens / max(self._prefill_tokens, 1)

    def _saving(self, restored_tokens: int, *, is_little: bool = False) -> str:
        share = self._saved_share(restored_tokens)
        if 0 < share < 0.001:
            return "less than 0.1% of the prefill"
        return f"{'only ' * is_little}{share:.1%} of the prefill"

    @property
    def _is_shared(self) -> bool:
        return self._deployment.sharing == SHARED

    @property
    def _each(self) -> str:
        if not self._routings:
            return ""
        return " for all engines" if self._is_shared else " for each engine"

    def _pool_advice(self) -> str:
        enough = self._enough
        if self._is_misread:
            return self._misreading_advice()
        if not self._best.restored:
            what = "A pool or a disk" if self._question.has_disk else "A pool"
            return f"{what} would restore nothing: {self._forecast.why_nothing()}."
        if self._hardly_helps:
            return self._small_gain_advice()
        if enough is None:
            return self._too_small_advice()
        hits, disk = self._pools[enough], format_size(self._forecast.disk_bytes)
        return (
            f"Use {format_size(enough)} of host memory{self._each}: "
            + f"with a disk of {disk}, " * (hits.from_disk > 0)
            + f"it restores {hits.restored / self._best.restored:.0%} of what an unlimited pool "
            f"would, and saves {self._saving(hits.restored)}."
            + " A larger pool reads less from disk."
            * (hits.from_disk > 0)
        )

    def _too_small_advice(self) -> str:
        size = max(filter(None, self._pools), default=0)
        hits = self._pools[size]
        least, is_skipped = ENOUGH * self._best.restored, self._deployment.disk_limits.is_skipped
        is_limited = self._writes and self._writes.costs_hits
        if hits.restored < least and (is_limited or (hits.held >= least and not is_skipped)):
            return (
                f"The disk falls behind: with a disk of {format_size(self._forecast.disk_bytes)}, "
                f"a pool of {format_size(size)}{self._each} restores only "
                f"{hits.restored / self._best.restored:.0%} of what an unlimited pool would, and "
                f"saves {self._saving(hits.restored)}."
            )
        return (
            f"No size restores {ENOUGH:.0%} of what an unlimited pool would, which saves "
            f"{self._saving(self._best.restored)}. Omit --pool."
        )

    def _misreading_advice(self) -> str:
        causes = [f'"{one.partition("; ")[0]}"' for one in self._log.notes.misreadings]
        advice = (
            "Do not rely on this result: umbp may have misread the log. See the "
            f"warning{'s' * (len(causes) > 1)} {' and '.join(causes)}."
        )
        if self._enough and not self._is_capped:
            saving = self._saving(self._pools[self._enough].restored, is_little=self._hardly_helps)
            advice += (
                f" As it was read, {format_size(self._enough)} would be enough, and would save "
                f"{saving}."
            )
        return advice

    def _small_gain_advice(self) -> str:
        # The later lines of the advice say how a flag or another routing would gain more.
        others = (rows[None].found for rows in self._routings.values())
        gain = max([self._finer, *others]) - self._best.on_gpu
        when = "as configured" if self._saved_share(gain) >= WORTH_HAVING else "with this traffic"
        advice = (
            f"umbp hardly helps {when}: even an unlimited pool saves "
            f"{self._saving(self._best.restored, is_little=True)}"
        )
        if speed := self._question.tokens_per_s:
            advice += (
                f", {self._best.restored / speed:,.0f} of {self._prefill_tokens / speed:,.0f} s"
            )
        if self._enough and not (self._is_capped or self._pools[self._enough].from_disk):
            advice += f", and {ENOUGH:.0%} of that takes {format_size(self._enough)}{self._each}"
        return f"{advice}."

    def _routing_advice(self, size: int) -> Iterator[str]:
        found = {name: rows[size].found for name, rows in self._routings.items()}
        total = format_size(self._forecast.total_bytes(size))
        yield (
            f"With {total} in all pools, {self._share(found[STICKY])} of the prompt tokens hit "
            f"with sticky routing, {self._share(found[SPREAD])} with random routing, "
            f"and {self._share(found[SHARED])} if the engines share one pool."
        )
        if moved := self._forecast.moved_share:
            runs = ", although theirs still runs" * bool(self._deployment.lives)
            yield f"In the log, {moved:.1%} of the later turns go to another engine{runs}."

        def beats(name: str, other: str) -> bool:
            gain = found[name] - found[other]
            return gain > _WORTH_A_CHANGE * (self._prompt_tokens - found[other])

        router = "a router with sticky routing"
        disk = self._forecast.disk_bytes
        shared = "backend shared on one host"
        if disk and not self._is_shared:
            lower = self._writes and self._writes.lower
            each = lower.bytes_per_s if lower else self._deployment.disk_limits.write_bytes_per_s
            rate = shared_write_limit(self._forecast, size, each or 0)
            limit = f"; {write_setting(rate)}" if rate else ""
            shared += f" (with a disk of {format_size(self._forecast.total_bytes(disk))}{limit})"
        most = self._question.driver.shared_bytes
        if most and not self._is_shared and self._forecast.total_bytes(size) > most:
            shared += f" (for more than {format_size(most)}, {LIFT_LIMIT})"
        if self._is_shared and not beats(STICKY, SHARED):
            yield "Keep the shared pool: its engines need no router."
        elif beats(SHARED, STICKY):
            across = "backend distributed" if beats(DISTRIBUTED, STICKY) else router
            yield f"Share one pool: use {shared}, or {across} across hosts."
        elif not beats(STICKY, SPREAD):
            yield "At this size, a router or backend shared or distributed would gain little."
        else:
            is_done = self._forecast.is_routed or (
                moved is not None and not beats(STICKY, self._forecast.routing)
            )
            yield "Keep your routing." if is_done else f"Use {router}."
            if beats(SHARED, SPREAD):
                across = ", or distributed across hosts" * beats(DISTRIBUTED, SPREAD)
                yield f"Without a router, use {shared}{across}."
            else:
                yield "At this size, backends shared and distributed cannot replace it."
            if self._question.is_data_parallel:
                yield (
                    "vLLM sends a request to any of its data-parallel engines, unless the router "
                    "sets the header X-data-parallel-rank."
                )

    def as_json(self) -> dict[str, Any]:
        forecast, kv, notes = self._forecast, self._deployment.kv, self._log.notes
        pays = self._question.pays if self._question.has_disk else None
        own = self._configured and self._row(self._deployment.pool_bytes, self._configured)
        return {
            "backend": self._question.backend,
            "recommended_pool_bytes": self._enough,
            "pools": [self._row(*pair) for pair in self._pools.items()],
            "bytes_per_token": kv.token_bytes,
            "bytes_per_state": kv.state_bytes,
            "unlimited_pool_bytes": forecast.unlimited_bytes,
            "requests": len(self._log.requests),
            "skipped_lines": notes.skipped,
            "warnings": notes.warnings,
            "exact": forecast.exact,
            "advice": " ".join(self._advice),
            "doubtful": notes.may_be_misread,
            "misreadings": notes.misreadings,
            "hardly_helps": self._hardly_helps,
            "model_block_tokens": self._model_block,
            "recommended_prefix_match_unit": kv.finer_unit_tokens if self._finer else None,
            "configured": own,
            "disk_bytes": forecast.disk_bytes,
            "recommended_disk_bytes": self._enough_disk,
            **self._writes_as_json(),
            "disk_pays_from_bytes_per_s": pays.bytes_per_s if pays else None,
            "disks": [self._row(*pair, key="disk_bytes") for pair in self._disks.items()],
            "store": self._store and self._store.as_json(),
            "replicas": self._deployment.engines,
            "routing": forecast.routing,
            "routings": {
                name: [self._row(*pair) for pair in rows.items()]
                for name, rows in self._routings.items()
            },
        }

    def _writes_as_json(self) -> dict[str, Any]:
        """The recommended drive writes are those of the recommended disk, with the higher limit."""
        writes, higher, now, advised, without, rated = self._writes, None, None, None, None, None
        budget = None
        if writes:
            budget = writes.within_budget and self._row(writes.pool_bytes, writes.within_budget)
            higher = writes.higher and writes.higher.bytes_per_s
            without = self._row(writes.pool_bytes, writes.without)
            if writes.rated:
                rated = self._row(writes.pool_bytes, writes.rated.hits)
                rated[WRITE_OPTION] = writes.rated.bytes_per_s
            if self._log.span_s:
                now = writes.now.daily_bytes / self._forecast.disk_bytes
                daily_bytes = (writes.higher or writes.now).daily_bytes
                advised = self._enough_disk and daily_bytes / self._enough_disk
        return {
            "recommended_disk_write_bytes_per_s": higher,
            "disk_drive_writes_per_day": now,
            "recommended_disk_drive_writes_per_day": advised,
            "without_disk": without,
            "within_drive_rating": rated,
            "within_write_budget": budget,
        }

    def _row(self, size: int | None, hits: Hits, key: str = "pool_bytes") -> dict[str, Any]:
        return {
            key: size,
            "gpu_tokens": hits.on_gpu,
            "restored_tokens": hits.restored,
            "computed_tokens": self._prompt_tokens - hits.found,
            "prefill_seconds_saved": hits.restored / (self._question.tokens_per_s or float("inf")),
            "prefill_share_saved": self._saved_share(hits.restored),
            "disk_tokens": hits.from_disk,
            "disk_skipped_tokens": hits.left_on_disk,
        }

    @property
    def _model_block(self) -> int | None:
        """Only vLLM knows the blocks, and only those of a model with recurrent state count here."""
        kv = self._deployment.kv
        return kv.block_tokens if kv.has_recurrent_state and self._question.knows_blocks else None

    def print(self) -> None:
        forecast, console = self._forecast, open_console(sys.stdout)
        blocks = f", in blocks of {self._model_block:,} tokens" if self._model_block else ""
        say(f"{len(self._log.requests):,} requests with {self._prompt_tokens:,} prompt tokens")
        say(f"{self._deployment.kv}{blocks}")
        if self._routings:
            say(
                f"{self._deployment.engines:,} engines, by {self._question.engines_from}; "
                f"{_ROUTED[forecast.routing]}; sizes are{self._each}"
            )
        assumed = ", the default; for another, give the engine's options as --config"
        say(f"backend {self._question.backend}{assumed * (not self._question.names_backend)}")
        if forecast.disk_bytes:
            which = "the" if self._is_shared else "each"
            say(f"a disk of {format_size(forecast.disk_bytes)} behind {which} pool")
        if self._question.store_bytes:
            say(f"a store of {format_size(self._question.store_bytes)}, which has its own table")
        say()
        sizes = sorted({0, self._deployment.pool_bytes, *filter(None, self._pools)})
        pools = {size: forecast.hits(size) for size in (*sizes, None)}
        self._print_sizes(console, "pool", pools, has_disk=forecast.disk_bytes > 0)
        if self._disks:
            say("", f"Each disk is behind a pool of {format_size(self._disk_pool)}.", "")
            self._print_sizes(console, "disk", self._disks, has_disk=False)
        if self._routings:
            disks = " and disks. Backend distributed has no disk" * (forecast.disk_bytes > 0)
            say("", f"Prompt tokens on the GPU or restored, with equal host memory{disks}.", "")
            cells = [
                [_name(size), *(self._share(one[size].found) for one in self._routings.values())]
                for size in self._routings[STICKY]
            ]
            print_rows(
                console, ["pool", *map(_TITLES.__getitem__, self._routings)], cells, numbers=True
            )
        if self._store and self._store.is_of_interest:
            self._print_store(console, self._store)
        say("", *self._advice)

    def _print_store(self, console: "Console", store: StoreAdvice) -> None:
        where = f"behind pools of {format_size(store.pool_bytes)}"
        where += ", in place of their disks" * (self._forecast.disk_bytes > 0)
        say("", f"Prompt tokens on the GPU or restored, with one store {where}.", "")
        titles = [_TITLES[name] if self._routings else "hits" for name in store.rows[0]]
        cells = [
            [_name(size), *(self._share(hits.found) for hits in row.values())]
            for size, row in store.rows.items()
        ]
        print_rows(console, ["store", *titles], cells, numbers=True)

    def _print_sizes(
        self,
        console: "Console",
        title: str,
        rows: dict[int | None, Hits] | dict[int, Hits],
        *,
        has_disk: bool,
    ) -> None:
        gpu, restored, computed = "#+." if console.options.ascii_only else "█▒·"
        legend = f"{gpu} GPU {restored} restored {computed} prefill"
        speed, total = self._question.tokens_per_s, self._prompt_tokens
        columns = [title, "on GPU", "restored", *["from disk"] * has_disk, "prefill", legend]
        cells = []
        for size, hits in rows.items():
            gpu_end, end = (round(one / total * _BAR_COLUMNS) for one in (hits.on_gpu, hits.found))
            bar = gpu * gpu_end + restored * (end - gpu_end) + computed * (_BAR_COLUMNS - end)
            tokens = [hits.on_gpu, hits.restored, *[hits.from_disk] * has_disk, total - hits.found]
            cells.append([_name(size), *map(self._share, tokens), bar])
            if speed:
                # Without the disk's rate, only what host memory restores is certain.
                is_open = hits.from_disk and not self._deployment.disk_limits.read_bytes_per_s
                least = f"{(hits.restored - hits.from_disk) / speed:,.0f} to " * bool(is_open)
                cells[-1].append(f"{least}{hits.restored / speed:,.0f} s")
        print_rows(console, columns + ["time saved"] * bool(speed), cells, numbers=True)

    def _share(self, tokens: int) -> str:
        return f"{tokens / self._prompt_tokens:.1%}"


def _name(size: int | None) -> str:
    return "unlimited" if size is None else format_size(size) if size else "none"
