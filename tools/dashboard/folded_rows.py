# SPDX-License-Identifier: Apache-2.0
"""The panels for finding a cause. Each replica has its own lines."""

from typing import Final

from dashboard.grafana import Panel, Rows
from dashboard.queries import by_replica, of_replica, rate, series
from umbp.backends.disk_state import DiskState

_NO_DISK: Final = "No disk"
_READ_RATE: Final = series("disk_read_bytes_per_second")


def _rate(legend: str, name: str, *labels: str) -> dict[str, str]:
    return {of_replica(legend): by_replica(rate(name, *labels))}


def _per_minute(legend: str, name: str, *labels: str) -> dict[str, str]:
    return {of_replica(legend): f"60 * {by_replica(rate(name, *labels))}"}


def _gauge(legend: str, name: str, *labels: str) -> dict[str, str]:
    return {of_replica(legend): by_replica(series(name, *labels))}


def _pool_size() -> dict[str, str]:
    """Each engine of ``standalone`` reports the whole pool of its server, so only one counts."""
    own, whole = (series("pool_capacity_bytes", f'backend{is_}"standalone"') for is_ in ("!=", "="))
    of_engines = by_replica(whole, "engine")
    return {of_replica("size"): f"({by_replica(own)} or max without (engine) ({of_engines}))"}


def _in_stores(name: str) -> str:
    return f"{series(name)} and {series('disk_is_store')} > 0"


def _disk_space(legend: str, name: str) -> dict[str, str]:
    """Each rank reports the whole of a store, so only one counts."""
    whole = f"max by (instance, ReplicaId) ({_in_stores(name)})"
    return {of_replica(legend): f"({whole} or {by_replica(series(name))})"}


def _disk_blocks() -> dict[str, str]:
    """All engines of a store report the same blocks, so only one counts."""
    of_engines = by_replica(_in_stores("disk_objects"), "engine")
    own = by_replica(series("disk_objects"))
    return {of_replica(): f"(max without (engine) ({of_engines}) or {own})"}


def _if_reported(gauge: str, queries: dict[str, str]) -> dict[str, str]:
    """Leaves out the replicas in which a gauge is 0, as with `shared` while its server is down."""
    reports = f"{by_replica(series(gauge))} > 0"
    return {legend: f"{query} and {reports}" for legend, query in queries.items()}


def _time_saved() -> str:
    engine = "model_name", "engine", "WorkerId"
    restored = by_replica(rate("restored_tokens_total"), *engine)
    speed = by_replica(series("prefill_tokens_per_second"), *engine)
    return f"{by_replica(f'{restored} / ({speed} > 0)')} / {by_replica(f'{speed} > bool 0')}"


def _quantiles(name: str) -> dict[str, str]:
    buckets = by_replica(rate(f"{name}_seconds_bucket"), "le")
    return {
        of_replica(legend): f"histogram_quantile({quantile}, {buckets})"
        for legend, quantile in {"median": 0.5, "99th percentile": 0.99}.items()
    }


def _disk_states() -> dict[str, str]:
    return {
        legend: f"{query} > 0"
        for state in (one.value for one in DiskState)
        for legend, query in _gauge(
            state.replace("_", "-"), "disk_state", f'state="{state}"'
        ).items()
    }


_LOOKUPS: Final = (
    Panel(
        "Lookups",
        "count:/s",
        "A hit has found at least one block to load. A new conversation is a miss, and a short hit "
        'counts as much as a long one, so "Hit rate" says better whether umbp helps.',
        _rate("started", "lookups_started_total")
        | _rate("hit", "lookups_total", 'result="hit"')
        | _rate("miss", "lookups_total", 'result="miss"')
        | _rate("took too long", "lookups_total", 'result="expired"'),
        width=12,
    ),
    Panel(
        "Time of a lookup",
        "s",
        "The time until the scheduler takes the result. A lookup that takes longer than "
        "`lookup_timeout_ms` finds nothing.",
        _quantiles("lookup"),
        width=12,
    ),
    Panel(
        "Problems of lookups",
        "count:/min",
        "These lines rise if the pool's server, MORI's master or another host does not respond.",
        _per_minute("failed lookups", "lookup_faults_total", 'fault="failed"')
        | _per_minute("dropped replies", "lookup_faults_total", 'fault="reply_dropped"')
        | _per_minute("dropped messages", "lookup_faults_total", 'fault="frame_dropped"')
        | _per_minute("new connections", "lookup_faults_total", 'fault="connection_rebuilt"')
        | _per_minute("lookups suspended", "lookup_faults_total", 'fault="breaker_opened"'),
        width=12,
    ),
    Panel(
        "Engines that have suspended lookups",
        "count:engines",
        "Such an engine restores nothing until its pool responds again.",
        _gauge("", "lookup_breaker_open"),
        width=12,
    ),
)

