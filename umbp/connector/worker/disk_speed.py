# SPDX-License-Identifier: Apache-2.0
"""Tells the scheduler how long this rank's disk takes for a block, and whether it keeps up."""

from collections.abc import Callable, Mapping

import attrs

from umbp.backends.base import DISK_READ_RATE, DISK_RELIABLE_BYTES, PoolStats
from umbp.connector.metadata import DiskSpeed, WorkerMetadata


@attrs.define(eq=False)
class DiskSpeedWatch:
    """Reports the read speed and the size of a rank's disk to the scheduler, when they change.

    ``block_bytes`` has, for each group, the bytes that the rank's pool reads for one block.
    """

    _rank: int
    _block_bytes: Mapping[int, int]
    _stats: Callable[[], PoolStats]
    _told: tuple[int, int, bool] = attrs.field(default=(0, -1, True), init=False)

    def if_unreadable(self) -> tuple[DiskSpeed, ...]:
        """Returns a report if lookups cannot see the disk now. They begin before the first step."""
        return () if _is_readable(self._stats()) else (DiskSpeed(self._rank, {}, 0.0, False),)

    def completed(self, reply: WorkerMetadata | None) -> WorkerMetadata | None:
        """Returns a step's ``reply``, with a ``DiskSpeed`` if the disk's figures have changed."""
        stats = self._stats()
        bytes_per_s = stats.disk.get(DISK_READ_RATE) or self._told[0]
        reliable_bytes = stats.disk.get(DISK_RELIABLE_BYTES, 0)
        is_readable = _is_readable(stats)
        if (bytes_per_s, reliable_bytes, is_readable) == self._told:
            return reply
        self._told = bytes_per_s, reliable_bytes, is_readable
        sizes = self._block_bytes if bytes_per_s else {}
        block_s = {group: size / bytes_per_s for group, size in sizes.items()}
        size_ratio = reliable_bytes / max(1, stats.capacity_bytes)
        speed = DiskSpeed(self._rank, block_s, size_ratio, is_readable)
        return attrs.evolve(reply or WorkerMetadata([]), disks=(speed,))


def _is_readable(stats: PoolStats) -> bool:
    return stats.disk.get("disk_capacity_bytes") != 0
