# SPDX-License-Identifier: Apache-2.0
"""The open panels. Each works with the default options, and sums the selected engines.

Under Ray, a counter of vLLM has no series before it rises, so queries put 0 in its place.
"""

from typing import Final

from dashboard.grafana import Panel, Rows
from dashboard.pool_size import VERDICTS, capacity_misses
from dashboard.queries import (
    STEP,
    by_replica,
    fault_condition,
    in_use,
    of_replica,
    rate,
    series,
    vllm_rate,
)
from umbp.connector.reporting.faults import LATELY_S, Fault
from umbp.connector.reporting.size_verdict import CAPACITY_SHARE_MAX

_DAY_S: Final = 24 * 3600
_LATELY: Final = f"{LATELY_S // 60}m"
_NO_REQUESTS: Final = "No requests"
_NO_POOL: Final = "No selected engine reports a pool"
_COLORS: Final = {"GPU": "blue", "pool": "green", "disk": "purple", "computed": "orange"}

_PAUSES: Final = {
    "seconds": "within 1 min",
    "minutes": "1 to 10 min",
    "tens_of_minutes": "10 to 60 min",
    "hours": "later",
}

_STATES: Final = {
    "OK": "green",
    "Pool does not respond": "red",
    "Too slow": "orange",
    "Stalled": "red",
    "Loads fail": "orange",
    "Most stores fail": "orange",
    "Fault": "red",
    "Damaged": "red",
    "Not in use": "orange",
    "Slow": "orange",
    "Not reported": "orange",
    "No disk": "text",
    "Report a bug": "red",
    "Write budget spent": "orange",
}


def _shares(window: str) -> dict[str, str]:
    def tokens(*labels: str) -> str:
        return f"sum({vllm_rate('prompt_tokens_by_source_total', *labels, window=window)})"

    def restored(*labels: str) -> str:
        return f"sum({rate('restored_tokens_total', *labels, window=window)})"

    # vLLM also counts other connectors, and umbp also counts what it restores after a preemption.
    external = tokens('source="external_kv_transfer"')
    of_prompts = f"clamp_max({external} / ({restored()} > 0), 1)"
    parts = {
        "GPU": tokens('source="local_cache_hit"'),
        "pool": restored('source!="disk"') + f" * {of_prompts}",
        "disk": restored('source="disk"') + f" * {of_prompts}",
        "computed": tokens('source="local_compute"'),
    }
    return {name: f"({part} or vector(0)) / ({tokens()} > 0)" for name, part in parts.items()}


def _hit_rate() -> str:
    restored, asked, on_gpu = (
        by_replica(vllm_rate(f"{name}_total"))
        for name in ("external_prefix_cache_hits", "prefix_cache_queries", "prefix_cache_hits")
    )
    return f"({restored} or 0 * {asked}) / (({asked} - {on_gpu} or {asked}) > 0)"


def _time_to_first_token(quantile: float) -> str:
    buckets = vllm_rate("time_to_first_token_seconds_bucket")
    return f"histogram_quantile({quantile}, sum by (le) ({buckets})) >= 0"


def _of_prompt_tokens(part: str, window: str) -> str:
    tokens = vllm_rate("prompt_tokens_by_source_total", window=window)
    return f"clamp_max({part} / (sum({tokens}) > 0), 1)"


def _pauses() -> dict[str, str]:
    rates = {
        legend: rate("returned_tokens_total", f'pause="{pause}"')
        for pause, legend in _PAUSES.items()
    }
    # An engine that does not see all requests of its pool takes much reuse for new text.
    unknown = rate("prefill_tokens_total", 'cause="unknown"')
    other = rate("prefill_tokens_total", 'cause="other"')
    is_blind = f"sum({unknown}) > sum({other})"
    return {
        legend: f"{_of_prompt_tokens(f'sum({one})', STEP)} unless ({is_blind})"
        for legend, one in rates.items()
    }


