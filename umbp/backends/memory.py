# SPDX-License-Identifier: Apache-2.0
"""The ``memory`` backend keeps objects in host memory, and also on disk if ``disk_path`` is set.

It needs only PyTorch, so it runs wherever vLLM runs. It is also the reference implementation of the
contract in ``umbp.backends.base``.
"""

import importlib.util
import logging
import time
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar, Final, cast

import attrs
import numpy as np

from umbp.backends.base import (
    BACKEND_API,
    Backend,
    HostSite,
    Int64Array,
    JobResult,
    KVMemory,
    ObjectLayout,
    PoolStats,
    TransferJob,
    TransferOutcome,
    TransferPart,
    WorkerSite,
)
from umbp.backends.copying.host import Copier, HostCopier
from umbp.backends.copying.layouts import check_parts, cut
from umbp.backends.host.options import PoolOptions, dedup_option
from umbp.backends.job_runner import JobLanes, JobPool, JobQueue, JobRunner, TransferKind
from umbp.backends.lookup.sockets import claim
from umbp.backends.pool.arena import DEFAULT_ALIGNMENT_BYTES, Arena
from umbp.backends.pool.disk import DiskTier
from umbp.backends.pool.object_files import PAGE_BYTES, ObjectFiles
from umbp.backends.pool.object_index import PROTECTED_SHARE_MAX, ObjectIndex
from umbp.backends.pool.one_pool import Guest, Owner, find_memory
from umbp.backends.shared_epoch import SharedEpoch
from umbp.errors import BackendError, BackendUnavailable, ConfigError
from umbp.options import format_size, option
from umbp.private_files import private_directory

logger = logging.getLogger(__name__)

_DISK_LOADS: Final = 2
"""How many loads from disk run at the same time. Loads from host memory do not wait for them."""

_DISK_PIECES: Final = 8
"""Loads from disk have pieces of up to 1/8 of the pool. So a load may be larger than the pool."""

_DISK_ADVICE: Final = "set option disk_path to a directory that umbp may make for itself alone"


@attrs.frozen(kw_only=True)
class MemoryOptions(PoolOptions):
    """Options of the ``memory`` backend."""

    dedup_tp_replicated_kv: bool = dedup_option()
    disk_path: str = option(
        "",
        help="Directory for objects that outlast host memory and the engine. Only this user may "
        "have access to it. Empty: umbp uses no disk.",
        unit="path",
    )
    disk_capacity_bytes: int | None = option(
        None,
        help="Disk space for objects, summed over all ranks. Required with disk_path.",
        unit="bytes",
        minimum=1,
    )
    disk_write_bytes_per_s: int = option(
        1 << 30,
        help="Writes at most this much to disk per second, summed over all ranks.",
        unit="bytes",
        minimum=1,
    )

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        if self.disk_path and self.disk_capacity_bytes is None:
            raise ConfigError(
                f"option disk_path is {self.disk_path!r} and needs option disk_capacity_bytes; set "
                'it to a size such as "500GiB"'
            )
        if self.disk_capacity_bytes is not None and not self.disk_path:
            raise ConfigError(
                f"option disk_capacity_bytes is {format_size(self.disk_capacity_bytes)} and needs "
                "option disk_path; set it to a directory"
            )


