# SPDX-License-Identifier: Apache-2.0
"""The verdict on a pool's size. It needs evidence for each answer, and is otherwise unknown.

Each engine judges its own recent traffic, and reports the verdict with a *weight*: the tokens by
which its misses are above or below ``CAPACITY_SHARE_MAX``. For several engines, the verdict with
the largest sum of weights holds. So they are judged as if one engine had served all their traffic.
"""

import enum
import math
from collections.abc import Mapping
from typing import Final

import attrs

CAPACITY_SHARE_MAX: Final = 0.05
"""The share of the prefill with the cause ``capacity`` above which a pool is too small."""

FULL_SHARE: Final = 0.5
"""The used share of a pool from which it counts as full.

A pool that holds only a part of one prompt evicts nothing, but is at least this full.
"""

_BLAMED_SHARE: Final = 0.5
"""A disk's speed is named if it explains this share of the capacity misses."""

TOKEN_WEIGHT: Final = 10_000
"""The weight of one token. Smaller weights say whether any engine has seen reuse."""

FIND_MISSES: Final = (
    "If prompts should begin alike, they may differ early, as in a time or an id, or the routing "
    "may send the turns of a conversation to engines with other pools. To find out, set the "
    "options report_dir and explain_lookups, and run `umbp explain` on the reports of all engines."
)


class SizeVerdict(enum.Enum):
    """The verdicts, each with its words and the next step. The name in lower case is its label."""

    DISK_READS_SLOWLY = (
        "Disk reads too slowly",
        "vLLM recomputes KV that the disk or the store would read too late. Take a faster one, or "
        "enlarge the pool.",
    )
    WRITE_BUDGET_SPENT = (
        "Write budget spent",
        "The disk takes no new KV. Set disk_write_bytes_per_s if the drive can take more writes, "
        "and otherwise enlarge the volume or the pool.",
    )
    DISK_FALLS_BEHIND = (
        "Disk falls behind",
        "KV leaves the pool before umbp has written it, so a larger disk or store would not help. "
        "Raise disk_write_bytes_per_s if the drive can take more writes, or take a faster store, "
        "and otherwise enlarge the pool.",
    )
    TOO_SMALL = (
        "Too small",
        "Enlarge the disk or store, or the pool if you have neither. `umbp size` says by how much.",
    )
    LARGE_ENOUGH = ("Large enough", "")
    NO_PREFIX_REUSE = (
        "No prefix reuse",
        f"No prompt has begun like one that this pool has stored. {FIND_MISSES}",
    )
    UNKNOWN = (
        "Unknown",
        "umbp cannot tell with the backends standalone and distributed, after a fault, after a "
        "restart with a full disk, or while it stores nothing or looks nothing up. "
        "Run `umbp size --config` on a log of your requests.",
    )

    def __init__(self, words: str, next_step: str) -> None:
        self.words, self.next_step = words, next_step
        self.label = self.name.lower()
        self.gauge = f"size_{self.label}"

    @property
    def costs_hits(self) -> bool:
        """Whether the pool or its disk is the reason for many misses."""
        return self not in (self.LARGE_ENOUGH, self.NO_PREFIX_REUSE, self.UNKNOWN)


@attrs.frozen(kw_only=True)
class DiskEvidence:
    """What a pool's disk or store has done lately.

    Attributes:
        has_room: It has been at most half full, and has evicted nothing.
        was_too_slow: It is a store that umbp has stopped using, so it shows no unread tokens.
        unread_tokens: Tokens that it had, but that were faster to prefill.
        unwritten_objects: Objects that have left the pool without reaching it.
    """

    had_fault: bool = False
    has_room: bool = False
    was_slow: bool = False
    was_too_slow: bool = False
    spent_budget: bool = False
    restored_tokens: int = 0
    unread_tokens: int = 0
    unwritten_objects: int = 0
    evicted_objects: int = 0


@attrs.frozen(kw_only=True)
class Evidence:
    """An engine's recent prefill tokens by their cause, and what its pool has done meanwhile."""

    capacity: int
    other: int
    unknown: int
    has_reuse: bool
    has_filled: bool
    disk: DiskEvidence = DiskEvidence()


def judge(seen: Evidence) -> dict[SizeVerdict, int]:
    """Returns a weight for some verdicts. The largest is that of the engine's own verdict."""
    if not (prefill := seen.capacity + seen.other + seen.unknown):
        return {}
    allowed, doubtful = CAPACITY_SHARE_MAX * prefill, seen.capacity + seen.unknown
    enough = SizeVerdict.LARGE_ENOUGH
    if seen.capacity > allowed and (cause := _cause_of_misses(seen)):
        verdict, weight = cause, seen.capacity - allowed
    elif doubtful > allowed:
        verdict, weight = SizeVerdict.UNKNOWN, doubtful - allowed
    else:
        verdict, weight = enough, allowed - doubtful
    weights = {enough: 0, verdict: TOKEN_WEIGHT * (math.floor(weight) + 1)}
    # "No prefix reuse" outweighs "Large enough" by so little that one engine with reuse ends it.
    if seen.has_reuse:
        weights[enough] += TOKEN_WEIGHT // 2
    elif verdict is enough:
        weights[SizeVerdict.NO_PREFIX_REUSE] = weights[enough] + 1
    return weights


def _cause_of_misses(seen: Evidence) -> SizeVerdict | None:
    disk = seen.disk
    if disk.had_fault:
        return None
    if disk.was_too_slow or disk.unread_tokens > _BLAMED_SHARE * seen.capacity:
        return SizeVerdict.DISK_READS_SLOWLY
    if disk.spent_budget:
        return SizeVerdict.WRITE_BUDGET_SPENT
    if _writes_cost_hits(disk, seen.capacity):
        return SizeVerdict.DISK_FALLS_BEHIND
    return SizeVerdict.TOO_SMALL if seen.has_filled and not disk.has_room else None


def _writes_cost_hits(disk: DiskEvidence, missed_tokens: int) -> bool:
    """A disk that has evicted nothing has lost KV only by skipping it.

    A full disk also counts as skipped what it has evicted before host memory did. So it must have
    been slow, and the skipped share of its losses must explain the missed share of its restores.
    """
    if not disk.evicted_objects:
        return disk.unwritten_objects > 0
    skipped = disk.unwritten_objects / (disk.unwritten_objects + disk.evicted_objects)
    missed = missed_tokens / (missed_tokens + disk.restored_tokens)
    return disk.was_slow and skipped > _BLAMED_SHARE * missed


def verdict_of(gauges: Mapping[str, float]) -> SizeVerdict | None:
    """Returns the verdict in the gauges of one engine, or in their sums over several engines."""
    heaviest = max(SizeVerdict, key=lambda verdict: gauges.get(verdict.gauge, 0))
    return heaviest if gauges.get(heaviest.gauge, 0) > 0 else None
