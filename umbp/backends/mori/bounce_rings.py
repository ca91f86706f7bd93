# SPDX-License-Identifier: Apache-2.0
"""The buffers through which ``umbp.backends.mori.bounced`` moves objects."""

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

import attrs
import torch

from umbp.backends.base import KVMemory, MemoryRegion, ObjectLayout
from umbp.backends.copying.gather import device_buffer
from umbp.backends.copying.streams import CopyStream, copy_streams, for_one_user
from umbp.backends.host.buffer import page_lock
from umbp.backends.job_runner import TransferKind
from umbp.backends.mori.checksums import CHECKSUM_BYTES
from umbp.backends.mori.columns import GroupColumns

SLOT_BYTES: Final = 32 << 20
"""Size of a bounce buffer (a slot), unless one object is larger. MORI copies this much in less than
a millisecond. Starting a copy on the device takes only a small part of this time."""

STORE_SLOTS: Final = 2
"""How many bounce buffers a store has in device memory. It has as many in host memory."""

LOAD_SLOTS: Final = 2
"""How many bounce buffers in device memory are divided among the loads, which get at least two
each. With one, no bytes would move between two calls to MORI."""

LOAD_HOST_SLOTS: Final = 8
"""How many bounce buffers in host memory are divided among the loads, which get at least two each.
While the device reads them, the CPU submits the next step."""

_STREAMS: Final = {TransferKind.LOAD: (0, 1), TransferKind.STORE: (2, 3)}
"""The numbers of the GPU streams that the bounce buffers of all loads, or all stores, share."""

_SLOT_ALIGNMENT: Final = 256
"""A bounce buffer's size is a multiple of this, so torch can view it as elements of any type."""


@attrs.frozen(eq=False)
class Slot:
    """A buffer for objects. ``columns`` tells MORI where the objects of each group are in it.

    Their KV is at its beginning, without gaps. Their checksums, if any, are at its end.
    """

    buffer: torch.Tensor
    columns: dict[int, GroupColumns]

    def checksums(self, group_index: int, count: int) -> torch.Tensor:
        """Returns the checksums of the first objects of a group, as uint8[count, bytes]."""
        room = self.columns[group_index].layout.block_count * CHECKSUM_BYTES
        return self.buffer[-room:].view(-1, CHECKSUM_BYTES)[:count]


@attrs.frozen(eq=False)
class DeviceSlot(Slot):
    """A bounce buffer in device memory, with the stream that runs all work on it."""

    stream: CopyStream
    _lock: threading.Lock = attrs.field(factory=threading.Lock)

    @contextlib.contextmanager
    def selected(self) -> Iterator[None]:
        """Queues this thread's work on the stream, with no other work on the slot in between."""
        with self._lock, torch.inference_mode(), self.stream:
            yield


@attrs.frozen(eq=False)
class Ring:
    """The bounce buffers of one transfer, in device memory and in host memory."""

    on_device: tuple[DeviceSlot, ...]
    in_host: tuple[Slot, ...]


class BounceRings:
    """Allocates the bounce buffers, and lends a ring of them to each transfer.

    There are ``thread_count`` rings for loads and as many for stores, so neither waits for the
    other. ``host_memory`` allocates host memory, which umbp page-locks if the KV cache is on a GPU.
    """

    def __init__(
        self,
        memory: KVMemory,
        thread_count: int,
        host_memory: Callable[[int], Any],
        *,
        has_checksums: bool = False,
    ) -> None:
        first = memory.regions[0]
        device = first.tensor.device
        extra = CHECKSUM_BYTES * has_checksums
        size = max(SLOT_BYTES, *(layout.object_bytes + extra for layout in memory.layouts))
        self.slot_bytes = size = -(-size // _SLOT_ALIGNMENT) * _SLOT_ALIGNMENT

        def share(slots: int) -> int:
            return max(2, slots // thread_count // (size // SLOT_BYTES))

        counts = {
            TransferKind.LOAD: (share(LOAD_SLOTS), share(LOAD_HOST_SLOTS)),
            TransferKind.STORE: (STORE_SLOTS, STORE_SLOTS),
        }
        device_count, host_count = map(sum, zip(*counts.values(), strict=True))
        # A server maps whole allocations. On our own stream, torch reuses none of the model's.
        with copy_streams(device, (0,), has_priority=False)[0]:
            on_device = device_buffer(thread_count * device_count * size, device)
        host = host_memory(thread_count * host_count * size)
        in_host = torch.frombuffer(host, dtype=torch.uint8)
        if first.device_type == "cuda":
            page_lock(host, first.device_index)
        self.device_region = _region(on_device, first.device_type, first.device_index)
        self.host_region = _region(in_host, "cpu", None)
        pieces = iter(on_device.view(-1, size))

        def device_slot(kind: TransferKind, index: int) -> DeviceSlot:
            piece, number = next(pieces), _STREAMS[kind][index % 2]
            # With priority, because MORI's next call waits for the kernel that empties its slot.
            (stream,) = copy_streams(device, (number,), has_priority=True)
            own = for_one_user(device, stream, has_other_users=thread_count > 1)
            return DeviceSlot(piece, _columns(piece, memory, extra), own)

        host_slots = (
            Slot(piece, _columns(piece, memory, extra)) for piece in in_host.view(-1, size)
        )
        self._idle = {kind: queue.SimpleQueue[Ring]() for kind in counts}
        for kind, (device_count, host_count) in [*counts.items()] * thread_count:
            self._idle[kind].put(
                Ring(
                    tuple(device_slot(kind, index) for index in range(device_count)),
                    tuple(next(host_slots) for _ in range(host_count)),
                )
            )

    @contextlib.contextmanager
    def ring(self, kind: TransferKind) -> Iterator[Ring]:
        """Waits for a free set of bounce buffers, and lends it until all its copies have ended."""
        ring = self._idle[kind].get()
        with contextlib.ExitStack() as ending:
            ending.callback(self._idle[kind].put, ring)
            # Wait after an error, too: queued copies still use the slots and the KV cache.
            for slot in ring.on_device:
                ending.callback(slot.stream.synchronize)
            yield ring


def _columns(
    buffer: torch.Tensor, memory: KVMemory, checksum_bytes: int
) -> dict[int, GroupColumns]:
    columns = {}
    for layout in memory.layouts:
        count = len(buffer) // (layout.object_bytes + checksum_bytes)
        bases, sizes = [buffer.data_ptr()], [layout.object_bytes]
        if checksum_bytes:
            bases.append(buffer.data_ptr() + len(buffer) - count * checksum_bytes)
            sizes.append(checksum_bytes)
        group = layout.group_index
        columns[group] = GroupColumns(ObjectLayout(group, count, bases, sizes, sizes))
    return columns


def _region(buffer: torch.Tensor, device_type: str, device_index: int | None) -> MemoryRegion:
    tensor = buffer.view(torch.int8)
    return MemoryRegion(tensor, tensor.data_ptr(), tensor.numel(), device_type, device_index)
