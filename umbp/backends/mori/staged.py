# SPDX-License-Identifier: Apache-2.0
"""Moves objects through buffers, so that MORI copies each object in one piece.

MORI's calls block until the copy is done. So umbp divides the objects of a transfer into chunks,
which several threads take from one list:

* Each of two threads has a slot, which is a buffer in device memory. While MORI copies the objects
  in one slot, the device copies objects between the other slot and KV memory.
* During a load, more threads take chunks from the end of the list, and let MORI copy them to pinned
  host memory. When the list is empty, umbp queues the copies from host memory to the device. These
  copies need no CPU, so umbp already tells vLLM that the load has ended. The GPU waits for them.

These rules keep the bytes correct:

* MORI reads or writes a slot only after the slot's stream has finished. The stream gets new work
  only after MORI's call has returned.
* A transfer ends only when all its threads and streams have finished, even if it fails.
* If a call never returns, its slot and its blocks stay reserved.
"""

import collections
import contextlib
import itertools
import queue
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar

import attrs
import numpy as np
import torch

from umbp.backends.base import Int64Array, KVMemory, MemoryRegion, ObjectLayout, TransferPart
from umbp.backends.copying.device import StreamArrival, lent
from umbp.backends.copying.gather import Blocks, DeviceGather, device_buffer
from umbp.backends.host.buffer import pin
from umbp.backends.mori.client import Moved
from umbp.backends.mori.columns import GroupColumns
from umbp.backends.mori.crew import Crew
from umbp.backends.mori.transfers import Batch
from umbp.errors import BackendError

T = TypeVar("T")

SLOT_BYTES: Final = 16 << 20
"""Size of a slot, unless one object is larger. MORI copies this much in a third of a millisecond.
Starting a copy on the device takes only a small part of this time."""

SLOTS_PER_RING: Final = 2

HOST_SLOTS: Final = 16
"""Slots in pinned host memory, shared by all loads. Copying their content to the device takes 5 ms.
Meanwhile, the CPU submits the step that reads the loaded KV."""

HOST_THREADS: Final = 2
"""Threads of a load that let MORI copy to host memory. Each thread copies about 10 GB/s."""

_HOST_LAG: Final = 6
"""How many chunks go to the device while one chunk goes to host memory. If fewer chunks are left, a
copy to host memory would end last and delay the load."""

_SLOT_ALIGNMENT: Final = 256
"""The size of a slot is a multiple of this, so torch can view a slot as elements of any type."""


@attrs.frozen(eq=False)
class _Slot:
    """A buffer for objects. ``columns`` tells MORI where the objects are in the buffer.

    ``stream`` runs the device's work on this slot. Slots in host memory have no stream.
    """

    staging: Any
    columns: dict[int, GroupColumns]
    stream: Any = None


_Ring: TypeAlias = tuple[_Slot, ...]
"""The slots in device memory that one transfer uses."""


