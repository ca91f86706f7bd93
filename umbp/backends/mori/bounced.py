# SPDX-License-Identifier: Apache-2.0
"""Moves objects through buffers, so that MORI copies each object in one piece.

MORI's calls block until the copy is done. So umbp divides the objects of a transfer into chunks,
which several threads take from one list. A chunk takes one of two routes:

* MORI copies it between its pool and a slot in device memory. This needs no CPU.
* MORI copies it between its pool and a slot in page-locked host memory, and the device does the
  rest. If MORI cannot reach the device, all chunks take this route.

A load can no longer fail when its last chunk has left the pool, and umbp then announces it. To get
there sooner, a load uses both routes at once, and keeps chunks in host memory until the end.
That does not help if the device checks the checksums, because it must first have every chunk.

These rules keep the bytes correct:

* MORI reads or writes a slot only after the device has finished with this slot. The device gets new
  work on the slot only after MORI's call has returned.
* A transfer ends only when all its threads and streams have finished, even if it fails.
* If a call never returns, its slot stays reserved. MORI never uses the blocks, so they can be taken
  back (``BlockAccess``).
"""

import collections
import itertools
import os
from collections.abc import Callable, Container, Iterator, Sequence
from concurrent.futures import wait
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final, TypeVar

import attrs
import numpy as np
import torch

from umbp.backends.base import KVMemory, MemoryRegion
from umbp.backends.copying.device import StreamArrival
from umbp.backends.copying.gather import Blocks, DeviceGather
from umbp.backends.copying.layouts import cut
from umbp.backends.copying.streams import Event
from umbp.backends.job_runner import AnnounceJob, TransferKind
from umbp.backends.mori import bounce_rings
from umbp.backends.mori.bounce_rings import BounceRings, DeviceSlot, Ring, Slot
from umbp.backends.mori.checksums import WrongObjects
from umbp.backends.mori.client import Moved, move_some
from umbp.backends.mori.slot_sums import DeviceSums, HostSums
from umbp.backends.mori.transfers import GroupBatch
from umbp.errors import BackendError
from umbp.utils.threads import DaemonExecutor

T = TypeVar("T")

HOST_THREADS: Final = 4
"""Threads of a load that let MORI copy to host memory. Each thread copies about 10 GB/s."""

_HOST_LAG: Final = 4
"""How many chunks go to the device while one chunk goes to host memory. If fewer chunks are left, a
copy to host memory would end last and delay the load."""


@attrs.define(eq=False)
class _Chunk:
    """Objects of one batch that fit in one bounce buffer, and the result of MORI's copy."""

    batch: GroupBatch
    blocks: Blocks
    objects: slice
    moved: Moved = attrs.Factory(lambda: Moved(0, ()))

    @property
    def names(self) -> Sequence[str]:
        return self.batch.names[self.objects]

    def within(self, slot: Slot) -> torch.Tensor:
        return slot.buffer[: (self.objects.stop - self.objects.start) * self.blocks.object_bytes]

    def with_checksums(self, slot: Slot) -> tuple[torch.Tensor, torch.Tensor]:
        """Returns the KV and the checksums in a slot, each with a row for each object."""
        objects = self.within(slot).view(-1, self.blocks.object_bytes)
        return objects, slot.checksums(self.batch.part.group_index, len(objects))

    def put(self, slot: Slot) -> None:
        columns, names = slot.columns[self.batch.part.group_index], self.names
        self.moved = self.batch.client.store(names, columns, np.arange(len(names)))

    def get(self, slot: Slot, skipped: Container[str]) -> None:
        columns, names = slot.columns[self.batch.part.group_index], self.names
        asked = [index for index, name in enumerate(names) if name not in skipped]
        moved = move_some(self.batch.client.load, asked, names, columns, np.arange(len(names)))
        self._keep(set(asked).difference(moved.failed))

    def reject(self, matches: Sequence[bool]) -> list[str]:
        """Fails the loaded objects whose checksums do not match, and returns their names."""
        arrived = set(range(len(matches))).difference(self.moved.failed)
        self._keep({index for index in arrived if matches[index]})
        names = self.names
        return [names[index] for index in sorted(arrived) if not matches[index]]

    def _keep(self, loaded: set[int]) -> None:
        failed = (index for index in range(len(self.names)) if index not in loaded)
        self.moved = Moved(len(loaded), tuple(failed))