class MemoryPool(JobPool):
    """Keeps objects in host memory. ``ObjectIndex`` decides which of them to evict."""

    _alignment_bytes: ClassVar[int] = DEFAULT_ALIGNMENT_BYTES
    _protected_share_max: ClassVar[float] = PROTECTED_SHARE_MAX

    def __init__(self, options: PoolOptions, site: WorkerSite) -> None:
        super().__init__(self._open_runner(options, site))
        from umbp.backends.host.buffer import open_buffer  # Imports torch.

        self._capacity_bytes = options.resolve_capacity_bytes(site.rank_count)
        if site.pool_socket:
            self._capacity_bytes *= site.rank_count
        self._transfer_threads = options.transfer_threads
        self._arena = Arena(self._capacity_bytes, self._alignment_bytes)
        self._index = ObjectIndex(self._arena, self._protected_share_max)
        self._owner: Owner | None = None
        file, is_guest = None, bool(site.pool_socket and site.rank)
        if site.pool_socket and is_guest:
            file = find_memory(site.pool_socket)
            self._index = cast(ObjectIndex, Guest(site.pool_socket, "index"))
        elif site.pool_socket:
            self._claim = claim(site.pool_socket)
            self._owner = Owner(site.pool_socket, self._capacity_bytes, index=self._index)
            file = Path(self._owner.memory_file())
        self._buffer = open_buffer(
            self._capacity_bytes,
            numa_node=options.numa_node,
            prefault=options.prefault and not is_guest,
            device_type=site.device_type,
            device_index=site.device_index,
            file=file,
        )
        self._layouts: dict[int, ObjectLayout] = {}
        self._copier: Copier | None = None

    def _open_runner(self, options: PoolOptions, site: WorkerSite) -> JobQueue:
        return JobLanes.by_kind(
            self._run,
            thread_count=options.transfer_threads,
            queue_limit=options.queue_limit,
            timeout_ms=site.transfer_timeout_ms,
            name=f"umbp-memory-{site.rank}",
        )

    def register(self, memory: KVMemory) -> None:
        if self._copier is not None:
            raise BackendError("KV memory is already registered")
        if self._buffer is None:
            raise BackendError("the pool is closed")
        device_types = {region.device_type for region in memory.regions}
        if len(device_types) != 1:
            raise BackendError(f"KV memory must be on one device type, got {sorted(device_types)}")
        for layout in memory.layouts:
            if self._arena.rounded(layout.object_bytes) > self._capacity_bytes:
                raise BackendError(
                    f"a pool of {format_size(self._capacity_bytes)} per rank cannot hold one KV "
                    f"block, {format_size(layout.object_bytes, round_up=True)}; raise option "
                    "total_capacity_bytes or capacity_bytes"
                )
        if device_types == {"cpu"}:
            self._copier = HostCopier(memory, self._buffer)
        else:
            from umbp.backends.copying.device import DeviceCopier  # Imports torch.

            self._copier = DeviceCopier(memory, self._buffer, 2 * self._transfer_threads)
        self._layouts = {layout.group_index: layout for layout in memory.layouts}

    def unregister(self) -> None:
        self._copier = None

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return self._index.contains(keys)

    def take_evictions(self) -> list[bytes]:
        return self._index.take_evictions()

    def stats(self) -> PoolStats:
        return self._index.stats()

    def close(self, timeout_s: float) -> None:
        if not self._end_threads(timeout_s):
            logger.warning("a transfer still runs; its pool memory stays allocated")
            return
        if self._owner is not None:
            self._owner.close()
            self._claim.release()
        self._index.clear()
        self._copier = None
        self._buffer = None

    def _end_threads(self, timeout_s: float) -> bool:
        """Ends the pool's threads. Returns whether the pool's memory can now be freed."""
        return self._runner.close(timeout_s)

    def _run(self, kind: TransferKind, job: TransferJob) -> JobResult:
        """Executes one job, on a thread of the runner."""
        copier = self._checked(job)
        return self._load(copier, job) if kind is TransferKind.LOAD else self._store(copier, job)

    def _checked(self, job: TransferJob) -> Copier:
        """Returns the copier. Raises an error if a block of the job is not in KV memory."""
        if self._copier is None:
            raise BackendError("no KV memory is registered")
        check_parts(job, self._layouts)
        return self._copier

    def _load(self, copier: Copier, job: TransferJob) -> JobResult:
        keys = [key for part in job.parts for key in part.keys]
        sizes = [
            self._layouts[part.group_index].object_bytes for part in job.parts for _ in part.keys
        ]
        pins = self._index.pin(keys, sizes)
        if pins.missing_keys:
            return JobResult(
                job.job_id,
                TransferOutcome.FAILED,
                failed_keys=pins.missing_keys,
                reason=f"{len(pins.missing_keys)} of {len(keys)} objects are missing",
            )
        begin = 0
        try:
            for part in job.parts:
                offsets = pins.offsets[begin : begin + len(part.keys)]
                copier.load(part.group_index, part.block_ids, offsets, self._announce(job))
                begin += len(part.keys)
        finally:
            self._index.unpin(pins)
        return JobResult(job.job_id, TransferOutcome.DONE, bytes_moved=sum(sizes))

    def _store(self, copier: Copier, job: TransferJob) -> JobResult:
        rejected: list[bytes] = []
        bytes_moved = 0
        for part in job.parts:
            object_bytes = self._layouts[part.group_index].object_bytes
            room = self._index.reserve(part.keys, object_bytes)
            try:
                copier.store(part.group_index, part.block_ids[room.positions], room.offsets)
            except BaseException:
                self._index.abandon(room)
                raise
            self._index.publish(room)
            bytes_moved += object_bytes * len(room.keys)
            rejected.extend(room.rejected_keys)
        if not rejected:
            return JobResult(job.job_id, TransferOutcome.DONE, bytes_moved=bytes_moved)
        return JobResult(
            job.job_id,
            TransferOutcome.FAILED,
            bytes_moved=bytes_moved,
            failed_keys=tuple(rejected),
            reason=f"no room for {len(rejected)} of {job.object_count} objects: all is in use",
        )


