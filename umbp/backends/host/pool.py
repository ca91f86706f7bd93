# SPDX-License-Identifier: Apache-2.0
"""The ``WorkerPool`` over host memory: a cache manager decides, and a copier moves the bytes."""

import importlib.util
import logging
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Final

import attrs
import numpy as np

from umbp.backends.base import (
    JobResult,
    KVMemory,
    ObjectLayout,
    PoolStats,
    Prefix,
    TransferJob,
    TransferOutcome,
    TransferPart,
    WorkerSite,
)
from umbp.backends.cache.base import CacheManager, Chain, Placement
from umbp.backends.cache.server import CacheServer
from umbp.backends.cache.slabs import DEFAULT_ALIGNMENT_BYTES, rounded
from umbp.backends.copying.host import Announce, Copier, HostCopier
from umbp.backends.copying.layers import open_layer_copier
from umbp.backends.copying.layouts import check_parts, cut
from umbp.backends.host.options import PoolOptions
from umbp.backends.host.pins import HostPins
from umbp.backends.host.upkeep import Upkeep
from umbp.backends.job_runner import JobLanes, JobPool, JobRunner, TransferKind
from umbp.backends.layered import PinObjects
from umbp.errors import BackendError, BackendUnavailable
from umbp.machine import limits
from umbp.options import format_size

if TYPE_CHECKING:
    import torch

logger = logging.getLogger(__name__)

_TIER_LOADS: Final = 2
"""How many loads from the lower tier run at the same time. Other loads do not wait for them."""

_TIER_PIECES: Final = 8
"""A load from the lower tier runs in pieces of at most the pool's size divided by this number. So a
load may be larger than the pool."""


@attrs.frozen(eq=False)
class HostCache:
    """A pool's buffer in host memory, and the manager that decides where objects lie in it.

    Attributes:
        is_local: Whether the manager runs in this process.
        has_tier: Whether the manager has a tier below host memory.
        server: Shares the cache with the other ranks.
    """

    manager: CacheManager
    buffer: "torch.Tensor"
    is_local: bool = True
    has_tier: bool = False
    server: CacheServer | None = None