class BouncedTransfers:
    """Copies objects through buffers. See ``umbp.backends.mori.transfers.Transfers``.

    Without ``reaches_device``, MORI gets only the buffers in host memory. With ``wrong``, objects
    have checksums, and ``wrong`` learns which have failed. A GPU computes the checksums if MORI may
    reach it, and else the CPU does.

    Raises ``BackendError`` if the GPU KV cache is on several devices, a layout exceeds that cache,
    or the device has too little free memory.
    """

    def __init__(
        self,
        memory: KVMemory,
        thread_count: int,
        host_memory: Callable[[int], Any],
        *,
        reaches_device: bool = True,
        wrong: WrongObjects | None = None,
    ) -> None:
        devices = {(region.device_type, region.device_index) for region in memory.regions}
        if len(devices) > 1:
            raise BackendError(
                f"KV memory is on {len(devices)} devices, but can be gathered on only one: use "
                "backend embedded, and set option device_staging to false"
            )
        self._memory = memory  # Keeps the tensors that own the addresses alive.
        self._device = memory.regions[0].tensor.device
        # Streams on a CPU have no events to wait for.
        self._has_events = self._device.type != "cpu"
        self._gather = DeviceGather(memory)
        self._rings = BounceRings(
            memory, thread_count, host_memory, has_checksums=wrong is not None
        )
        self._wrong = wrong
        self._sums: HostSums | DeviceSums | None = None
        if wrong is not None:
            # Never by the route, which differs between the engines of a server.
            on_device = reaches_device and self._has_events
            sizes = (layout.object_bytes for layout in memory.layouts)
            self._sums = DeviceSums(sizes, self._device) if on_device else HostSums()
        self._reaches_device = reaches_device
        self._host_threads = min(HOST_THREADS, len(os.sched_getaffinity(0)))
        # The thread that calls ``store`` or ``load`` also works on one slot.
        helpers = bounce_rings.STORE_SLOTS - 1 + bounce_rings.LOAD_SLOTS - 1 + self._host_threads
        self._threads = DaemonExecutor(thread_count * helpers, "umbp-mori-copy")

    @property
    def regions(self) -> tuple[MemoryRegion, ...]:
        on_device = (self._rings.device_region,) if self._reaches_device else ()
        return (*on_device, self._rings.host_region)

    def share(
        self, require: Callable[[MemoryRegion], None], offer: Callable[[MemoryRegion], bool]
    ) -> None:
        require(self._rings.host_region)
        self._reaches_device = offer(self._rings.device_region)

    def store(self, batches: Sequence[GroupBatch]) -> list[Moved]:
        with self._rings.ring(TransferKind.STORE) as ring:
            chunks = self._cut(ring, batches)
            left = collections.deque(chunks)

            def work(slot: DeviceSlot, host_slot: Slot) -> None:
                source = slot if self._reaches_device else host_slot
                with slot.selected():
                    for chunk in _taken(left):
                        self._fill(chunk, slot, source)
                        chunk.put(source)

            pairs = zip(ring.on_device, ring.in_host, strict=True)
            self._run_together([partial(work, *pair) for pair in pairs][: len(chunks)])
        return _totals(batches, chunks)

    def load(
        self, batches: Sequence[GroupBatch], announce: AnnounceJob | None = None
    ) -> list[Moved]:
        if not self._has_events:
            announce = None
        with self._rings.ring(TransferKind.LOAD) as ring:
            chunks = self._cut(ring, batches)
            if self._reaches_device:
                is_awaited = announce is not None and not isinstance(self._sums, DeviceSums)
                in_host = self._load_into_device(ring, chunks, is_awaited=is_awaited)
            else:
                in_host = self._load_through_host(ring, chunks)
            if announce is not None and not any(chunk.moved.failed for chunk in chunks):
                ends = [slot.stream.record_event() for slot in ring.on_device]
                announce(StreamArrival(self._device, ends), in_host * self._rings.slot_bytes)
        return _totals(batches, chunks)

    def _load_into_device(self, ring: Ring, chunks: Sequence[_Chunk], *, is_awaited: bool) -> int:
        """Has MORI read a load's chunks into device buffers, and queues the copies to the KV cache.

        With ``is_awaited``, other threads also read some chunks into host memory, so that all leave
        the pool sooner. Returns how many chunks may still be in host memory.
        """
        left, free = collections.deque(chunks), collections.deque(ring.in_host)
        kept: list[tuple[_Chunk, Slot]] = []

        def to_device(slot: DeviceSlot) -> None:
            with slot.selected():
                for chunk in _taken(left):
                    slot.stream.synchronize()  # Now the slot is empty.
                    self._get(chunk, slot)
                    self._scatter(chunk, slot)

        def to_host() -> None:
            # The slot comes first, so that no chunk is taken without one.
            for slot, chunk in zip(_taken(free), _taken(left, _HOST_LAG), strict=False):
                self._get(chunk, slot)
                kept.append((chunk, slot))

        helpers = [to_host] * min(self._host_threads, len(chunks) - _HOST_LAG) if is_awaited else []
        slots = ring.on_device[: len(chunks)]
        self._run_together([*(partial(to_device, slot) for slot in slots), *helpers])
        # Not earlier, or MORI's copies would wait behind these.
        for first, slot in enumerate(slots[: len(kept)]):
            with slot.selected():
                for chunk, source in kept[first :: len(slots)]:
                    self._upload(chunk, source, slot)
        return len(kept)

    def _load_through_host(self, ring: Ring, chunks: Sequence[_Chunk]) -> int:
        """Has MORI read a load's chunks into host buffers, and queues the copies to the KV cache.

        Returns the most chunks that may still wait in these buffers for their copy.
        """
        left = collections.deque(chunks)
        free: collections.deque[tuple[Slot, Event | None]]
        free = collections.deque((slot, None) for slot in ring.in_host)
        slots = itertools.cycle(ring.on_device)

        def work() -> None:
            for chunk in _taken(left):
                source, emptied = free.popleft()
                if emptied is not None:
                    emptied.synchronize()
                self._get(chunk, source)
                slot = next(slots)
                with slot.selected():
                    self._upload(chunk, source, slot)
                    free.append((source, slot.stream.record_event() if self._has_events else None))

        self._run_together([work] * min(self._host_threads, len(free), len(chunks)))
        return min(len(free), len(chunks))

    def _run_together(self, calls: Sequence[Callable[[], None]]) -> None:
        """Runs the first call on this thread, and the others on helpers at the same time.

        When the first returns, cancels the calls that have not begun, and waits for the rest.
        Raises if any call has raised.
        """
        if not calls:
            return
        others = [self._threads.submit(call) for call in calls[1:]]
        try:
            calls[0]()
        finally:
            begun = [future for future in others if not future.cancel()]
            wait(begun)
        for future in begun:
            future.result()

    def _cut(self, ring: Ring, batches: Sequence[GroupBatch]) -> list[_Chunk]:
        chunks = []
        with ring.on_device[0].selected():
            for batch in batches:
                group = batch.part.group_index
                blocks = self._gather.locate(group, batch.part.block_ids)
                cuts = cut(len(batch.names), ring.on_device[0].columns[group].layout.block_count)
                chunks += [_Chunk(batch, blocks, objects) for objects in cuts]
        ring.on_device[0].stream.synchronize()  # All streams read ``blocks``.
        return chunks

    def _fill(self, chunk: _Chunk, slot: DeviceSlot, source: Slot) -> None:
        """Copies a chunk from the GPU KV cache, through a slot, to where MORI will read it."""
        with self._using_blocks(chunk, slot):
            self._gather.gather(chunk.blocks, chunk.objects, chunk.within(slot))
        if isinstance(self._sums, DeviceSums):
            self._sums.write(chunk.names, *chunk.with_checksums(slot))
        if source is not slot:
            self._copy(chunk, slot, source)
        slot.stream.synchronize()
        if isinstance(self._sums, HostSums):
            self._sums.write(chunk.names, *chunk.with_checksums(source))

    def _get(self, chunk: _Chunk, slot: Slot) -> None:
        """Has MORI read a chunk into a slot, and checks it there if the CPU does the checks."""
        chunk.get(slot, self._wrong or ())
        if isinstance(self._sums, HostSums):
            self._reject(chunk, self._sums.match(chunk.names, *chunk.with_checksums(slot)))

    def _upload(self, chunk: _Chunk, source: Slot, slot: DeviceSlot) -> None:
        """Queues the copies from host memory, through a slot, to the GPU KV cache."""
        self._copy(chunk, source, slot)
        self._scatter(chunk, slot)

    def _scatter(self, chunk: _Chunk, slot: DeviceSlot) -> None:
        """Queues the copies from a slot to the GPU KV cache. Skips objects that failed to load.

        If the device does the checks, it first waits for them.
        """
        if isinstance(self._sums, DeviceSums):
            matches = self._sums.match(chunk.names, *chunk.with_checksums(slot), slot.stream)
            self._reject(chunk, matches)
        first, begin, size = chunk.objects.start, 0, chunk.blocks.object_bytes
        with self._using_blocks(chunk, slot):
            for end in (*chunk.moved.failed, chunk.objects.stop - first):
                if begin < end:
                    in_bounce = slot.buffer[begin * size : end * size]
                    self._gather.scatter(chunk.blocks, slice(first + begin, first + end), in_bounce)
                begin = end + 1

    def _copy(self, chunk: _Chunk, source: Slot, target: Slot) -> None:
        chunk.within(target).copy_(chunk.within(source), non_blocking=True)
        if isinstance(self._sums, DeviceSums):
            sums = chunk.with_checksums(source)[1]
            chunk.with_checksums(target)[1].copy_(sums, non_blocking=True)

    def _reject(self, chunk: _Chunk, matches: Sequence[bool]) -> None:
        if (names := chunk.reject(matches)) and self._wrong is not None:
            self._wrong.add(names)

    def _using_blocks(self, chunk: _Chunk, slot: DeviceSlot) -> AbstractContextManager[None]:
        return chunk.batch.access.held(slot.stream.record_event if self._has_events else None)


def _totals(batches: Sequence[GroupBatch], chunks: Sequence[_Chunk]) -> list[Moved]:
    of_batches = ([one for one in chunks if one.batch is batch] for batch in batches)
    return [
        Moved(
            sum(one.moved.object_count for one in own),
            tuple(one.objects.start + index for one in own for index in one.moved.failed),
        )
        for own in of_batches
    ]


def _taken(shared: collections.deque[T], keep: int = 0) -> Iterator[T]:
    """Takes items from a list that threads share, until only ``keep`` are left."""
    while len(shared) > keep:
        try:
            item = shared.popleft()
        except IndexError:
            return
        yield item
