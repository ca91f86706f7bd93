# SPDX-License-Identifier: Apache-2.0
"""Opens pools that have a disk."""

from pathlib import Path

from umbp.backends.memory import MemoryBackend, MemoryOptions, MemoryPool
from umbp.testing.conformance import PoolCase


def open_in(case: PoolCase, folder: Path) -> MemoryPool:
    options = MemoryOptions(
        capacity_bytes=case.capacity_bytes,
        queue_limit=case.queue_limit,
        transfer_threads=case.transfer_threads,
        disk_path=str(folder / "umbp"),
        disk_capacity_bytes=4 * case.capacity_bytes,
    )
    return MemoryBackend.open_worker(options, case.site)
