# SPDX-License-Identifier: Apache-2.0
"""All metrics that umbp shows to Prometheus.

umbp registers the metrics of ``METRICS``, docs/metrics.md lists them, and dashboards/umbp.json uses
them. The scheduler's side and the workers report named values. Metrics are made from these values.

Names begin with ``vllm:<connector>_``. If another engine starts in the same process, vLLM first
removes such metrics from the registry, so the new engine can register them again.
"""

import enum
import functools
import math
from collections.abc import Iterator, Mapping
from typing import Final

import attrs

from umbp.backends.disk_state import DiskState
from umbp.connector.reporting.faults import Fault, Series
from umbp.connector.reporting.size_verdict import SizeVerdict
from umbp.fsm import LeaseKind, RequestState, Wait

PREFIX: Final = "vllm:umbp_"

BUCKETS_S: Final = (
    *(0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025),
    *(0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
"""Upper bounds of the histogram buckets in seconds, from a fast lookup to a slow transfer."""

LIVE_STATES: Final = tuple(state for state in RequestState if state is not RequestState.FINISHED)

WAIT_GAUGES: Final = {
    (state, wait): f"{state.value} {wait.value if wait else 'none'}"
    for state in LIVE_STATES
    for wait in (None, *Wait)
}
"""The name of the reported value for each request state and wait. It is also the labels."""


RESULTS: Final = ("found", "missed")

PAUSES_S: Final = {"seconds": 60, "minutes": 600, "tens_of_minutes": 3600, "hours": math.inf}
"""The labels for the time between two uses of a prompt, each with its upper bound in seconds."""

CAUSES: Final = ("capacity", "other", "unknown")

SOURCES: Final = ("gpu", "pool", "disk", "other_connector", "prefill")
"""Where the KV of a prompt token can come from."""

PREFILL_SPEED: Final = "prefill_tokens_per_s"
UNADOPTED: Final = "disk_unadopted_bytes"
IS_STORE: Final = "disk_is_store"
READ_RATE: Final = "disk_read_bytes_per_s"
ALONE: Final = "shares_no_kv"


def recent(name: str) -> str:
    """Returns the name of the reported value with the recent tokens of a source or a cause."""
    return f"recent_{name}"


def prefilled(cause: str) -> str:
    """Returns the name of a reported value of the metric ``prefill_tokens_total``."""
    return f"tokens_prefilled_{cause}"


def returned(result: str, pause: str) -> str:
    """Returns the name of a reported value of the metric ``returned_tokens_total``."""
    return f"tokens_{result}_after_{pause}"


class Kind(enum.Enum):
    COUNTER = "counter"
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


@attrs.frozen
class Metric:
    """One metric.

    ``samples`` maps the name of each reported value to its label values.
    The label ``source`` says where the backend keeps KV. Only gauges have the label ``rank``.
    Some pools cannot count what a counter counts, so it must not show 0 for them. Such a counter
    ``begins_with`` the first report of the gauge of that name, or with its own first rise.
    Of a gauge that is not ``summed``, the largest value counts if several connectors report it.
    """

    name: str
    kind: Kind
    help: str
    samples: Mapping[str, tuple[str, ...]]
    labels: tuple[str, ...]
    has_source: bool
    has_rank: bool
    begins_with: str = ""
    summed: bool = True

    @property
    def own_labels(self) -> tuple[str, ...]:
        """All labels that umbp adds to vLLM's labels."""
        source = ("source",) if self.has_source else ()
        rank = ("rank",) if self.has_rank else ()
        return ("backend", *source, *rank, *self.labels)

    @property
    def series(self) -> tuple[str, ...]:
        """The names of the metric's time series in Prometheus."""
        if self.kind is Kind.HISTOGRAM:
            return tuple(f"{self.name}_{suffix}" for suffix in ("bucket", "count", "sum"))
        return (self.name,)


def _metric(  # noqa: PLR0913 - one for each column of the table
    kind: Kind,
    name: str,
    samples: str | Mapping[str, str],
    help: str,  # noqa: A002 - the word of Prometheus
    *,
    labels: str = "",
    has_source: bool = False,
    has_rank: bool = False,
    begins_with: str = "",
    summed: bool = True,
) -> Metric:
    """Declares a metric. ``labels`` has one or more names, with spaces between them."""
    named = {samples: ""} if isinstance(samples, str) else samples
    split = {raw: tuple(values.split()) for raw, values in named.items()}
    own_labels = tuple(labels.split())
    return Metric(
        PREFIX + name, kind, help, split, own_labels, has_source, has_rank, begins_with, summed
    )


_counter = functools.partial(_metric, Kind.COUNTER)
_gauge = functools.partial(_metric, Kind.GAUGE)
_histogram = functools.partial(_metric, Kind.HISTOGRAM)

METRICS: Final = (
    _counter("lookups_started_total", "lookups", "Lookups sent to the backend."),
    _counter(
        "lookups_total",
        {"lookup_hits": "hit", "lookup_misses": "miss", "lookups_expired": "expired"},
        "Lookups that have ended. A hit found at least one block to load. An expired lookup took "
        "longer than `lookup_timeout_ms`.",
        labels="result",
        has_source=True,
    ),
    _counter(
        "restored_tokens_total",
        "tokens_restored",
        "Prompt tokens whose KV was loaded.",
        has_source=True,
    ),
    _counter(
        "returned_tokens_total",
        {returned(result, pause): f"{result} {pause}" for result in RESULTS for pause in PAUSES_S},
        "An estimate of the prompt tokens that reuse the prefix of an earlier request. Their KV "
        "came from the GPU or from umbp (`found`), or vLLM has recomputed it although a pool could "
        "have had it (`missed`). The label `pause` is the reuse interval, whose ranges end at 1, "
        "10 and 60 minutes. With `standalone` and `distributed`, an engine counts only the reuse "
        "of its own requests.",
        labels="result pause",
    ),
    _counter(
        "prefill_tokens_total",
        {prefilled(cause): cause for cause in CAUSES},
        "Prompt tokens that vLLM has computed, by an estimate of the cause. A pool without a limit "
        "would have restored them (`capacity`), or would not (`other`). The cause is `unknown` if "
        "a lookup or a load has failed, or if umbp does not see all requests that use the pool.",
        labels="cause",
    ),
    _counter(
        "stored_tokens_total",
        "tokens_stored",
        "Tokens whose KV every rank has stored. With `lazy_offload`, see `lazy_blocks_total`.",
    ),
    _counter(
        "transfers_started_total",
        {"loads_started": "load", "stores_started": "store"},
        "Stores and loads that have started.",
        labels="kind",
    ),
    _counter(
        "transfers_total",
        {
            "loads_settled": "load settled",
            "loads_failed": "load failed",
            "stores_settled": "store settled",
            "stores_failed": "store failed",
        },
        "Stores and loads that have ended. The outcome is `settled` if every rank succeeded, and "
        "otherwise `failed`.",
        labels="kind outcome",
    ),
    _counter(
        "loads_not_attempted_total",
        "loads_not_attempted",
        "Failed loads that no rank had started.",
    ),
    _counter(
        "loads_arriving_total",
        "loads_arriving",
        "Loads whose request could run before the last bytes were on the GPU. This includes all "
        "loads in the mode `in_step`.",
    ),
    _counter(
        "loads_overlapped_total",
        {"loads_in_step": "in_step", "loads_head_start": "head_start"},
        "Loads that overlapped with their request's step, by load mode.",
        labels="kind",
    ),
    _counter(
        "overlap_pauses_total",
        "overlap_pauses",
        "Times that a slow copy made umbp load between steps for a while.",
    ),
    _counter(
        "loads_shared_total",
        "loads_shared",
        "Times that a request waited for another request's load instead of starting its own.",
    ),
    _counter(
        "stalls_total",
        {"leases_stalled": "deadline", "loads_stalled": "unreachable_rank"},
        "Stores and loads that took longer than `timeout_ms`, and loads that a rank gave up "
        "although the copy may still write to their blocks.",
        labels="reason",
    ),
    _counter(
        "transferred_bytes_total",
        {"bytes_loaded": "load", "bytes_stored": "store"},
        "Bytes that all ranks have copied. KV that the pool already has is not copied again.",
        labels="kind",
    ),
    _counter(
        "stores_declined_total",
        {
            "declined_lease_limit": "lease_limit",
            "declined_pin_limit": "pin_limit",
            "declined_sync_load": "sync_load",
            "declined_boundary": "boundary",
            "declined_stale_epoch": "stale_epoch",
            "declined_barred": "barred",
        },
        "Stores that umbp put off or gave up. A store counts again in each step that puts it off.",
        labels="reason",
    ),
    _counter(
        "deferred_tokens_total",
        "tokens_deferred",
        "Tokens whose KV `lazy_offload` will store when vLLM is about to reuse their blocks.",
    ),
    _counter(
        "lazy_stores_started_total",
        "lazy_stores_started",
        "Stores that `lazy_offload` has started.",
    ),
    _counter(
        "lazy_blocks_total",
        {
            "lazy_blocks_seen": "seen",
            "lazy_blocks_stored": "stored",
            "lazy_blocks_left_no_room": "left_no_room",
            "lazy_blocks_left_limit": "left_limit",
        },
        "Blocks that umbp has checked because vLLM is about to reuse them (`seen`). Every rank has "
        "stored them (`stored`), or umbp has left them out because too few blocks would be free "
        "(`left_no_room`) or because stores were at a limit (`left_limit`). A block counts again "
        "in each check.",
        labels="result",
    ),
    _counter(
        "admissions_delayed_total",
        "admissions_put_off",
        "Times that umbp held a request back, either to keep enough free blocks for requests that "
        "were already loading, or to store blocks that the request would overwrite.",
    ),
    _counter(
        "lookups_delayed_total",
        "lookups_put_off",
        "Times that a lookup waited because many others were open.",
    ),
    _counter(
        "requests_set_aside_total",
        "requests_set_aside",
        "Requests with an evicted prefix, or behind one, that have let cached conversations pass.",
    ),
    _counter("preemptions_total", "preemptions", "Preempted requests."),
    _counter(
        "resets_total",
        "epochs_raised",
        "Resets, including those by other engines that share the pool.",
    ),
    _counter(
        "lookup_faults_total",
        {
            "lookups_failed": "failed",
            "lookup_replies_dropped": "reply_dropped",
            "lookup_frames_dropped": "frame_dropped",
            "lookup_connections_rebuilt": "connection_rebuilt",
            "lookup_breaker_opened": "breaker_opened",
        },
        "Problems of lookups: failed lookups, dropped replies and messages, new connections, and "
        "times that umbp suspended lookups.",
        labels="fault",
    ),
    _counter(
        "faults_total",
        {
            "events_refused": "event_refused",
            "answers_unknown": "answer_unknown",
            "requests_forgotten": "request_forgotten",
        },
        "Internal faults, which should never happen: events that umbp did not expect, results of "
        "stores or loads that had already ended, and requests that vLLM never mentioned again.",
        labels="fault",
    ),
    _counter(
        "evicted_objects_total",
        "objects_evicted",
        "Objects that the pools of all ranks have evicted. Only for `memory` and `shared`.",
        begins_with="pool_objects",
    ),
    _counter(
        "checksum_failures_total",
        "checksum_failures",
        "Objects that arrived with wrong bytes, so that their load failed. Only for the backends "
        "`standalone` and `distributed`.",
    ),
    _counter(
        "loaded_objects_total",
        {"objects_from_host": "host", "objects_from_disk": "disk"},
        "Objects that the loads of all ranks took from host memory or from the disk. Only engines "
        "with a disk report this.",
        labels="source",
        begins_with="disk_objects",
    ),
    _counter(
        "disk_written_bytes_total", "bytes_written_to_disk", "Bytes written to disk by all ranks."
    ),
    _counter(
        "disk_skipped_objects_total",
        "objects_not_written",
        "Objects that umbp did not write to the disk, because the disk was too slow or full, or "
        "had spent its write budget. An object also counts if the disk has lost it before host "
        "memory evicts it.",
    ),
    _counter(
        "disk_evicted_objects_total",
        "objects_evicted_from_disk",
        "Objects that the disks of all ranks have evicted to make room for new ones.",
    ),
    _counter(
        "disk_damaged_objects_total",
        "objects_damaged",
        "Objects that umbp has removed from the disk, because their checksum was wrong, or their "
        "file was too short or missing.",
    ),
    _counter(
        "disk_skipped_tokens_total",
        "tokens_left_on_disk",
        "Prompt tokens that the disk had, but that were faster to prefill than to read.",
    ),
    _counter(
        "kv_event_blocks_total",
        {"kv_blocks_stored": "stored", "kv_blocks_removed": "removed"},
        "Blocks that KV events have announced as stored or removed.",
        labels="type",
    ),
    _counter(
        "kv_event_blocks_forgotten_total",
        "kv_blocks_forgotten",
        "Blocks that KV events have announced as removed although the pool has them, because too "
        "many blocks were announced.",
    ),
    _counter(
        "samples_dropped_total",
        {
            "lookup_samples_dropped": "lookup",
            "load_samples_dropped": "load",
            "store_samples_dropped": "store",
        },
        "Durations missing from the histograms, because there were too many between two reports.",
        labels="kind",
    ),
    _gauge(
        "live_requests",
        {name: name for name in WAIT_GAUGES.values()},
        "Requests by their state and by the reason why they wait. Each request counts once.",
        labels="state wait",
    ),
    _gauge(
        "open_transfers",
        {f"leases_{kind.value}": kind.value for kind in LeaseKind},
        "Stores and loads that at least one rank has not finished.",
        labels="kind",
    ),
    _gauge(
        "pinned_blocks",
        "blocks_pinned",
        "Blocks of the GPU's KV cache that vLLM cannot reuse, because a store or a load is using "
        "them.",
    ),
    _gauge(
        "quarantined_blocks",
        "blocks_quarantined",
        "Blocks that count as missing because they failed to load.",
    ),
    _gauge(
        "lookup_breaker_open",
        "lookup_breaker_open",
        "1 while umbp suspends lookups because the pool's server, the master or another host of "
        "the engine does not respond.",
    ),
    _gauge("epoch", "epoch", "A large number that changes with every reset."),
    _gauge(
        ALONE,
        ALONE,
        "1 if the engine has started with a random namespace, so that no other engine and no later "
        "start finds its KV.",
    ),
    _gauge(
        UNADOPTED,
        UNADOPTED,
        "KV of releases before 0.16 that the engine has found on its disk at its start, and that "
        "it restores only with `disk_adopt`.",
    ),
    _gauge(
        "kv_event_blocks_announced",
        "kv_blocks_announced",
        "Blocks that KV events have announced as stored, and not as removed.",
    ),
    _gauge(
        "open_jobs", "jobs_open", "Stores and loads that are running on this rank.", has_rank=True
    ),
    _gauge(
        "pool_capacity_bytes",
        "pool_capacity_bytes",
        "Size of the worker's pool. With `shared`, only one engine reports the pool and its disk. "
        "With `standalone`, the ranks of each engine add up to the server's whole pool, and report "
        "nothing if umbp does not know its size.",
        has_rank=True,
    ),
    _gauge(
        "pool_used_bytes",
        "pool_used_bytes",
        "Bytes in use in the worker's pool. Only for `memory` and `shared`.",
        has_rank=True,
    ),
    _gauge(
        "pool_objects",
        "pool_objects",
        "Objects in the worker's pool. Only for `memory` and `shared`.",
        has_rank=True,
    ),
    _gauge(
        "disk_capacity_bytes",
        "disk_capacity_bytes",
        "Disk space that umbp may use, or 0 while it cannot restore from the disk. For a store, "
        "each rank reports that of all hosts.",
        has_rank=True,
    ),
    _gauge(
        "disk_used_bytes",
        "disk_used_bytes",
        "Disk space in use, or 0 while umbp cannot restore from the disk. For a store, each rank "
        "reports that of all hosts.",
        has_rank=True,
    ),
    _gauge(
        "disk_objects",
        "disk_objects",
        "Objects that umbp can restore from the disk. For a store, this includes those that the "
        "same rank of other engines has written.",
        has_rank=True,
    ),
    _gauge(
        IS_STORE,
        IS_STORE,
        "1 if the rank has a store that hosts share. All metrics of the disk then describe that "
        "store, and its size and use must not be summed.",
        has_rank=True,
        summed=False,
    ),
    _gauge(
        "disk_read_bytes_per_second",
        READ_RATE,
        "How fast the rank reads from its disk, as umbp has last measured it, or 0 before that.",
        has_rank=True,
        summed=False,
    ),
    _gauge(
        "disk_has_unseen_misses",
        "disk_has_unseen_misses",
        "1 while the disk may have evicted KV from before its last start, or a store that of "
        "other hosts. `prefill_tokens_total` counts the misses of that KV as `other`.",
        has_rank=True,
    ),
    _gauge(
        "disk_state",
        {state.gauge: state.value for state in DiskState},
        "1 for the state of the rank's disk, and 0 for the others.",
        labels="state",
        has_rank=True,
    ),
    _gauge(
        "recent_prompt_tokens",
        {recent(source): source for source in SOURCES},
        "Prompt tokens of the engine's last hour of traffic, by where their KV came from. Minutes "
        "without a request do not count.",
        labels="source",
    ),
    _gauge(
        "recent_prefill_tokens",
        {recent(cause): cause for cause in CAUSES},
        "Prefill tokens of the last hour of traffic, by the causes of `prefill_tokens_total`. Here "
        "`unknown` also replaces `other` while `disk_has_unseen_misses` is 1.",
        labels="cause",
    ),
    _gauge(
        "size_verdict",
        {verdict.gauge: verdict.label for verdict in SizeVerdict},
        "The weight of the evidence for each verdict on the pool's size, from the last hour of "
        "traffic. The verdict with the largest weight holds. For several engines, sum the weights.",
        labels="verdict",
    ),
    _gauge(
        "prefill_tokens_per_second",
        PREFILL_SPEED,
        "The highest speed that the engine has reached over a few steps. Restored tokens divided "
        "by it estimate the time saved.",
        summed=False,
    ),
    _gauge(
        "fault_timestamp_seconds",
        {fault.gauge: fault.rule.name for fault in Fault},
        "When the engine last saw a fault, for `umbp status`. It is 0 for a fault that it has "
        "never seen, and for a state that has ended.",
        labels="fault",
        summed=False,
    ),
    _histogram(
        "lookup_seconds", "lookup", "Time from a lookup until the scheduler takes its result."
    ),
    _histogram(
        "load_seconds",
        "load",
        "Time from when a rank starts a load until it sees that the load has ended, which it "
        "checks once per step. This includes waiting for the GPU.",
    ),
    _histogram(
        "store_seconds",
        "store",
        "Time from when a rank starts a store until it sees that the store has ended.",
    ),
)


def samples_of(kind: Kind) -> Iterator[tuple[str, Metric, tuple[str, ...]]]:
    """Yields (name of a reported value, its metric, its label values) for all metrics of a kind."""
    for metric in METRICS:
        if metric.kind is kind:
            for raw, values in metric.samples.items():
                yield raw, metric, values


def reported_as(series: Series) -> tuple[str, ...]:
    """Returns the names of the reported values whose sum the series are."""
    (metric,) = (one for one in METRICS if one.name == PREFIX + series.name)
    wanted = {metric.labels.index(name): one.split("|") for name, one in series.labels.items()}
    return tuple(
        raw
        for raw, values in metric.samples.items()
        if all(values[at] in choices for at, choices in wanted.items())
    )


DISK_TOKENS: Final = "tokens_from_disk"
"""The part of the reported value ``tokens_restored`` that gets the source ``disk``."""

COUNTED: Final = frozenset(raw for raw, _, _ in samples_of(Kind.COUNTER)) | {DISK_TOKENS}
"""Names of the reported values that are counters."""

MEASURED: Final = frozenset(raw for raw, _, _ in samples_of(Kind.GAUGE))
"""Names of the reported values that are gauges."""