class DiskPool(MemoryPool):
    """A ``MemoryPool`` that also writes objects to disk, and can load them from there."""

    _alignment_bytes = PAGE_BYTES
    _protected_share_max = 0.0  # New objects need the room until they are written to disk.

    def __init__(self, options: MemoryOptions, site: WorkerSite) -> None:
        ranks, rank = (1, 0) if site.pool_socket else (site.rank_count, site.rank)
        folder = Path(options.disk_path) / f"dp{site.dp_index}-rank{rank}"
        for path in (folder.parent, folder):
            private_directory(path, what="directory", advice=_DISK_ADVICE)
        super().__init__(options, site)
        # A load must give up before the runner considers it stalled. That would end the engine.
        self._load_timeout_s = site.transfer_timeout_ms / 2000
        self._disk_capacity_bytes = (options.disk_capacity_bytes or 0) // ranks
        if site.pool_socket and site.rank:
            self._disk = cast(DiskTier, Guest(site.pool_socket, "disk"))
            return
        self._disk = DiskTier(
            ObjectFiles(folder, self._disk_capacity_bytes),
            self._index,
            memoryview(self._buffer.numpy()),
            options.disk_write_bytes_per_s / ranks,
        )
        if self._owner is not None:
            self._owner.served["disk"] = self._disk

    def _open_runner(self, options: PoolOptions, site: WorkerSite) -> JobQueue:
        from_disk = JobRunner(
            self._run_from_disk,
            thread_count=_DISK_LOADS,
            queue_limit=options.queue_limit,
            timeout_ms=site.transfer_timeout_ms,
            name=f"umbp-disk-load-{site.rank}",
        )
        return JobLanes([super()._open_runner(options, site), from_disk], self._choose_lane)

    def _choose_lane(self, kind: TransferKind, job: TransferJob) -> int:
        """Returns the index of the runner: 1 for loads that need the disk, 0 for all other jobs."""
        return int(
            kind is TransferKind.LOAD
            and not all(all(self._index.contains(part.keys)) for part in job.parts)
        )

    def register(self, memory: KVMemory) -> None:
        largest = max(layout.object_bytes for layout in memory.layouts)
        if self._arena.rounded(largest) > self._disk_capacity_bytes:
            share = format_size(self._disk_capacity_bytes)
            raise ConfigError(
                f"option disk_capacity_bytes gives each rank {share}, less than one KV block, "
                f"{format_size(largest, round_up=True)}; raise it"
            )
        super().register(memory)

    def unregister(self) -> None:
        super().unregister()
        # vLLM may now change the weights, and engines that start later must not find the new KV.
        self._disk.is_read_only = True

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        in_memory = self._index.contains(keys)
        if all(in_memory):
            return in_memory
        return [
            one or other for one, other in zip(in_memory, self._disk.contains(keys), strict=True)
        ]

    def take_evictions(self) -> list[bytes]:
        gone = self._index.take_evictions() + self._disk.take_evictions()
        # An object may be gone from host memory and still be on disk, or the other way round.
        present = self.contains(gone) if gone else []
        return [key for key, is_there in zip(gone, present, strict=True) if not is_there]

    def stats(self) -> PoolStats:
        return attrs.evolve(self._index.stats(), disk=self._disk.counts())

    def _end_threads(self, timeout_s: float) -> bool:
        give_up_s = time.monotonic() + timeout_s
        has_ended = super()._end_threads(timeout_s)
        return self._disk.close(max(0.0, give_up_s - time.monotonic())) and has_ended

    def _load(self, copier: Copier, job: TransferJob) -> JobResult:
        result = super()._load(copier, job)
        if result.outcome is TransferOutcome.DONE:
            self._disk.count("objects_from_host", job.object_count)
            self._keep(job)
        return result

    def _store(self, copier: Copier, job: TransferJob) -> JobResult:
        # The first bytes under a key stay, so do not store objects that are already on disk.
        job = attrs.evolve(job, parts=tuple(map(self._without_disk, job.parts)))
        result = super()._store(copier, job)
        self._keep(job)
        return result

    def _without_disk(self, part: TransferPart) -> TransferPart:
        """Returns ``part`` without the objects that are already on disk."""
        on_disk = self._disk.contains(part.keys)
        return _select(part, np.flatnonzero(~np.array(on_disk))) if any(on_disk) else part

    def _keep(self, job: TransferJob) -> None:
        """Queues objects for writing if they are not on disk, or will soon be evicted from disk."""
        for part in job.parts:
            self._disk.note_use(part.keys, self._layouts[part.group_index].object_bytes)

    def _run_from_disk(self, _: TransferKind, job: TransferJob) -> JobResult:
        """Executes a load that needs the disk, on a thread that only runs such loads."""
        copier = self._checked(job)
        give_up_s = time.monotonic() + self._load_timeout_s
        # Load from host memory first, because objects from disk may evict objects there.
        on_disk = [self._load_present(copier, part) for part in job.parts]
        from_disk = sum(len(part.keys) for part in on_disk)
        for part in on_disk:
            size = self._layouts[part.group_index].object_bytes
            for piece in cut(len(part.keys), self._capacity_bytes // _DISK_PIECES // size):
                keys, reason = part.keys[piece], "host memory is in use"
                try:
                    self._disk.bring(keys, size, give_up_s)
                except BackendError as error:
                    reason = str(error)
                brought = TransferPart(part.group_index, keys, part.block_ids[piece])
                missing = tuple(self._load_present(copier, brought).keys)
                if missing:
                    return JobResult(
                        job.job_id, TransferOutcome.FAILED, failed_keys=missing, reason=reason
                    )
        self._disk.count("objects_from_disk", from_disk)
        self._disk.count("objects_from_host", job.object_count - from_disk)
        self._keep(job)
        bytes_moved = sum(
            len(part.keys) * self._layouts[part.group_index].object_bytes for part in job.parts
        )
        return JobResult(job.job_id, TransferOutcome.DONE, bytes_moved)

    def _load_present(self, copier: Copier, part: TransferPart) -> TransferPart:
        """Loads the objects of ``part`` that are in host memory. Returns the other objects."""
        size = self._layouts[part.group_index].object_bytes
        pins = self._index.pin_present(part.keys, size, is_use=True)
        pinned = frozenset(pins.keys)
        is_here = np.array([key in pinned for key in part.keys], dtype=np.bool_)
        try:
            if pinned:
                copier.load(part.group_index, part.block_ids[is_here], pins.offsets)
        finally:
            self._index.unpin(pins)
        return _select(part, np.flatnonzero(~is_here))


def _select(part: TransferPart, positions: Int64Array) -> TransferPart:
    """Returns ``part`` with only the objects at these positions."""
    keys = tuple(part.keys[position] for position in positions)
    return TransferPart(part.group_index, keys, part.block_ids[positions])


class MemoryBackend(Backend):
    """Opens a ``MemoryPool``, or a ``DiskPool`` if ``disk_path`` is set."""

    api = BACKEND_API
    options_type = MemoryOptions
    follows_sleep_mode = True
    restores_canonical_kv = True
    # ``ObjectIndex.contains`` takes no lock and about 0.05 microseconds a key.
    contains_is_local = True

    @classmethod
    def check_available(cls) -> None:
        if importlib.util.find_spec("torch") is None:
            raise BackendUnavailable("PyTorch is not installed; it comes with vLLM")

    @classmethod
    def check_host(cls, options: MemoryOptions, site: HostSite) -> None:
        if options.disk_path and not site.load_async:
            raise ConfigError(
                "option load_async is false and disk_path is set: a step would wait for the disk; "
                "remove load_async"
            )
        options.check_host(site)

    @classmethod
    def keeps_one_copy(cls, options: MemoryOptions) -> bool:
        return options.dedup_tp_replicated_kv

    @classmethod
    def is_lasting(cls, options: MemoryOptions) -> bool:
        return bool(options.disk_path)

    @classmethod
    def open_epoch(cls, options: MemoryOptions) -> SharedEpoch | None:
        if not options.disk_path:
            return None
        private_directory(Path(options.disk_path), what="directory", advice=_DISK_ADVICE)
        return SharedEpoch(Path(options.disk_path) / "epoch")

    @classmethod
    def open_worker(cls, options: MemoryOptions, site: WorkerSite) -> MemoryPool:
        return (DiskPool if options.disk_path else MemoryPool)(options, site)