_TRANSFERS: Final = (
    Panel(
        "Loads",
        "count:/s",
        "A load fails if the pool evicts its KV after the lookup, if a block on the disk is "
        "damaged, or if a server stops.",
        _rate("started", "transfers_started_total", 'kind="load"')
        | _rate("succeeded", "transfers_total", 'kind="load"', 'outcome="settled"')
        | _rate("failed", "transfers_total", 'kind="load"', 'outcome="failed"')
        | _rate("failed before any copy", "loads_not_attempted_total"),
    ),
    Panel(
        "Time of a load",
        "s",
        "A load helps only if it takes less time than the prefill of its tokens would.",
        _quantiles("load"),
    ),
    Panel(
        "Overlapped loads",
        "count:/s",
        "Loads that run beside a step or serve several requests. After a slow copy, umbp pauses "
        "the overlap for a while.",
        _rate("in the mode in_step", "loads_overlapped_total", 'kind="in_step"')
        | _rate("in the mode head_start", "loads_overlapped_total", 'kind="head_start"')
        | _rate("request ran before the end", "loads_arriving_total")
        | _rate("another request waited for it", "loads_shared_total")
        | _rate("paused the overlap", "overlap_pauses_total"),
    ),
    Panel(
        "Stores",
        "count:/s",
        "A store has succeeded when every rank has copied its KV.",
        _rate("started", "transfers_started_total", 'kind="store"')
        | _rate("succeeded", "transfers_total", 'kind="store"', 'outcome="settled"')
        | _rate("failed", "transfers_total", 'kind="store"', 'outcome="failed"'),
    ),
    Panel(
        "Time of a store",
        "s",
        "Requests usually do not wait for a store. One that takes `timeout_ms` counts as stalled.",
        _quantiles("store"),
    ),
    Panel(
        "Stores put off or given up",
        "count:/s",
        "A store counts again in each step that puts it off. If stores occupy too many GPU "
        "blocks, prefill is faster than umbp's stores: raise "
        "`transfer_threads`.",
        _rate("too many GPU blocks", "stores_declined_total", 'reason="pin_limit"')
        | _rate("too many transfers", "stores_declined_total", 'reason="lease_limit"')
        | _rate("a load may still fail", "stores_declined_total", 'reason="sync_load"')
        | _rate("Mamba state not needed", "stores_declined_total", 'reason="boundary"')
        | _rate("KV from before a reset", "stores_declined_total", 'reason="stale_epoch"')
        | _rate("after a failed load or a reset", "stores_declined_total", 'reason="barred"'),
    ),
    Panel(
        "Prefill time saved",
        "percentunit",
        "How long the restored tokens would have taken at each engine's highest prefill speed, as "
        "a share of the time that has passed.",
        {of_replica(): _time_saved()},
        width=24,
    ),
    Panel(
        "Tokens restored and stored",
        "count:tokens/s",
        "If umbp stores much and restores little, there is little prefix reuse, or the pool is "
        "too small.",
        _rate("restored from the pool", "restored_tokens_total", 'source!="disk"')
        | _rate("restored from the disk", "restored_tokens_total", 'source="disk"')
        | _rate("stored", "stored_tokens_total"),
        width=12,
    ),
    Panel(
        "Bytes copied",
        "binBps",
        "Near the limit of the links to the GPUs, loads and stores wait for each other.",
        _rate("loads", "transferred_bytes_total", 'kind="load"')
        | _rate("stores", "transferred_bytes_total", 'kind="store"'),
        width=12,
    ),
    Panel(
        "Running loads and stores",
        "count:transfers",
        "If a line does not come down, a copy hangs.",
        _gauge("loads", "open_transfers", 'kind="load"')
        | _gauge("stores", "open_transfers", 'kind="store"')
        | _gauge("both, counted once on each rank", "open_jobs"),
        width=12,
    ),
    Panel(
        "GPU blocks that loads and stores occupy",
        "count:blocks",
        "vLLM cannot reuse these blocks. If the line does not come down, a copy hangs.",
        _gauge("", "pinned_blocks"),
        width=12,
    ),
)

