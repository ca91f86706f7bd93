# SPDX-License-Identifier: Apache-2.0
"""Predicts the hits of a deployment: for each size of its pools and disks, and for each routing."""

import functools
import math
from collections.abc import Sequence
from typing import Final, NamedTuple

import attrs

from umbp.backends.base import Int64Array
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.sizing import routing
from umbp.sizing.disk_limits import DiskLimits, Pace
from umbp.sizing.fleet import Eviction, Pools, Served, joined, round_sizes, serve
from umbp.sizing.gpu import gpu_hits
from umbp.sizing.log import Lives, Log, Progress

STICKY: Final = "sticky"
SPREAD: Final = "spread"
SHARED: Final = "shared"
DISTRIBUTED: Final = "distributed"
LOGGED: Final = "logged"
"""The routings. With ``SHARED`` and ``DISTRIBUTED``, conversations are spread, too."""

DAY_S: Final = 86_400

_ROWS: Final = 8
_DISK_FILL: Final = 0.99
"""A disk evicts a sixty-fourth of its capacity at a time, and also holds its index."""
_STORE_FILL: Final = 0.75
"""A store restores about as much as an LRU cache with this share of its capacity.

It hides its oldest KV before it is full, and a use renews only KV that is about to go.
"""
_NEARLY_STICKY, _NEARLY_RANDOM = 0.02, 0.8
"""A log stands for a routing if its turns change their engine this often, compared with chance."""
_DRAWS_MAX: Final = 8
"""A small log is spread several times, so that chance moves the result less."""
_SMALL_REQUESTS, _SMALL_BLOCKS = 500, 50_000
"""Up to these, a replay for each size takes only a few seconds."""


@attrs.frozen(kw_only=True)
class Deployment:
    """The engines that serve a log.

    Attributes:
        gpu_tokens: The GPU KV cache of one engine, in tokens of full attention.
        follows_log: Whether each request goes to the replica that the log names.
        lives: The log's replicas, if they start or stop. ``engines`` is then the usual number.
        pool_bytes: The size that the configuration sets, or 0.
        sharing: Empty, ``DISTRIBUTED``, or ``SHARED``, which makes a size that of the one pool,
            and a disk that of all engines.
        eviction: That of an engine's own pool.
    """

    kv: PoolSizes
    gpu_tokens: int
    engines: int = 1
    follows_log: bool = False
    lives: Lives | None = None
    pool_bytes: int = 0
    sharing: str = ""
    eviction: Eviction = attrs.field(factory=Eviction)
    disk_limits: DiskLimits = attrs.field(factory=DiskLimits)


class Hits(NamedTuple):
    """Prompt tokens of all engines together. ``from_disk`` is a part of ``restored``.

    ``left_on_disk`` is computed, although the disk is large enough for it.
    """

    on_gpu: int
    restored: int
    from_disk: int = 0
    left_on_disk: int = 0

    @property
    def found(self) -> int:
        return self.on_gpu + self.restored

    @property
    def held(self) -> int:
        """What would be restored if the disk were fast enough."""
        return self.restored + self.left_on_disk