class StagedTransfers:
    """Copies objects through buffers. See ``umbp.backends.mori.transfers.Transfers``.

    ``host_memory`` allocates host memory. If KV memory is on a GPU, umbp pins this host memory.

    Raises ``BackendError`` if KV memory is on several devices, a layout exceeds KV memory, or the
    device has too little free memory.
    """

    def __init__(
        self, memory: KVMemory, thread_count: int, host_memory: Callable[[int], Any]
    ) -> None:
        first = memory.regions[0]
        devices = {(region.device_type, region.device_index) for region in memory.regions}
        if len(devices) > 1:
            raise BackendError(
                f"KV memory is on {len(devices)} devices, but can be gathered on only one: set "
                "option device_staging to false"
            )
        self._memory = memory  # Keeps the tensors that own the addresses alive.
        self._device = first.tensor.device
        self._gather = DeviceGather(memory)
        slot_bytes = max(SLOT_BYTES, self._gather.object_bytes_max)
        self._slot_bytes = -(-slot_bytes // _SLOT_ALIGNMENT) * _SLOT_ALIGNMENT
        on_device = device_buffer(thread_count * SLOTS_PER_RING * self._slot_bytes, self._device)
        host = host_memory(HOST_SLOTS * self._slot_bytes)
        in_host = torch.frombuffer(host, dtype=torch.uint8)
        if first.device_type == "cuda":
            pin(host, first.device_index)
        self.regions = (
            _region(on_device, first.device_type, first.device_index),
            _region(in_host, "cpu", None),
        )
        self._host_slots = collections.deque(map(self._open_slot, in_host.view(HOST_SLOTS, -1)))
        self._idle: queue.SimpleQueue[_Ring] = queue.SimpleQueue()
        for pieces in on_device.view(thread_count, SLOTS_PER_RING, self._slot_bytes):
            self._idle.put(
                tuple(self._open_slot(piece, torch.Stream(device=self._device)) for piece in pieces)
            )
        # The thread that calls ``store`` or ``load`` also works on one slot.
        self._crew = Crew(thread_count * (SLOTS_PER_RING - 1 + HOST_THREADS))

    def store(self, batch: Batch) -> Moved:
        moved: list[Moved] = []
        with lent(self._idle) as ring:
            blocks, chunks = self._locate(ring, batch.part)

            def from_device(slot: _Slot) -> None:
                with torch.inference_mode(), slot.stream:
                    while (chunk := _next(chunks.popleft)) is not None:
                        staged = slot.staging[: (chunk.stop - chunk.start) * blocks.object_bytes]
                        self._gather.gather(blocks, chunk, staged)
                        slot.stream.synchronize()
                        moved.append(_move(batch.client.store, batch, chunk, slot))

            self._crew.run(*(partial(from_device, slot) for slot in ring))
        return _sum(moved)

    def load(self, batch: Batch) -> Moved:
        moved: list[Moved] = []
        in_host: list[tuple[_Slot, slice, Moved]] = []
        borrowed: list[_Slot] = []
        with contextlib.ExitStack() as stack:
            # Give the host slots back last, when the streams that read them have finished.
            stack.callback(self._host_slots.extend, borrowed)
            ring = stack.enter_context(lent(self._idle))
            blocks, chunks = self._locate(ring, batch.part)

            def to_device(slot: _Slot) -> None:
                with torch.inference_mode(), slot.stream:
                    while (chunk := _next(chunks.popleft)) is not None:
                        slot.stream.synchronize()  # Now the slot is empty.
                        moved.append(loaded := _move(batch.client.load, batch, chunk, slot))
                        self._scatter(blocks, chunk, slot, loaded.failed)

            def to_host() -> None:
                while len(chunks) > _HOST_LAG and (slot := _next(self._host_slots.pop)):
                    borrowed.append(slot)
                    if (chunk := _next(chunks.pop)) is not None:
                        moved.append(loaded := _move(batch.client.load, batch, chunk, slot))
                        in_host.append((slot, chunk, loaded))

            helpers = [to_host] * HOST_THREADS if batch.announce is not None else []
            self._crew.run(*(partial(to_device, slot) for slot in ring), *helpers)
            for (source, chunk, loaded), slot in zip(in_host, itertools.cycle(ring), strict=False):
                with torch.inference_mode(), slot.stream:
                    slot.staging.copy_(source.staging, non_blocking=True)
                    self._scatter(blocks, chunk, slot, loaded.failed)
            total = _sum(moved)
            # Streams on a CPU have no events to wait for.
            if batch.announce is not None and not total.failed and self._device.type != "cpu":
                ends = [slot.stream.record_event() for slot in ring]
                batch.announce(StreamArrival(self._device, ends))
        return total

    def _locate(self, ring: _Ring, part: TransferPart) -> tuple[Blocks, "collections.deque[slice]"]:
        """Returns the blocks to copy, and how to split them into chunks that fit in a slot."""
        with torch.inference_mode(), ring[0].stream:
            blocks = self._gather.locate(part.group_index, part.block_ids)
        ring[0].stream.synchronize()  # All streams read ``blocks``.
        chunks = self._gather.chunks(part.group_index, len(part.keys), self._slot_bytes)
        return blocks, collections.deque(chunks)

    def _scatter(self, blocks: Blocks, chunk: slice, slot: _Slot, failed: Sequence[int]) -> None:
        """Queues the copies from a slot to KV memory. Skips the objects that failed to load."""
        begin = chunk.start
        for end in (*failed, chunk.stop):
            if begin < end:
                staged = slice(*((at - chunk.start) * blocks.object_bytes for at in (begin, end)))
                self._gather.scatter(blocks, slice(begin, end), slot.staging[staged])
            begin = end + 1

    def _open_slot(self, piece: Any, stream: Any = None) -> _Slot:
        columns = {}
        for layout in self._memory.layouts:
            size = layout.object_bytes
            room = ObjectLayout(
                group_index=layout.group_index,
                block_count=self._slot_bytes // size,
                base_addresses=[piece.data_ptr()],
                block_strides=[size],
                range_bytes=[size],
            )
            columns[layout.group_index] = GroupColumns(room)
        return _Slot(piece, columns, stream)


def _move(
    call: Callable[[Sequence[str], GroupColumns, Int64Array], Moved],
    batch: Batch,
    chunk: slice,
    slot: _Slot,
) -> Moved:
    """Lets MORI store or load the objects in one slot."""
    columns = slot.columns[batch.part.group_index]
    moved = call(batch.names[chunk], columns, np.arange(chunk.stop - chunk.start))
    return Moved(moved.object_count, tuple(chunk.start + index for index in moved.failed))


def _sum(moved: Sequence[Moved]) -> Moved:
    failed = sorted(index for one in moved for index in one.failed)
    return Moved(sum(one.object_count for one in moved), tuple(failed))


def _region(buffer: Any, device_type: str, device_index: int | None) -> MemoryRegion:
    tensor = buffer.view(torch.int8)
    return MemoryRegion(tensor, tensor.data_ptr(), tensor.numel(), device_type, device_index)


def _next(take: Callable[[], T]) -> T | None:
    """Takes an item from a list that threads share. Returns None if the list is empty."""
    try:
        return take()
    except IndexError:
        return None