_POOL: Final = (
    Panel(
        "Prefill by cause",
        "count:tokens/s",
        "A larger pool would have restored the capacity misses. The cause is unknown after a "
        "failed lookup or load, and with `standalone` and `distributed`.",
        _rate("capacity misses", "prefill_tokens_total", 'cause="capacity"')
        | _rate("new text", "prefill_tokens_total", 'cause="other"')
        | _rate("unknown", "prefill_tokens_total", 'cause="unknown"'),
        width=24,
    ),
    Panel(
        "Size of the pool",
        "bytes",
        "Only `memory` and `shared` report what is in use. With `shared`, one engine reports for "
        "all.",
        _if_reported(
            "pool_capacity_bytes",
            _pool_size() | _gauge("in use", "pool_used_bytes"),
        ),
    ),
    Panel(
        "Blocks in the pool",
        "count:blocks",
        "A block counts once for each rank that has its own part of the KV.",
        _if_reported("pool_capacity_bytes", _gauge("", "pool_objects")),
    ),
    Panel(
        "Evictions",
        "count:blocks/s",
        "Blocks that have left host memory. A disk may still have them. MORI's backends do not "
        "report this.",
        _if_reported("pool_capacity_bytes", _rate("", "evicted_objects_total")),
    ),
    Panel(
        "Blocks that count as missing",
        "count:blocks",
        "After a failed load, lookups do not find its blocks for a while.",
        _gauge("", "quarantined_blocks"),
    ),
    Panel(
        "Resets",
        "count:/min",
        "After a reset, umbp ignores all earlier KV. Each engine that the reset reaches counts it.",
        _per_minute("", "resets_total"),
    ),
    Panel(
        "Groups of engines that resets keep apart",
        "count:groups",
        "The number of different values of the metric `epoch`. Equal engines of one pool should "
        "be one group, because groups do not find each other's KV. Select only such engines.",
        {"groups": f'count(count_values("epoch", {series("epoch")}))'},
    ),
)

_DISK: Final = (
    Panel(
        "State of the disks",
        "count:disks",
        "Each rank with its own pool counts. In this row, a store shows as a disk. The engine's "
        "log gives the cause of a fault.",
        _disk_states(),
        _NO_DISK,
        is_stacked=True,
    ),
    Panel(
        "Space on the disk",
        "bytes",
        "It is 0 while umbp cannot restore from the disk. With a store, each replica shows the "
        "space of all hosts, so do not add the lines up.",
        _disk_space("size", "disk_capacity_bytes") | _disk_space("in use", "disk_used_bytes"),
        _NO_DISK,
    ),
    Panel(
        "Blocks on the disk",
        "count:blocks",
        "A block counts once for each rank that has its own part of the KV.",
        _disk_blocks(),
        _NO_DISK,
    ),
    Panel(
        "Read rate",
        "binBps",
        "How fast the slowest rank reads from its disk or store, as umbp has last measured it. "
        "`umbp doctor --model` names the rate from which reading beats prefill.",
        {of_replica(): f"min by (instance, ReplicaId) ({_READ_RATE} > 0)"},
        "No disk, or no read yet",
    ),
    Panel(
        "Bytes written",
        "binBps",
        "Compare this with the writes that the drive is rated for.",
        _rate("", "disk_written_bytes_total"),
    ),
    Panel(
        "Blocks loaded or lost",
        "count:blocks/s",
        "If most blocks come from the disk, a larger pool makes loads faster. If many are not "
        "written, `disk_write_bytes_per_s` is too low, or the disk is too slow or too small.",
        _rate("loaded from the pool", "loaded_objects_total", 'source="host"')
        | _rate("loaded from the disk", "loaded_objects_total", 'source="disk"')
        | _rate("not written", "disk_skipped_objects_total")
        | _rate("evicted from the disk", "disk_evicted_objects_total")
        | _rate("damaged", "disk_damaged_objects_total"),
    ),
    Panel(
        "Tokens recomputed although the disk had them",
        "count:tokens/s",
        "vLLM recomputed these tokens because prefill was faster than reading them.",
        _rate("", "disk_skipped_tokens_total"),
    ),
)