class Forecast:
    """A size of None is unlimited, and 0 stands for an engine without umbp.

    Attributes:
        exact: Whether pools are replayed for each size, where a curve is only an estimate.
        disk_bytes: The disk behind each pool that ``hits`` counts, or 0.
        routing: The one of the deployment. ``hits`` uses it by default.
        routings: All that are worth comparing. None for one engine.
        moved_share: The log's share of later turns that change their engine, if it names engines.
        is_routed: Whether the log's conversations stay on their engine for as long as it runs.
    """

    def __init__(self, log: Log, deployment: Deployment, progress: Progress, *, exact: bool):
        self.log, self.deployment, self._progress = log, deployment, progress
        blocks = sum(len(request.keys) for request in log.requests)
        length = max(len(log.requests) / _SMALL_REQUESTS, blocks / _SMALL_BLOCKS)
        self._is_forced = exact and not deployment.kv.state_bytes
        self.exact = (exact or length <= 1) and not deployment.kv.state_bytes
        self.disk_bytes = 0
        self.moved_share: float | None = None
        self.is_routed = False
        self._served = functools.cache(self._serve)
        self._pools = functools.cache(self._new_pools)
        self._disks = functools.lru_cache(maxsize=1)(Pools.disks)
        self._delivered = functools.cache(self._deliver)
        # For each routing, the engine of each request. Random routing has several such draws.
        self._draws = {STICKY: [[0] * len(log.requests)]}
        self.routing = self._placement = STICKY
        self.routings: list[str] = []
        if deployment.engines > 1 or deployment.lives:
            self._route(max(min(int(_DRAWS_MAX / length), _DRAWS_MAX), 1))

    def _route(self, draw_count: int) -> None:
        log, engines = self.log, self.deployment.engines
        talks = routing.conversations(log, self._progress)
        self._draws[SPREAD] = [
            routing.spread(len(talks), engines, seed) for seed in range(draw_count)
        ]
        self._draws[STICKY] = [routing.sticky(talks, engines)]
        if lives := self.deployment.lives:
            # The other routings keep their engines, so that they compare nothing but routing.
            each = engines // lives.usual
            logged = routing.as_logged(talks, lives.ids, len(lives.ends), each)
            ends = [end for end in lives.ends for _ in range(each)]
            self.moved_share = routing.moved_share(talks, logged, ends)
            self.is_routed = self.moved_share <= _NEARLY_STICKY * (1 - 1 / engines)
            self._placement, self._draws[LOGGED] = LOGGED, [logged]
        elif log.replicas and self.deployment.follows_log:
            ids, count = log.replicas.ids, log.replicas.count
            logged = routing.as_logged(talks, ids, count, engines // count)
            self.moved_share = routing.moved_share(talks, logged)
            if (moves := self.moved_share / (1 - 1 / engines)) > _NEARLY_STICKY:
                self._placement = SPREAD if moves >= _NEARLY_RANDOM else LOGGED
                self._draws[STICKY] = [[logged[first] for first in talks]]
            self._draws[self._placement] = [logged]
        elif self.deployment.sharing:
            self._placement = SPREAD
        self.routing = self._placement
        if sharing := self.deployment.sharing:
            self.routing = sharing if self._placement == SPREAD else LOGGED
        if engines > 1:
            self.routings = [STICKY, SPREAD, SHARED, DISTRIBUTED]
            self.routings += [LOGGED] * (self.routing == LOGGED)

    def hits(
        self,
        size: int | None,
        name: str = "",
        *,
        disk_bytes: int | None = None,
        limits: DiskLimits | None = None,
        span_s: float | None = None,
    ) -> Hits:
        """Returns the hits with pools of this size, under the routing of this name.

        The other arguments replace what the deployment and the log have.
        """
        disk_bytes = self.disk_bytes if disk_bytes is None else disk_bytes
        if self._sharing(name) == DISTRIBUTED:
            disk_bytes = 0  # That backend has none.
        pools = self._pools_of(name)
        if not size:
            return Hits(pools.gpu_tokens, pools.unlimited_tokens if size is None else 0)
        scale = self._scale(name)
        sizes = int(size * scale), int(disk_bytes * scale * _DISK_FILL)
        on_disk = pools.tokens(self._only_on_disk(name, *sizes)) if disk_bytes else 0
        limits, read = limits or self.deployment.disk_limits, 0
        if on_disk and not limits.is_skipped:
            read = self._delivered(name, *sizes, *self._paces(size, scale, limits, span_s))
        return Hits(pools.gpu_tokens, pools.restored(sizes[0]) + read, read, on_disk - read)

    def _only_on_disk(self, name: str, size: int, disk_bytes: int) -> list[Int64Array]:
        """A pool evicts as it would without its disk, which gets each block and evicts by age."""
        in_pools = self._pools_of(name).restored_blocks(size)
        on_disks = self._pools_of(name, is_disk=True).restored_blocks(disk_bytes)
        return [(disk - pool).clip(0) for pool, disk in zip(in_pools, on_disks, strict=True)]

    def store_hits(self, size: int, name: str, store_bytes: int) -> Hits:
        """Returns the hits if one store, which is fast enough, replaces the disks of all pools."""
        pools, size = self._pools_of(name), int(size * self._scale(name))
        in_store = self._store_of(name).in_log_order(int(store_bytes * _STORE_FILL))
        read = pools.tokens([(in_store - pools.in_log_order(size)).clip(0)])
        return Hits(pools.gpu_tokens, pools.restored(size) + read, read)

    def store_writes(self, name: str, store_bytes: int) -> int:
        """Returns the bytes that all engines write to a store. What it has lost counts again."""
        store = self._store_of(name)
        lost = store.unlimited_tokens - store.restored(int(store_bytes * _STORE_FILL))
        return store.all_bytes + lost * self.deployment.disk_limits.token_bytes

    def store_sizes(self, name: str) -> list[int]:
        """Returns sizes of a store to compare. The last one evicts nothing."""
        return round_sizes(int(self._store_of(name).unlimited_bytes / _STORE_FILL))

    def _paces(
        self, room_bytes: int, scale: float, limits: DiskLimits, span_s: float | None = None
    ) -> list[Pace]:
        """One disk for all engines has the size and the rates of their own disks together."""
        span_s = self.log.span_s if span_s is None else span_s
        rates = limits.write_bytes_per_s, limits.read_bytes_per_s
        return [Pace(room_bytes * scale, (rate or math.inf) * scale, span_s) for rate in rates]

    def _deliver(self, name: str, size: int, disk_bytes: int, write: Pace, read: Pace) -> int:
        """Returns the tokens that the pools lack, and that the disks write and read in time."""
        self._progress("replaying the disks")
        pools, disks = self._pools_of(name), self._disks(self._pools_of(name, is_disk=True))
        blocks = pools.restored_blocks(size), self._only_on_disk(name, size, disk_bytes)
        rest = write, read, self.deployment.disk_limits.token_bytes
        tokens = (
            disk.restored(in_pool, held, *rest)
            for disk, in_pool, held in zip(disks, *blocks, strict=True)
        )
        return sum(tokens) // pools.draws

    def daily_writes(self, size: int, limits: DiskLimits) -> float:
        """Returns the bytes that the busiest disk writes in a day, at the log's mean rate."""
        pools, (pace, _) = self._pools_of("", is_disk=True), self._paces(size, 1, limits)
        sizes = [disk.writes(pace).size_bytes for disk in self._disks(pools)]
        most = max(*sizes, sum(sizes) / pools.draws / self.deployment.engines)
        return min(most / pace.span_s, pace.bytes_per_s) * DAY_S

    @property
    def written_bytes(self) -> int:
        """What the busiest disk has to write in the time of the log."""
        pools = self._pools_of("", is_disk=True)
        # An engine that replaces another has a pool of its own, but only a part of the log's time.
        return max(pools.unlimited_bytes, pools.all_bytes // self.deployment.engines)

    def read_bytes(self, tokens: int) -> int:
        """Returns what the busiest disk has to read, if all disks together restore this much."""
        share = max(self._pools_of("", is_disk=True).busiest_share, 1 / self.deployment.engines)
        return int(tokens * share * self.deployment.disk_limits.token_bytes)

    def total_bytes(self, size: int) -> int:
        """Returns the memory of all pools together. It is the same under each routing."""
        return size * self.deployment.engines // self._engines_per_size

    @property
    def unlimited_bytes(self) -> int:
        """The size at which the busiest pool evicts nothing."""
        return int(self._pools_of("").unlimited_bytes / self._scale(""))

    @property
    def longest_bytes(self) -> int:
        """What the longest request takes in the pool, where it must stay until it is on disk.

        A shared pool needs this room for each engine.
        """
        kv, tokens = self.deployment.kv, max(request.kv_tokens for request in self.log.requests)
        return kv.prompt_bytes(tokens) * self._engines_per_size

    def pool_sizes(self, name: str = "") -> list[int]:
        """Returns sizes to compare. The last one is large enough without the help of a disk."""
        steps = self._pools_of(name).steps(self._scale(name))
        if not steps or not self.disk_bytes or name:
            return steps[-_ROWS:]
        # Below the disk's size, all pools restore the same. So the list begins with the least.
        least = min(self.longest_bytes, steps[-1])
        first, *others = [size for size in steps if size >= least]
        return [first, *others[1 - _ROWS :]]

    def disk_sizes(self) -> list[int]:
        """Returns sizes of a disk to compare. Only the last one is large enough."""
        steps = self._pools_of("", is_disk=True).steps(_DISK_FILL)[-_ROWS:]
        return [size for size in steps if self.disk_hits(size, span_s=0).held]

    def disk_hits(self, size: int, pool_bytes: int = 0, span_s: float | None = None) -> Hits:
        """Returns the hits with a disk of this size. By default, its pool holds nothing."""
        return self.hits(pool_bytes or 1, disk_bytes=size, span_s=span_s)

    def with_finer_unit(self) -> int:
        """Returns the tokens that GPUs and unlimited pools have with ``--prefix-match-unit``."""
        kv = self.deployment.kv
        kv = attrs.evolve(kv, unit_tokens=kv.finer_unit_tokens)
        finer = attrs.evolve(self.deployment, kv=kv, eviction=Eviction())
        return Forecast(self.log, finer, self._progress, exact=False).hits(None).found

    def why_nothing(self) -> str:
        """Says why even an unlimited pool restores nothing."""
        log, kv, on_gpu = self.log, self.deployment.kv, self.hits(0).on_gpu
        size = log.block_tokens
        if kv.state_bytes:
            shared = gpu_hits(log, 1 << 62, self._progress)
            if any(shared) and max(shared) * size < kv.unit_tokens:
                return (
                    "the reused prefixes are shorter than this model's blocks, and a hit "
                    f"ends only at a multiple of {kv.unit_tokens:,} tokens"
                )
            if sum(shared) * size > on_gpu:
                state = kv.state_name
                return f"each reused prefix is still on the GPU, or has no {state} to resume from"
        short = sum(request.prompt_tokens <= size for request in log.requests)
        if not on_gpu and 2 * short > len(log.requests):
            return f"most prompts do not fill a block of {size:,} tokens; see --block-tokens"
        where = " on its engine" if self.routings or self.deployment.lives else ""
        return f"no prefix is reused{where} after it has left the GPU"

    def _sharing(self, name: str) -> str:
        if name in (SHARED, DISTRIBUTED):
            return name
        return self.deployment.sharing if name in ("", LOGGED) else ""

    def _scale(self, name: str) -> float:
        """Returns the factor from a size to the capacity that ``_pools_of`` has for it."""
        return self.total_bytes(1) if self._sharing(name) else 1 / self._engines_per_size

    @property
    def _engines_per_size(self) -> int:
        return self.deployment.engines if self.deployment.sharing == SHARED else 1

    def _pools_of(self, name: str, *, is_disk: bool = False) -> Pools:
        sharing = self._sharing(name)
        is_lru = bool(sharing) or is_disk or self.deployment.eviction.is_lru
        return self._pools(self._placement_of(name), sharing, is_lru)

    def _store_of(self, name: str) -> Pools:
        """A store gets each block of each engine, and evicts by age, as a shared pool does."""
        return self._pools(self._placement_of(name), SHARED, True)

    def _placement_of(self, name: str) -> str:
        return self._placement if name in ("", LOGGED) else STICKY if name == STICKY else SPREAD

    def _serve(self, placement: str) -> Sequence[list[Served]]:
        rest = self.deployment.kv, self.deployment.gpu_tokens, self._progress
        return [serve(self.log, engines, *rest) for engines in self._draws[placement]]

    def _new_pools(self, placement: str, sharing: str, is_lru: bool) -> Pools:
        draws = self._served(placement)
        parts = [part for draw in draws for part in draw]
        if sharing:
            parts = [joined(draw, has_copies=sharing == DISTRIBUTED) for draw in draws]
        is_replayed = self._is_forced or (self.exact and len(draws) == 1)
        own = attrs.evolve(self.deployment.eviction, is_replayed=is_replayed)
        eviction = Eviction() if is_lru else own
        return Pools(parts, self.deployment.kv, eviction, self._progress, len(draws))