def _stay() -> str:
    """Little's law, for the tier that keeps KV longest. Without losses, it gives infinity."""

    def of_tier(tier: str, *losses: str) -> str:
        objects = f"sum({series(f'{tier}_objects')})"
        lost = " + ".join(f"sum({rate(one, window=_LATELY)})" for one in losses)
        exists = f"sum({series(f'{tier}_capacity_bytes')}) > 0"
        return f"(clamp_max(clamp_min({objects}, 1) / ({lost}), {_DAY_S}) and {exists})"

    pool = of_tier("pool", "evicted_objects_total")
    disk = of_tier("disk", "disk_evicted_objects_total", "disk_skipped_objects_total")
    is_busy = f"sum({rate('lookups_started_total', window=_LATELY)}) > 0"
    return f"({disk} > {pool} or {pool}) and {is_busy}"


def _state(conditions: dict[str, str]) -> str:
    """Returns the number of the first state whose condition finds something."""
    return " or ".join(
        f"vector({list(_STATES).index(state)}) and on () ({condition})"
        for state, condition in conditions.items()
    )


def _states() -> dict[str, str]:
    def has(fault: Fault) -> str:
        return fault_condition(fault.rule, _LATELY)

    runs = series("epoch")  # Ray keeps the counters of a replica that has ended.
    has_disk = series("restored_tokens_total", 'source="disk"')
    is_silent = has(Fault.SERVER_SILENT)
    unread, prefill = (
        f"sum({rate(name, window=_LATELY)})"
        for name in ("disk_skipped_tokens_total", "prefill_tokens_total")
    )
    reads_slowly = f"{unread} > {CAPACITY_SHARE_MAX} * {prefill}"
    slow = series("disk_state", 'state=~"slow"')
    lookups = {
        "Pool does not respond": f"{is_silent} or {series('lookup_breaker_open')} > 0",
        "Too slow": has(Fault.LOOKUPS_EXPIRE),
        "OK": runs,
    }
    transfers = {
        "Stalled": has(Fault.TRANSFER_STALLED),
        "Loads fail": has(Fault.LOADS_FAIL),
        "Most stores fail": has(Fault.STORES_FAIL),
        "OK": runs,
    }
    disks = {
        "Fault": has(Fault.DISK_FAULT),
        "Damaged": has(Fault.DISK_DAMAGED),
        "Not in use": has(Fault.DISK_UNUSED),
        "Too slow": has(Fault.STORE_TOO_SLOW),
        "Write budget spent": has(Fault.DISK_BUDGET_SPENT),
        "Slow": f"max_over_time({slow}[{_LATELY}]) > 0 or {reads_slowly}",
        "OK": series("disk_state", 'state="ok"') + " > 0",
        "Not reported": f"{series('disk_state')} or ({has_disk} and on () {runs})",
        "No disk": runs,
    }
    return {
        "lookups": _state(lookups),
        "loads and stores": _state(transfers),
        "disk": _state(disks),
        "internal checks": _state({"Report a bug": has(Fault.BUG), "OK": runs}),
    }


def _failures() -> dict[str, str]:
    rates = {
        "failed lookups": rate("lookup_faults_total", 'fault="failed"'),
        "lookups that took too long": rate("lookups_total", 'result="expired"'),
        "failed loads": rate("transfers_total", 'kind="load"', 'outcome="failed"'),
        "failed stores": rate("transfers_total", 'kind="store"', 'outcome="failed"'),
        "stalled loads and stores": rate("stalls_total"),
        "failed internal checks": rate("faults_total"),
    }
    return {legend: f"60 * sum({one})" for legend, one in rates.items()}


