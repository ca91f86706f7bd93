# SPDX-License-Identifier: Apache-2.0
"""The faults that umbp's metrics show, each with its next step.

The engine, ``umbp status``, the dashboard and deploy/alerts.yml all take them from here.
"""

import enum
from collections.abc import Callable, Mapping
from typing import Final

import attrs

LATELY_S: Final = 300
"""How long a fault counts as present after it was last seen."""


@attrs.frozen
class Series:
    """A metric's name without the prefix, and values of its labels. ``|`` separates choices."""

    name: str
    labels: Mapping[str, str] = attrs.field(factory=dict, hash=False)

    @property
    def is_counter(self) -> bool:
        return self.name.endswith("_total")


@attrs.frozen(kw_only=True)
class Rule:
    """A fault holds if its counter has risen, or while its gauge is above 0.

    Attributes:
        name: That of the alert, and the label in metrics.
        among: If given, ``series`` must also have over ``share`` of the rise of these series.
        normal_s: For how long the gauge may be above 0 in a healthy engine.
        severity: That of the alert, or empty for a fault without one.
        alerts_after: How long the fault must last before its alert fires.
        alerts_for: How long the alert remembers a rise of the counter.
    """

    name: str
    series: Series
    summary: str
    next_step: str
    among: Series | None = None
    share: float = 0.0
    normal_s: float = 0.0
    severity: str = "ticket"
    alerts_after: str = ""
    alerts_for: str = f"{LATELY_S // 60}m"


class Fault(enum.Enum):
    """The faults, the worst first."""

    TRANSFER_STALLED = Rule(
        name="UmbpTransferStalled",
        series=Series("stalls_total"),
        summary="A copy of KV hangs, and may pin GPU blocks.",
        next_step="If the pool's server or MORI's master hangs, restart it. If the metric "
        "pinned_blocks does not fall within a few minutes, restart the engine. If the fault "
        "returns, check the GPU and its driver.",
        severity="page",
    )
    SERVER_SILENT = Rule(
        name="UmbpServerSilent",
        series=Series("lookup_faults_total", {"fault": "failed"}),
        summary="Lookups fail. The pool's server, the master or another host of the engine does "
        "not answer.",
        next_step="Check the network, or restart that server. The engine's log names it.",
        alerts_after="10m",
    )
    LOADS_FAIL = Rule(
        name="UmbpLoadsFail",
        series=Series("transfers_total", {"kind": "load", "outcome": "failed"}),
        among=Series("transfers_total", {"kind": "load"}),
        # A few loads fail in any full pool. One unreachable engine of twenty causes about 5 %.
        share=0.04,
        summary="Lookups find KV, but its loads keep failing.",
        next_step="Mend any fault of the disk, the store or the network first. Otherwise the pool "
        "evicts KV between a lookup and its load, so enlarge it.",
        alerts_after="10m",
    )
    STORES_FAIL = Rule(
        name="UmbpStoresFail",
        series=Series("transfers_total", {"kind": "store", "outcome": "failed"}),
        among=Series("transfers_total", {"kind": "store"}),
        share=0.5,
        summary="Most stores fail.",
        next_step="If lookups fail too, mend the pool's server. Otherwise the pool has no room "
        "for the running prompts, so enlarge it.",
        severity="",
    )
    LOOKUPS_EXPIRE = Rule(
        name="UmbpLookupsExpire",
        series=Series("lookups_total", {"result": "expired"}),
        summary="The pool answers too slowly.",
        next_step="A lookup that takes longer than lookup_timeout_ms is a miss. Look for an "
        "overloaded host or server.",
        alerts_after="10m",
    )
    QUEUE_HELD_UP = Rule(
        name="UmbpQueueHeldUp",
        series=Series("live_requests", {"wait": "adapter|lookup_limit|store"}),
        normal_s=10,
        summary="Requests keep waiting for umbp, and not for GPU memory.",
        next_step="Read the label wait of the metric live_requests. For adapter, check the file "
        "system of the LoRA adapters. For lookup_limit, look for an overloaded host or server. "
        "For store, enlarge the pool, or turn lazy_offload off.",
        alerts_after="10m",
    )
    DISK_FAULT = Rule(
        name="UmbpDiskFault",
        series=Series("disk_state", {"state": "stalled|failing|read_only|full|off"}),
        summary="The disk or the store has a fault. Host memory still works.",
        next_step="The engine's log gives the cause. Check the volume of disk_path, or the "
        "storage of store_url and the network, and the free space. Only the state off needs a "
        "restart.",
        alerts_after="10s",
    )
    DISK_DAMAGED = Rule(
        name="UmbpDiskDamaged",
        series=Series("disk_damaged_objects_total"),
        summary="The disk or the store has damaged blocks. umbp ignores them, so answers are "
        "correct.",
        next_step="A few are normal after a crash. Otherwise check the storage, and whether "
        "another program changes files in disk_path or store_url.",
        alerts_for="15m",
    )
    DISK_UNUSED = Rule(
        name="UmbpDiskUnused",
        series=Series("disk_state", {"state": "held|opening"}),
        summary="The disk or the store is not in use, because umbp still opens it, or another "
        "engine holds the disk.",
        next_step="In a rolling update, this ends when the old engine exits. Otherwise give each "
        "engine, or each pool of the backend shared, its own disk_path. For a store, run "
        "`umbp doctor`.",
        alerts_after="30m",
    )
    STORE_TOO_SLOW = Rule(
        name="UmbpStoreTooSlow",
        series=Series("disk_state", {"state": "too_slow"}),
        summary="The store reads far more slowly than the GPUs prefill, so umbp does not use it.",
        next_step="`umbp doctor --model` measures the store, and names the rate that it needs. "
        "Take faster storage or a faster network, or remove store_url. umbp uses the store again "
        "when it is fast enough.",
        alerts_after="30m",
    )
    DISK_BUDGET_SPENT = Rule(
        name="UmbpDiskBudgetSpent",
        series=Series("disk_state", {"state": "budget_spent"}),
        summary="The disk has used up its writes for a day, and takes no new KV.",
        next_step="Set disk_write_bytes_per_s if the drive can take more writes.",
        severity="",
    )
    BUG = Rule(
        name="UmbpBug",
        series=Series("faults_total"),
        summary="umbp, a backend or vLLM broke a rule. Please report it.",
        next_step="Answers are correct. Put the engine's log and the output of `umbp doctor` "
        "into your report.",
        alerts_for="15m",
    )

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.gauge = f"seen_{rule.name}"

    def holds(self, total: Callable[[Series], float]) -> bool:
        """``total`` gives the rise of counters, or the value of gauges."""
        among = total(self.rule.among) if self.rule.among else 0
        return total(self.rule.series) > self.rule.share * among
