# SPDX-License-Identifier: Apache-2.0
"""The metrics that the scheduler's side and the workers report to vLLM's frontend.

In every step, vLLM asks the scheduler and all workers for a report, and joins the reports. vLLM
sends the result to its frontend with pickle and msgpack, so reports are plain dictionaries.
"""

from collections.abc import Iterator
from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.metrics import KVConnectorStats

from umbp.backends.disk_state import DiskState

DURATIONS: Final = ("lookup", "load", "store")


def report(  # noqa: PLR0913 - keyword-only
    backend: str,
    reporter: str,
    *,
    source: str,
    rank: int | None = None,
    counters: dict[str, int],
    gauges: dict[str, int],
    seconds: dict[str, list[float]],
    pool: dict[str, int] | None = None,
    info: dict[str, Any] | None = None,
) -> "UMBPStats":
    """Makes a metrics report. ``reporter`` is a unique name for the worker or the scheduler's side.

    ``counters`` has the increases since this reporter's last report. ``pool`` has a worker's
    counters and gauges of its whole pool. They are for the scheduler's side, and become no metrics.
    ``info`` has the engine's ``labels``, its ``start_s`` and its ``pool_tokens``.
    """
    side = {"rank": rank, "values": gauges} | ({"pool": pool} if pool else {})
    side |= {"info": info} if info else {}
    return UMBPStats(
        {
            backend: {
                "source": source,
                "counters": counters,
                "gauges": {reporter: side},
                "seconds": seconds,
            }
        }
    )


class UMBPStats(KVConnectorStats):
    """Metrics of workers, the scheduler's side, or both. ``data`` has one entry per backend."""

    def reset(self) -> None:
        self.data: dict[str, Any] = {}

    def is_empty(self) -> bool:
        return not self.data

    def aggregate(self, other: KVConnectorStats) -> "UMBPStats":
        """Joins two reports: adds their counters, and keeps the latest gauges of each reporter."""
        joined = dict(self.data)  # vLLM's loggers share a report, so leave it as it is.
        for backend, theirs in other.data.items():
            ours = joined.get(backend)
            joined[backend] = theirs if ours is None else _joined(ours, theirs)
        return UMBPStats(joined)

    def reduce(self) -> dict[str, int | float]:
        """Returns a summary for vLLM's log. Leaves out values that are 0, unless all are."""
        summary: dict[str, int | float] = {}
        for backend, one in self.data.items():
            prefix = f"{backend} " if len(self.data) > 1 else ""
            for name, value in _summary(one).items():
                if value:
                    summary[prefix + name] = value
        # Before 0.36, vLLM logs its line even if the summary is empty.
        return summary if summary or not self.data else {"lookups": 0}


def pools_in(stats: KVConnectorStats, backend: str) -> Iterator[tuple[str, dict[str, int]]]:
    """Yields each worker's name and ``pool``, also from the report of a ``MultiConnector``."""
    if not isinstance(stats, UMBPStats):
        for one in stats.data.values():
            if isinstance(one, (UMBPStats, type(stats))):
                yield from pools_in(one, backend)
    elif backend in stats.data:
        for reporter, side in stats.data[backend]["gauges"].items():
            yield reporter, side.get("pool", {})


def _joined(ours: dict[str, Any], theirs: dict[str, Any]) -> dict[str, Any]:
    counters = dict(ours["counters"])
    for name, count in theirs["counters"].items():
        counters[name] = counters.get(name, 0) + count
    seconds = {}
    for name in DURATIONS:
        both = [*ours["seconds"].get(name, ()), *theirs["seconds"].get(name, ())]
        if both:
            # No limit here: each report was bounded, and the histograms need all durations.
            seconds[name] = both
    return {
        "source": ours["source"],
        "counters": counters,
        "gauges": {**ours["gauges"], **theirs["gauges"]},
        "seconds": seconds,
    }


def _summary(one: dict[str, Any]) -> dict[str, int | float]:
    counters = one["counters"]
    gauges: dict[str, int] = {}
    for side in one["gauges"].values():
        for name, value in side["values"].items():
            gauges[name] = gauges.get(name, 0) + value
    hits = counters.get("lookup_hits", 0)
    ended = hits + counters.get("lookup_misses", 0) + counters.get("lookups_expired", 0)
    declined = sum(count for name, count in counters.items() if name.startswith("declined_"))
    return {
        "lookups": ended,
        "hits": hits,
        "lookup ms": _average_ms(one, "lookup"),
        "loads": counters.get("loads_settled", 0),
        "loads failed": counters.get("loads_failed", 0),
        "load ms": _average_ms(one, "load"),
        "loaded MiB": round(counters.get("bytes_loaded", 0) / 2**20, 1),
        "tokens restored": counters.get("tokens_restored", 0),
        "objects from disk": counters.get("objects_from_disk", 0),
        "stores": counters.get("stores_settled", 0),
        "stores failed": counters.get("stores_failed", 0),
        "stores declined": declined,
        "store ms": _average_ms(one, "store"),
        "stored MiB": round(counters.get("bytes_stored", 0) / 2**20, 1),
        "tokens stored": counters.get("tokens_stored", 0),
        "evicted": counters.get("objects_evicted", 0),
        "pinned blocks": gauges.get("blocks_pinned", 0),
        "breaker open": gauges.get("lookup_breaker_open", 0),
        **{
            f"disks {state.value}": gauges.get(state.gauge, 0)
            for state in DiskState
            if state is not DiskState.OK
        },
    }


def _average_ms(one: dict[str, Any], name: str) -> float:
    seconds = one["seconds"].get(name)
    return round(1000 * sum(seconds) / len(seconds), 3) if seconds else 0
