# SPDX-License-Identifier: Apache-2.0
"""Collects the metrics of the scheduler's side and of each worker, and decides when to report them.

vLLM asks for metrics in every step. umbp reports changed values every ``INTERVAL_S`` seconds. It
also reports them when all requests and transfers have ended, because vLLM then stops stepping.
"""

import itertools
import math
import time
import weakref
from collections.abc import Callable
from typing import Any, Final

from umbp.backends.base import OF_ALL_ENGINES, PoolStats
from umbp.connector.identity.engine import Identity
from umbp.connector.reporting.disk_tokens import DiskTokens
from umbp.connector.reporting.info import EngineInfo
from umbp.connector.reporting.kv_events import KVEvents
from umbp.connector.reporting.metric_table import (
    ALONE,
    COUNTED,
    DISK_TOKENS,
    MEASURED,
    PREFILL_SPEED,
    UNADOPTED,
    WAIT_GAUGES,
)
from umbp.connector.reporting.recent import RecentTraffic
from umbp.connector.reporting.samples import Samples
from umbp.connector.reporting.stats import UMBPStats, pools_in, report
from umbp.connector.reporting.status_log import StatusLog
from umbp.connector.scheduler.side import SchedulerSide
from umbp.connector.worker.side import WorkerSide
from umbp.fsm import LeaseKind, RequestState, Wait
from umbp.fsm.waits import present_wait

INTERVAL_S: Final = 1.0
"""Time between two reports. Prometheus reads the metrics only every few seconds."""

_starts_s: Final[weakref.WeakKeyDictionary[object, float]] = weakref.WeakKeyDictionary()
"""Equal for all connectors of an engine, so that none passes for that of an earlier start."""

_numbers = itertools.count()


class _Reporter:
    """Makes the reports of a worker or the scheduler's side. Counters start at 0 in each report."""

    def __init__(self, backend: str, source: str, name: str, rank: int | None = None) -> None:
        self._backend = backend
        self._source = source
        self._name = f"{name}{next(_numbers)}"
        self._rank = rank
        self._counters: dict[str, int] = {}
        self._gauges: dict[str, int] = {}
        self._pool: dict[str, int] | None = None
        self.info: dict[str, Any] | None = None

    def report(
        self,
        counters: dict[str, int],
        gauges: dict[str, int],
        seconds: dict[str, list[float]],
        pool: dict[str, int] | None = None,
    ) -> UMBPStats | None:
        before = self._counters.get
        risen = {
            name: count - before(name, 0)
            for name, count in counters.items()
            if count != before(name, 0) and name in COUNTED
        }
        if not risen and not seconds and gauges == self._gauges and pool == self._pool:
            return None
        self._counters, self._gauges, self._pool = counters, gauges, pool
        return report(
            self._backend,
            self._name,
            source=self._source,
            rank=self._rank,
            counters=risen,
            gauges=gauges,
            seconds=seconds,
            pool=pool,
            info=self.info,
        )


