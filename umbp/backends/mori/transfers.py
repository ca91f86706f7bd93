# SPDX-License-Identifier: Apache-2.0
"""Moves the objects of a job between the GPU KV cache and MORI.

The KV of one block is in several ranges of memory. On an AMD GPU, MORI copies all ranges at once.
On an NVIDIA GPU, MORI copies the ranges one by one, which is slow. So on NVIDIA GPUs, umbp moves
objects through a small buffer in the GPU's memory, where each object is in one piece. Pools
that engines share always do so, because their checksums need it (``checksums``).
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import attrs

from umbp.backends.base import (
    Int64Array,
    JobResult,
    KVMemory,
    MemoryRegion,
    TransferJob,
    TransferOutcome,
    TransferPart,
)
from umbp.backends.block_access import BlockAccess
from umbp.backends.copying.layouts import check_parts
from umbp.backends.job_runner import AnnounceJob, TransferKind
from umbp.backends.mori.checksums import WrongObjects
from umbp.backends.mori.client import Moved
from umbp.backends.mori.columns import GroupColumns
from umbp.backends.mori.library import MoriLibrary, host_memory
from umbp.backends.mori.options import uses_bounce_buffer

logger = logging.getLogger(__name__)


class ObjectClient(Protocol):
    """The part of ``MoriClient`` that jobs use."""

    def names(self, keys: Sequence[bytes], object_bytes: int = 0) -> list[str]: ...

    def store(
        self, names: Sequence[str], columns: GroupColumns, block_ids: Int64Array
    ) -> Moved: ...

    def load(self, names: Sequence[str], columns: GroupColumns, block_ids: Int64Array) -> Moved: ...


@attrs.frozen
class GroupBatch:
    """Objects of one KV cache group, and their blocks in the GPU KV cache."""

    client: ObjectClient
    names: Sequence[str]
    part: TransferPart
    access: BlockAccess = attrs.Factory(BlockAccess)


class Transfers(Protocol):
    """Copies objects between the GPU KV cache and MORI. Does not check block ids. Thread-safe."""

    @property
    def regions(self) -> tuple[MemoryRegion, ...]:
        """The memory to register with MORI."""

    def share(
        self, require: Callable[[MemoryRegion], None], offer: Callable[[MemoryRegion], bool]
    ) -> None:
        """Gives a server memory: what transfers need by ``require``, and the rest by ``offer``.

        If ``offer`` returns False, transfers do without that memory.
        """

    def store(self, batches: Sequence[GroupBatch]) -> list[Moved]:
        """Stores only blocks that MORI lacks. The names must have no duplicates."""

    def load(
        self, batches: Sequence[GroupBatch], announce: AnnounceJob | None = None
    ) -> list[Moved]:
        """Copies objects into blocks, and returns when all bytes are in place.

        May call ``announce`` once, when no batch can fail any more but the device still copies.
        """


@attrs.frozen
class DirectTransfers:
    """Lets MORI copy directly from and to the GPU KV cache, without a buffer.

    It ignores ``GroupBatch.access``, so the blocks of its jobs must never be taken back.
    """

    _memory: KVMemory
    _columns: Mapping[int, GroupColumns]

    @property
    def regions(self) -> tuple[MemoryRegion, ...]:
        return self._memory.regions

    def share(
        self, require: Callable[[MemoryRegion], None], offer: Callable[[MemoryRegion], bool]
    ) -> None:
        for region in self.regions:
            require(region)

    def store(self, batches: Sequence[GroupBatch]) -> list[Moved]:
        return [
            one.client.store(one.names, self._columns[one.part.group_index], one.part.block_ids)
            for one in batches
        ]

    def load(
        self, batches: Sequence[GroupBatch], announce: AnnounceJob | None = None
    ) -> list[Moved]:
        return [
            one.client.load(one.names, self._columns[one.part.group_index], one.part.block_ids)
            for one in batches
        ]


def open_transfers(
    memory: KVMemory,
    columns: Mapping[int, GroupColumns],
    library: MoriLibrary,
    *,
    device_staging: bool | None,
    thread_count: int,
) -> Transfers:
    """Returns ``BouncedTransfers`` if KV must go through a buffer, else ``DirectTransfers``."""
    if not uses_bounce_buffer(device_staging, library, memory):
        return DirectTransfers(memory, columns)
    # This imports torch. umbp's own modules load without it.
    from umbp.backends.mori.bounced import BouncedTransfers

    return BouncedTransfers(memory, thread_count, host_memory)


def open_checked_transfers(
    memory: KVMemory,
    wrong: WrongObjects,
    *,
    reaches_device: bool,
    device_staging: bool | None,
    thread_count: int,
) -> Transfers:
    """Returns ``BouncedTransfers`` that add and check checksums, whatever ``device_staging`` is."""
    if device_staging is False:
        logger.warning(
            "option device_staging is false, but this backend needs bounce buffers to check each "
            "block; remove the option"
        )
    from umbp.backends.mori.bounced import BouncedTransfers

    return BouncedTransfers(
        memory, thread_count, host_memory, reaches_device=reaches_device, wrong=wrong
    )


def move_job(  # noqa: PLR0913 - the last two are named
    kind: TransferKind,
    job: TransferJob,
    client: ObjectClient,
    columns: Mapping[int, GroupColumns],
    transfers: Transfers,
    *,
    access: BlockAccess,
    announce: AnnounceJob | None,
) -> JobResult:
    """Checks a job's block ids, then loads or stores its objects. Returns the job's result."""
    check_parts(job, {index: group.layout for index, group in columns.items()})
    sizes = [columns[part.group_index].object_bytes for part in job.parts]
    batches = [
        GroupBatch(client, client.names(part.keys, object_bytes), part, access)
        for part, object_bytes in zip(job.parts, sizes, strict=True)
    ]
    is_load = kind is TransferKind.LOAD
    results = transfers.load(batches, announce) if is_load else transfers.store(batches)
    bytes_moved = 0
    failed_keys: list[bytes] = []
    for part, object_bytes, moved in zip(job.parts, sizes, results, strict=True):
        bytes_moved += moved.object_count * object_bytes
        failed_keys.extend(part.keys[index] for index in moved.failed)
    if not failed_keys:
        return JobResult(job.job_id, TransferOutcome.DONE, bytes_moved)
    problem = "are missing" if is_load else "found no room"
    return JobResult(
        job.job_id,
        TransferOutcome.FAILED,
        bytes_moved,
        tuple(failed_keys),
        f"{len(failed_keys)} of {job.object_count} objects {problem}",
    )
