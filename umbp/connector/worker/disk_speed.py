# SPDX-License-Identifier: Apache-2.0
"""Tells the scheduler how long this rank's disk takes for a block."""

from collections.abc import Callable, Mapping

import attrs

from umbp.backends.base import DISK_READ_RATE, PoolStats
from umbp.connector.metadata import DiskSpeed, WorkerMetadata


@attrs.define(eq=False)
class DiskSpeedWatch:
    """``block_bytes`` has, for each group, what the rank's pool reads for one block."""

    _rank: int
    _block_bytes: Mapping[int, int]
    _stats: Callable[[], PoolStats]
    _told: int = attrs.field(default=0, init=False)

    def completed(self, answers: WorkerMetadata | None) -> WorkerMetadata | None:
        """Adds the disk's speed to a step's answers, if a read has measured it again."""
        bytes_per_s = self._stats().disk.get(DISK_READ_RATE, 0)
        if bytes_per_s in (0, self._told):
            return answers
        self._told = bytes_per_s
        block_s = {group: size / bytes_per_s for group, size in self._block_bytes.items()}
        return attrs.evolve(answers or WorkerMetadata([]), disks=(DiskSpeed(self._rank, block_s),))