class SchedulerReports:
    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        side: SchedulerSide,
        backend: str,
        source: str,
        kv_events: KVEvents | None = None,
        *,
        disk_tokens: DiskTokens | None = None,
        identity: Identity | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._side = side
        self._kv_events = kv_events
        self._disk_tokens = disk_tokens
        self._of_start = {
            ALONE: int(identity is not None and "alone" in identity.manifest),
            UNADOPTED: identity.unadopted_bytes if identity else 0,
        }
        self._clock = clock
        self._reporter = _Reporter(backend, source, "scheduler ")
        self._due_s = clock()
        self._was_idle = True
        self._work = 0
        # Most pairs of a state and a wait never occur, so each gets its series when it first does.
        self._waits: dict[str, int] = {}
        self._backend = backend
        self._pools: dict[str, dict[str, int]] = {}
        self._best_token_s = math.inf
        self._recent = RecentTraffic(counts_stored=backend == "embedded")
        self.log = StatusLog()

    def describe(self, engine: object, info: EngineInfo, pool_tokens: int) -> None:
        """Adds to each report what the engine runs. All its connectors give the same ``engine``."""
        start_s = _starts_s.setdefault(engine, time.time())
        self._reporter.info = {"labels": [*info], "start_s": start_s, "pool_tokens": pool_tokens}

    def note_workers(self, stats: Any) -> None:
        """Keeps what the workers' joined report says of their pools."""
        self._pools.update(pools_in(stats, self._backend))

    def take(self) -> UMBPStats | None:
        core = self._side.core
        # Steps that mostly prefill are by far the quickest for a token.
        if 0 < (token_s := core.steps.token_s) < self._best_token_s:
            self._best_token_s = token_s
        now_s = self._clock()
        is_idle = not core.requests and not core.leases
        # A request may have begun and ended between two calls. A hit on the GPU needs no lookup.
        work = core.counters.lookups + self._side.cached_tokens["tokens_on_gpu"]
        has_rested = self._was_idle and work == self._work
        if now_s < self._due_s and (has_rested or not is_idle):
            return None
        self._due_s = now_s + INTERVAL_S
        self._was_idle = is_idle
        self._work = work
        counters, gauges = self._read()
        gauges |= self._sum_up(counters | gauges, now_s)
        seconds = _taken(lookup=self._side.lookup_meter.seconds)
        return self._reporter.report(counters, gauges, seconds)

    def _sum_up(self, values: dict[str, int], now_s: float) -> dict[str, int]:
        """Returns the gauges of the recent traffic, and passes them on to the log."""
        pool: dict[str, int] = {}
        for one in self._pools.values():
            for name, value in one.items():
                pool[name] = pool.get(name, 0) + value
        values |= pool | self._side.cached_tokens
        values[PREFILL_SPEED] = round(1 / self._best_token_s)
        gauges = self._recent.update(values, now_s)
        self.log.note(gauges | pool)
        return gauges

    def _read(self) -> tuple[dict[str, int], dict[str, int]]:
        core = self._side.core
        counters = self._side.counters()
        counters["lookup_samples_dropped"] = self._side.lookup_meter.seconds.dropped
        # Nearly all requests of a long queue are alike, and only need to be counted.
        turn = Wait.TURN
        reached = [one for one in core.requests.values() if not (one.is_new and one.wait is turn)]
        # The core knows a request that has ended only through its open transfers.
        requests = {lease.request for lease in core.leases.values()}.union(reached)
        requests.update(store.request for store in core.postponed)
        # Not collections.Counter: it checks for a Mapping, which may search all classes of torch.
        waits = self._waits = dict.fromkeys(self._waits, 0)
        waits[WAIT_GAUGES[RequestState.QUEUED, turn]] = len(core.requests) - len(reached)
        for request in requests:
            if request is not None and request.state is not RequestState.FINISHED:
                wait = present_wait(request, is_reached=request in self._side.delayed)
                name = WAIT_GAUGES[request.state, wait]
                waits[name] = waits.get(name, 0) + 1
        loads = sum(lease.kind is LeaseKind.LOAD for lease in core.leases.values())
        gauges = {
            **waits,
            "leases_load": loads,
            "leases_store": len(core.leases) - loads,
            "blocks_pinned": core.pinned_blocks,
            "blocks_quarantined": core.quarantine.count(core.now_s),
            "lookup_breaker_open": counters.get("lookup_breaker_open", 0),
            "epoch": core.epoch,
            **self._of_start,
        }
        if self._disk_tokens is not None:
            self._disk_tokens.settle()
            counters[DISK_TOKENS] = self._disk_tokens.restored_count
        if self._kv_events is not None:
            counters["kv_blocks_stored"] = self._kv_events.stored_count
            counters["kv_blocks_removed"] = self._kv_events.removed_count
            counters["kv_blocks_forgotten"] = self._kv_events.forgotten_count
            gauges["kv_blocks_announced"] = self._kv_events.announced_count
        return counters, gauges


class WorkerReports:
    def __init__(
        self,
        side: WorkerSide,
        backend: str,
        source: str,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._side = side
        self._clock = clock
        self._reporter = _Reporter(backend, source, f"rank {side.rank}, ", side.rank)
        self._due_s = clock()
        self._pool: dict[str, int] = {}

    def take(self) -> UMBPStats | None:
        side = self._side
        now_s = self._clock()
        has_ended = not side.open_jobs and bool(side.load_seconds or side.store_seconds)
        if now_s < self._due_s and not has_ended:
            return None
        self._due_s = now_s + INTERVAL_S
        stats = side.pool_stats()
        # A gauge keeps its last value, so an engine that hands the pool over must report zeros.
        is_ours = not stats.is_reported_elsewhere
        self._pool = side.share_gauges(
            _pool_gauges(stats) if is_ours else dict.fromkeys(self._pool, 0)
        )
        gauges = {"jobs_open": side.open_jobs, **self._pool}
        counters = {
            "objects_evicted": stats.evicted_count or 0,
            "checksum_failures": stats.checksum_failures or 0,
            **stats.disk,
            "load_samples_dropped": side.load_seconds.dropped,
            "store_samples_dropped": side.store_seconds.dropped,
        }
        seconds = _taken(load=side.load_seconds, store=side.store_seconds)
        return self._reporter.report(counters, gauges, seconds, _whole_pool(stats))


def _taken(**samples: Samples) -> dict[str, list[float]]:
    return {name: one.take() for name, one in samples.items() if len(one)}


def _whole_pool(stats: PoolStats) -> dict[str, int]:
    """Returns a pool's gauges and counters, also if another engine reports them as metrics."""
    disk = stats.disk
    counted = {name: disk.get(OF_ALL_ENGINES + name, disk[name]) for name in COUNTED & disk.keys()}
    values = {"objects_evicted": stats.evicted_count, **counted}
    return _pool_gauges(stats) | {name: count for name, count in values.items() if count}


def _pool_gauges(stats: PoolStats) -> dict[str, int]:
    known = {
        # A server that another process has started does not say how large it is.
        "pool_capacity_bytes": stats.capacity_bytes or None,
        "pool_used_bytes": stats.used_bytes,
        "pool_objects": stats.object_count,
        **{name: value for name, value in stats.disk.items() if name in MEASURED},
    }
    return {name: value for name, value in known.items() if value is not None}