class HostPool(JobPool):
    """Copies between one rank's GPU KV cache and a ``HostCache``, which it closes in the end."""

    def __init__(self, cache: HostCache, options: PoolOptions, site: WorkerSite) -> None:
        def lane(
            name: str, run: Callable[[TransferKind, TransferJob], JobResult | None], threads: int
        ) -> JobRunner:
            return JobRunner(
                run,
                thread_count=threads,
                queue_limit=options.queue_limit,
                timeout_ms=site.transfer_timeout_ms,
                limit_ms=site.stall_limit_ms,
                name=f"umbp-memory-{site.rank}-{name}",
            )

        lanes = [lane(kind.value, self._run, options.transfer_threads) for kind in TransferKind]
        self._tier_lane = None
        if cache.has_tier:
            self._tier_lane = lane("promote", self._run_from_tier, _TIER_LOADS)
            lanes.append(self._tier_lane)
        super().__init__(JobLanes(lanes, lambda kind, _: int(kind is TransferKind.STORE)))
        self._manager = cache.manager
        self._is_local = cache.is_local
        # The driver then registers the pool, like a shared one.
        self._asks_for_huge_pages = getattr(options, "use_hugepages", False) is not False
        self._server = cache.server
        self._buffer: torch.Tensor | None = cache.buffer
        self._capacity_bytes = len(cache.buffer)
        self._upkeep = Upkeep(cache.manager, is_local=cache.is_local)
        self._transfer_threads = options.transfer_threads
        # A load must give up before the runner considers it stalled. That stops other loads.
        self._tier_timeout_s = site.transfer_timeout_ms / 2000
        self._outlasts_stalls = site.stall_limit_ms is not None
        self._layouts: dict[int, ObjectLayout] = {}
        self._copier: Copier | None = None
        self._memory: KVMemory | None = None

    def register(self, memory: KVMemory) -> None:
        if self._copier is not None:
            raise BackendError("KV memory is already registered")
        if self._buffer is None:
            raise BackendError("the pool is closed")
        sizes = [layout.object_bytes for layout in memory.layouts]
        if rounded(max(sizes), DEFAULT_ALIGNMENT_BYTES) > self._capacity_bytes:
            raise BackendError(
                f"a pool of {format_size(self._capacity_bytes)} per rank cannot hold one KV "
                f"block, {format_size(max(sizes), round_up=True)}; raise option "
                "total_capacity_bytes or capacity_bytes"
            )
        copier = self._open_copier(memory, self._buffer)
        self._manager.register(sizes)
        self._layouts = {layout.group_index: layout for layout in memory.layouts}
        self._copier, self._memory = copier, memory

    def _open_copier(self, memory: KVMemory, buffer: "torch.Tensor") -> Copier:
        return open_copier(memory, buffer, self._transfer_threads)

    def adopt_namespaces(self, own: bytes, earlier: Sequence[bytes]) -> None:
        self._manager.adopt_namespaces(own, earlier)

    def open_pins(self) -> PinObjects | None:
        if self._memory is None or self._buffer is None:
            raise BackendError("no KV memory is registered")
        in_file = self._server is not None or not self._is_local or self._asks_for_huge_pages
        like_pool = sampler(self._memory, in_file=in_file)
        copier = open_layer_copier(self._memory, self._buffer, limits.PIECE_BYTES, like_pool)
        if copier is None:
            return None
        return HostPins(self._manager, copier, self._layouts, self._upkeep.unpin)

    def unregister(self) -> None:
        self._copier = self._memory = None
        if self._tier_lane is not None:
            # vLLM may now change the weights, and later engines must not find the new KV.
            self._manager.stop_persisting()

    def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return self._manager.lookup(keys)

    def tiers_of(self, keys: Sequence[bytes]) -> bytes:
        return self._manager.tiers_of(keys)

    def only_on_disk(self, keys: Sequence[bytes]) -> list[bool]:
        return self._manager.only_below(keys)

    def refresh(self, prefix: Prefix) -> Future[Sequence[bool]]:
        return self._upkeep.refresh(prefix)

    def drop_epoch(self, epoch: int) -> None:
        self._upkeep.drop_epoch(epoch)

    def take_evictions(self) -> list[bytes]:
        return self._manager.take_evictions()

    def stats(self) -> PoolStats:
        return self._manager.stats()

    def close(self, timeout_s: float) -> None:
        give_up_s = time.monotonic() + timeout_s
        self._upkeep.close()
        has_ended = self._runner.close(timeout_s)
        if self._server is not None:
            self._server.close()
        # Closing a client ends its pins, so none of its copies may still run.
        if has_ended or self._is_local:
            has_ended &= self._manager.close(max(0.0, give_up_s - time.monotonic()))
        if not has_ended:
            logger.warning("a transfer still runs; its pool memory stays allocated")
            return
        self._copier = self._memory = None
        self._buffer = None

    def _run(self, kind: TransferKind, job: TransferJob) -> JobResult | None:
        """Executes one job on a thread of the runner, and returns its result.

        If a load misses host memory and there is a lower tier, it hands the load to that tier's
        threads and returns None.
        """
        copier = self._checked(job)
        if kind is TransferKind.STORE:
            return self._store(copier, job)
        result = self._load(copier, job)
        if result.failed_keys and self._tier_lane is not None:
            self._tier_lane.submit(kind, attrs.evolve(job, fence=None))
            return None
        return result

    def _checked(self, job: TransferJob) -> Copier:
        """Returns the copier. Raises an error if the job does not fit the registered KV cache."""
        if self._copier is None:
            raise BackendError("no KV memory is registered")
        check_parts(job, self._layouts)
        return self._copier

    def _chains(self, parts: Sequence[TransferPart]) -> list[Chain]:
        return [
            Chain(part.keys, self._layouts[part.group_index].object_bytes, part.parent)
            for part in parts
        ]

    def _store(self, copier: Copier, job: TransferJob) -> JobResult:
        self._upkeep.catch_up()
        chains = self._chains(job.parts)
        if job.stays_in_memory and self._tier_lane is not None:
            chains = [attrs.evolve(one, stays_in_memory=True) for one in chains]
        space = self._manager.prepare_store(chains)
        is_written = False
        try:
            for part, new, offsets in zip(job.parts, space.positions, space.offsets, strict=True):
                if len(new):
                    copier.store(part.group_index, part.block_ids[new], offsets)
            is_written = True
        finally:
            self._manager.complete_store(space.ticket, is_written=is_written)
        moved = sum(
            len(new) * one.object_bytes for one, new in zip(chains, space.positions, strict=True)
        )
        if rejected := space.missing_keys:
            reason = f"no room for {len(rejected)} of {job.object_count} objects: all is in use"
            return JobResult(job.job_id, TransferOutcome.FAILED, moved, rejected, reason)
        return JobResult(job.job_id, TransferOutcome.DONE, moved)

    def _load(self, copier: Copier, job: TransferJob) -> JobResult:
        """Loads from host memory. If an object is not there, copies nothing and fails the job."""
        chains = self._chains(job.parts)
        pins = self._manager.prepare_load(chains)
        if missing := pins.missing_keys:
            return _failed(
                job, missing, f"{len(missing)} of {job.object_count} objects are missing"
            )
        self._copy_pinned(copier, job.parts, pins, self._announce(job))
        return _loaded(job, chains)

    def _run_from_tier(self, _: TransferKind, job: TransferJob) -> JobResult:
        """Executes a load that needs the lower tier, on a thread that only runs such loads.

        It first copies what host memory has. Then it reads the rest into host memory and copies it,
        piece by piece. The load fails if that takes too long.
        """
        copier, chains = self._checked(job), self._chains(job.parts)
        give_up_s = time.monotonic() + self._tier_timeout_s

        def copy(parts: Sequence[TransferPart], pins: Placement) -> None:
            nonlocal give_up_s
            begun_s = time.monotonic()
            self._copy_pinned(copier, parts, pins)
            if job.is_essential and self._outlasts_stalls:
                give_up_s += time.monotonic() - begun_s  # The GPU may have paused.

        # Load from host memory first, because promoted objects may evict objects there.
        present = self._manager.pin_present(chains)
        copy(job.parts, present)
        for part, chain, done in zip(job.parts, chains, present.positions, strict=True):
            rest = np.delete(np.arange(len(part.keys)), done)
            for piece in cut(len(rest), self._capacity_bytes // _TIER_PIECES // chain.object_bytes):
                wanted = chain.select(rest[piece].tolist())
                try:
                    pins = self._manager.promote(wanted, give_up_s - time.monotonic())
                except BackendError as error:
                    return _failed(job, wanted.keys, str(error))
                if pins.missing_keys:
                    return _failed(job, pins.missing_keys, "host memory is in use")
                target = TransferPart(part.group_index, wanted.keys, part.block_ids[rest[piece]])
                copy([target], pins)
        return _loaded(job, chains)

    def _copy_pinned(
        self,
        copier: Copier,
        parts: Sequence[TransferPart],
        pins: Placement,
        announce: Announce | None = None,
    ) -> None:
        """Copies pinned objects into their blocks, and unpins them."""
        try:
            for part, here, offsets in zip(parts, pins.positions, pins.offsets, strict=True):
                if len(here):
                    copier.load(part.group_index, part.block_ids[here], offsets, announce)
        finally:
            self._manager.complete_load(pins.ticket)


def require_torch() -> None:
    """Raises ``BackendUnavailable`` if the one library that a ``HostPool`` needs is missing."""
    if importlib.util.find_spec("torch") is None:
        raise BackendUnavailable("PyTorch is not installed; it comes with vLLM")


def open_copier(memory: KVMemory, pool: "torch.Tensor", transfer_threads: int) -> Copier:
    """Returns the copier for the device that vLLM's KV cache is on."""
    device_types = {region.device_type for region in memory.regions}
    if len(device_types) != 1:
        raise BackendError(f"KV memory must be on one device type, got {sorted(device_types)}")
    if device_types == {"cpu"}:
        return HostCopier(memory, pool)
    from umbp.backends.copying.device import DeviceCopier  # Imports torch.

    return DeviceCopier(memory, pool, 2 * transfer_threads)


def sampler(memory: KVMemory, *, in_file: bool) -> Callable[[int], "torch.Tensor"]:
    """Returns a function that allocates a small buffer, page-locked like a pool for this device."""
    from umbp.backends.host.buffer import open_sample  # Imports torch.

    region = memory.regions[0]
    return partial(
        open_sample,
        in_file=in_file,
        device_type=region.device_type,
        device_index=region.device_index,
    )


def _loaded(job: TransferJob, chains: Sequence[Chain]) -> JobResult:
    moved = sum(len(chain.keys) * chain.object_bytes for chain in chains)
    return JobResult(job.job_id, TransferOutcome.DONE, moved)


def _failed(job: TransferJob, keys: Sequence[bytes], reason: str) -> JobResult:
    return JobResult(job.job_id, TransferOutcome.FAILED, failed_keys=tuple(keys), reason=reason)
