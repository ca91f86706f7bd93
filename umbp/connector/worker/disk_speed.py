# SPDX-License-Identifier: Apache-2.0
"""Tells the scheduler how long this rank's disk takes for a block, and whether it keeps up."""

from collections.abc import Callable, Mapping

import attrs

from umbp.backends.base import DISK_READ_RATE, DISK_RELIABLE_BYTES, PoolStats
from umbp.backends.records import DISK_PREFILL_RATE
from umbp.connector.metadata import DiskSpeed, WorkerMetadata


@attrs.define(eq=False)
class DiskSpeedWatch:
    """Reports the read speed and the size of a rank's disk to the scheduler, when they change.

    ``block_bytes`` has, for each group, the bytes that the rank's pool reads for one block.
    """

    _rank: int
    _block_bytes: Mapping[int, int]
    _stats: Callable[[], PoolStats]
    _told: tuple[int, int, bool, int] = attrs.field(default=(0, -1, True, 0), init=False)

    def at_start(self) -> DiskSpeed:
        """Returns the first report. Lookups begin before the first step."""
        return self._speed(stats := self._stats(), self._figures(stats))

    def completed(self, reply: WorkerMetadata | None) -> WorkerMetadata | None:
        """Returns a step's ``reply``, with a ``DiskSpeed`` if the disk's figures have changed."""
        if (figures := self._figures(stats := self._stats())) == self._told:
            return reply
        self._told = figures
        return attrs.evolve(reply or WorkerMetadata([]), disks=(self._speed(stats, figures),))

    def _figures(self, stats: PoolStats) -> tuple[int, int, bool, int]:
        return (
            stats.disk.get(DISK_READ_RATE) or self._told[0],
            stats.disk.get(DISK_RELIABLE_BYTES, 0),
            _is_readable(stats),
            stats.disk.get(DISK_PREFILL_RATE, 0),
        )

    def _speed(self, stats: PoolStats, figures: tuple[int, int, bool, int]) -> DiskSpeed:
        bytes_per_s, reliable_bytes, is_readable, tokens_per_s = figures
        sizes = dict(self._block_bytes)
        block_s = {group: size / bytes_per_s for group, size in sizes.items() if bytes_per_s}
        size_ratio = reliable_bytes / max(1, stats.capacity_bytes)
        return DiskSpeed(self._rank, block_s, size_ratio, is_readable, sizes, tokens_per_s)


def _is_readable(stats: PoolStats) -> bool:
    return stats.disk.get("disk_capacity_bytes") != 0