_REQUESTS: Final = (
    Panel(
        "Requests by state",
        "count:requests",
        "A request that has ended counts until its last store has ended.",
        _gauge("waiting", "live_requests", 'state=~"queued|asking|answered"')
        | _gauge("loading", "live_requests", 'state="loading"')
        | _gauge("running", "live_requests", 'state="running"')
        | _gauge("preempted", "live_requests", 'state="preempted"')
        | _gauge("ended, and still storing", "live_requests", 'state="storing"'),
    ),
    Panel(
        "What requests wait for",
        "count:requests",
        "Requests wait for their turn behind one that waits for something else. If they wait for "
        "room, the GPU's KV cache or the batch is full.",
        _gauge("their turn", "live_requests", 'wait="turn"')
        | _gauge("cached conversations to pass", "live_requests", 'wait="lost_prefix"')
        | _gauge("room", "live_requests", 'wait=~"room|reserved|place|lora_slot"')
        | _gauge("a lookup", "live_requests", 'wait=~"lookup|lookup_again|lookup_limit"')
        | _gauge("a load", "live_requests", 'wait=~"load|shared_load|gpu_hit|other_load"')
        | _gauge("a store", "live_requests", 'wait="store"')
        | _gauge("the files of a LoRA adapter", "live_requests", 'wait="adapter"'),
    ),
    Panel(
        "Preemptions and delays",
        "count:/min",
        "If requests are preempted or held back, the GPU's KV cache is too small for this traffic.",
        _per_minute("requests preempted", "preemptions_total")
        | _per_minute("requests held back", "admissions_delayed_total")
        | _per_minute("requests set aside", "requests_set_aside_total")
        | _per_minute("lookups delayed", "lookups_delayed_total"),
    ),
)

_FAULTS: Final = (
    Panel(
        "Stalled loads and stores",
        "count:/min",
        "Usually the pool's server or another host hangs.",
        _per_minute("took too long", "stalls_total", 'reason="deadline"')
        | _per_minute("given up by a rank", "stalls_total", 'reason="unreachable_rank"'),
        width=6,
    ),
    Panel(
        "Failed internal checks",
        "count:/min",
        "vLLM has recomputed the prompt, so the output is correct. Please report the bug.",
        _per_minute("unexpected event", "faults_total", 'fault="event_refused"')
        | _per_minute("result of an ended transfer", "faults_total", 'fault="answer_unknown"')
        | _per_minute("request that vLLM forgot", "faults_total", 'fault="request_forgotten"'),
        width=6,
    ),
    Panel(
        "Blocks with a wrong checksum",
        "count:blocks/s",
        "Only for the backends `standalone` and `distributed`. It follows a stall or a faulty "
        "drive, and costs only a hit.",
        _rate("", "checksum_failures_total"),
        width=6,
    ),
    Panel(
        "Times that were not recorded",
        "count:/min",
        "The panels of times lack these lookups, loads and stores, because there were too many.",
        _per_minute("", "samples_dropped_total"),
        width=6,
    ),
)

_EVENTS: Final = (
    Panel(
        "Blocks in KV events",
        "count:blocks/s",
        "The lines stay at 0 unless vLLM publishes KV events.",
        _rate("stored", "kv_event_blocks_total", 'type="stored"')
        | _rate("removed", "kv_event_blocks_total", 'type="removed"')
        | _rate("removed although the pool has them", "kv_event_blocks_forgotten_total"),
        width=12,
    ),
    Panel(
        "Announced blocks",
        "count:blocks",
        "A router believes that the pool has these blocks.",
        _gauge("", "kv_event_blocks_announced"),
        "KV events are off",
        width=12,
    ),
)

_LAZY: Final = (
    Panel(
        "Blocks that vLLM is about to reuse",
        "count:blocks/s",
        "The lines stay at 0 unless `lazy_offload` is on or the pool is exclusive. If more blocks "
        "are left out than stored, turn that option off or enlarge the pool.",
        _rate("checked", "lazy_blocks_total", 'result="seen"')
        | _rate("stored", "lazy_blocks_total", 'result="stored"')
        | _rate("left out: too few free blocks", "lazy_blocks_total", 'result="left_no_room"')
        | _rate("left out: too many stores", "lazy_blocks_total", 'result="left_limit"'),
    ),
    Panel(
        "Tokens to be stored later",
        "count:tokens/s",
        "umbp stores their KV when vLLM is about to reuse their blocks.",
        _rate("", "deferred_tokens_total"),
    ),
    Panel(
        "Stores before a reuse",
        "count:/s",
        "There are none while all prompts stay on the GPU.",
        _rate("", "lazy_stores_started_total"),
    ),
)

FOLDED_ROWS: Final[Rows] = {
    "Lookups": _LOOKUPS,
    "Loads and stores": _TRANSFERS,
    "Pool": _POOL,
    "Disk": _DISK,
    "Requests": _REQUESTS,
    "Faults": _FAULTS,
    "KV events": _EVENTS,
    "Lazy offload": _LAZY,
}