FIRST_SCREEN: Final[Rows] = {
    "Does umbp help?": (
        Panel(
            "Prompt tokens by source",
            "percentunit",
            "Where the KV of all prompt tokens in the selected time came from. Without umbp, vLLM "
            "would have prefilled the shares of the pool and the disk, too. If the sum stays below "
            "100 %, another connector has loaded the rest.",
            _shares("$__range"),
            _NO_REQUESTS,
            is_stat=True,
            colors=_COLORS,
        ),
        Panel(
            "Prompt tokens over time",
            "percentunit",
            "The same shares at each moment. If the pool's share stays near 0, either the GPU "
            "alone holds the working set, or the pool evicts prefixes before they are reused, or "
            "requests reach an engine with another pool.",
            _shares(STEP),
            _NO_REQUESTS,
            width=6,
            is_stacked=True,
            colors=_COLORS,
        ),
        Panel(
            "Hit rate",
            "percentunit",
            "Of the prompt tokens that were not on the GPU, the share that was restored. Each "
            "replica has a line. New text is always a miss, so the rate does not reach 100 %.",
            {of_replica(): _hit_rate()},
            _NO_REQUESTS,
            width=5,
        ),
        Panel(
            "Time to first token",
            "s",
            "TTFT as vLLM measures it, with the time in the queue. It should fall when the hit "
            "rate rises. If it does not, look at the times of lookups and loads in the rows below.",
            {"median": _time_to_first_token(0.5), "99th percentile": _time_to_first_token(0.99)},
            _NO_REQUESTS,
            width=5,
        ),
    ),
    "Is the pool large enough?": (
        Panel(
            "Capacity misses",
            "percentunit",
            "The share of prefill tokens that a larger pool would have restored, in each engine's "
            f"last hour of traffic. Above {100 * CAPACITY_SHARE_MAX:.0f} %, the verdict names the "
            "cause. The engines make it, so the selected time does not change it, and it is "
            "missing for an umbp before 0.15. `umbp status` shows the same verdict with the next "
            'step. "Prefill by cause" in the row "Pool" shows earlier times.',
            capacity_misses(),
            _NO_REQUESTS,
            width=6,
            is_stat=True,
            words=VERDICTS,
        ),
        Panel(
            "Reuse intervals",
            "percentunit",
            "The share of prompt tokens that reuse an earlier prefix, by the time since its last "
            "use. Hits and misses both count. The pool must keep KV for longer than that. The "
            "panel is empty with `standalone` and `distributed`, because an engine does not see "
            "the requests of the others.",
            _pauses(),
            "No requests, or not known",
            is_stacked=True,
        ),
        Panel(
            "How long the pool keeps KV",
            "s",
            "How long a block stays in the pool or on its disk on average, if traffic goes on as "
            "in the last 5 minutes. The GPU may keep KV for longer. Only the backends `memory` and "
            "`shared` report this.",
            {"on average": _stay()},
            "No requests, or no report",
            width=5,
            is_stat=True,
            words={_DAY_S: ("Hardly any evictions", "text")},
        ),
        Panel(
            "Pool in use",
            "percentunit",
            "A full pool or disk is normal, because it evicts KV only to make room. One that never "
            "fills could be smaller. A store shows as the disk. "
            "Only the backends `memory` and `shared` report this. With `shared`, "
            "one engine reports for all, so select all instances and engines.",
            {tier: in_use(tier) for tier in ("pool", "disk")},
            _NO_POOL,
            width=5,
            colors=_COLORS,
        ),
    ),
    "Is anything broken?": (
        Panel(
            "State",
            "none",
            "The worst state of any selected engine in the last 5 minutes. A disk's fault shows "
            'only while it lasts. The disk is "Not in use" while it opens or another engine has '
            'it, and "Not reported" while the server of `shared` is down or the engine that '
            "reports for all is not selected. A store shows as the disk, and umbp does not use "
            'one that is "Too slow". This panel does not notice an engine that has exited.',
            _states(),
            "No engine reports",
            is_stat=True,
            words=dict(enumerate(_STATES.items())),
        ),
        Panel(
            "Failures",
            "count:/min",
            "A failure costs a hit, and vLLM then recomputes the KV. A few loads fail in any full "
            "pool. All other lines should stay at 0.",
            _failures(),
            "No engine reports",
            width=16,
        ),
    ),
}
