# SPDX-License-Identifier: Apache-2.0
"""Copies objects between the GPU KV cache and a pool in host memory.

In the KV cache, a block consists of many small pieces. Copying each piece to the host by itself
would be slow. So a store first gathers the pieces in a buffer in device memory, and then copies the
whole buffer to the pool. A load does the same in reverse. No bytes are copied within host memory.

A transfer's thread shares the GIL with the thread that launches the forward pass. So it prepares
what it can once, and makes few calls for each buffer.
"""

import collections
import contextlib
import copy
import functools
import itertools
import queue
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, TypeVar

import attrs
import torch

from umbp.backends.base import Int64Array, KVMemory
from umbp.backends.copying.gather import DeviceGather, device_buffer
from umbp.backends.copying.host import Announce
from umbp.backends.copying.layouts import neighbour_runs
from umbp.backends.copying.page_locks import piece_bytes_of
from umbp.backends.copying.streams import (
    CopyStream,
    Event,
    copy_streams,
    current_stream,
    for_one_user,
    is_rocm,
)

T = TypeVar("T", bound=tuple[Any, ...])

BOUNCE_BYTES: Final = 16 << 20
"""Size of a bounce buffer in device memory, unless one object is larger. Every transfer thread has
two buffers. With this size, the time to start a copy hardly matters, and the buffers take little
memory from the model."""

ARRIVAL_BYTES: Final = 1 << 30
"""How many bytes of a load may still be missing when ``DeviceCopier.load`` calls ``announce``. The
device copies them while the CPU submits the next step. At 50 GB/s, this takes about 20 ms."""

_TURN_CHUNKS: Final = 8
"""How many buffers' worth a transfer may have queued while another one uses its streams."""

_VIEWS_KEPT: Final = 64
"""How many views of a bounce buffer are cached. A buffer for eight objects has 36 ranges."""


@attrs.frozen(eq=False)
class _Slot:
    """A bounce buffer, and the stream that uses it. ``bounce(begin, end)`` views its bytes."""

    stream: Any
    bounce: Callable[[int, int], Any]


@attrs.frozen(eq=False)
class StreamArrival:
    """An ``Arrival`` for a load whose copies are queued on several streams."""

    device: Any
    ends: Sequence[Event]

    def wait(self) -> None:
        stream = current_stream(self.device)
        for end in self.ends:
            end.wait(stream)


_Slots = tuple[_Slot, _Slot]
"""The two bounce buffers of one transfer."""


@attrs.frozen(eq=False)
class _Lane:
    """The bounce buffers of ``size`` transfers, which may all use the same two streams."""

    idle: "queue.SimpleQueue[_Slots]"
    size: int
    has_other_users: bool

    def give_way(self, queued: "collections.deque[Event]", chunks_alone: int) -> None:
        """Waits for a transfer's queued copies until few are left, so that others get a turn.

        ``chunks_alone`` is how many chunks may stay queued if no other transfer uses the lane.
        """
        is_alone = self.idle.qsize() == self.size - 1
        while len(queued) > (chunks_alone if is_alone else _TURN_CHUNKS):
            queued.popleft().synchronize()


@contextlib.contextmanager
def lent(idle: "queue.SimpleQueue[T]") -> Iterator[T]:
    """Lends bounce buffers to a transfer, and takes them back when all copies have ended."""
    slots = idle.get()
    try:
        yield slots
    finally:
        try:
            # Wait after an error, too: queued copies still use the slots and the KV cache.
            for slot in slots:
                slot.stream.synchronize()
        finally:
            idle.put(slots)


class DeviceCopier:
    """A ``Copier`` with its own streams. Its methods return when all bytes are copied.

    The constructor allocates all buffers, so an engine with too little memory fails at startup.
    Up to ``thread_count`` transfers run at a time. ``pool`` is a uint8 tensor in host memory.

    The streams suffice for two transfers. With more threads, the loads share one half of the
    streams and the stores the other, so that no load queues behind a store.
    """

    def __init__(self, memory: KVMemory, pool: Any, thread_count: int = 1) -> None:
        self._pool, self._piece_bytes = pool, piece_bytes_of(pool)
        self._device = memory.regions[0].tensor.device
        self._gather = DeviceGather(memory)
        self._bounce_bytes = max(BOUNCE_BYTES, self._gather.object_bytes_max)
        # On ROCm, loads in stages need two of the four streams.
        halves = ((0, 0), (1, 1)) if is_rocm() else ((0, 1), (2, 3))
        if thread_count <= len(halves):
            self._loads = self._stores = self._open_lane(halves[:thread_count])
        else:
            self._loads = self._open_lane([halves[0]] * (thread_count - thread_count // 2))
            self._stores = self._open_lane([halves[1]] * (thread_count // 2))

    def store(self, group_index: int, block_ids: Int64Array, offsets: Int64Array) -> None:
        self._copy(group_index, block_ids, offsets, into_pool=True)

    def load(
        self,
        group_index: int,
        block_ids: Int64Array,
        offsets: Int64Array,
        announce: Announce | None = None,
    ) -> None:
        if self._device.type == "cpu":
            # Streams on a CPU have no events to wait for.
            announce = None
        self._copy(group_index, block_ids, offsets, into_pool=False, announce=announce)

    def with_pool(self, pool: Any) -> "DeviceCopier":
        other = copy.copy(self)
        other._pool, other._piece_bytes = pool, piece_bytes_of(pool)
        return other

    def _copy(
        self,
        group_index: int,
        block_ids: Int64Array,
        offsets: Int64Array,
        *,
        into_pool: bool,
        announce: Announce | None = None,
    ) -> None:
        object_bytes = self._gather.object_bytes(group_index)
        at_once = self._bounce_bytes // object_bytes
        runs = neighbour_runs(offsets, object_bytes, at_once)
        chunks = itertools.groupby(runs, lambda run: run[0] - run[0] % at_once)
        lane = self._stores if into_pool else self._loads
        queued: collections.deque[Event] = collections.deque()
        with torch.inference_mode(), lent(lane.idle) as slots:
            with slots[0].stream:
                blocks = self._gather.locate(group_index, block_ids)
            # Wait, because both streams read ``blocks``.
            slots[0].stream.synchronize()
            # The slots take turns: one gathers while the other copies. Each stream runs its work in
            # order, so its buffer can be reused at once.
            quiet_objects = len(offsets) - ARRIVAL_BYTES // object_bytes
            near_end = None
            for slot, (first, of_chunk) in zip(itertools.cycle(slots), chunks, strict=False):
                part = slice(first, min(first + at_once, len(offsets)))
                in_bounce = slot.bounce(0, (part.stop - first) * object_bytes)
                with slot.stream:
                    if into_pool:
                        self._gather.gather(blocks, part, in_bounce)
                    self._move(object_bytes, slot, of_chunk, offsets, into_pool=into_pool)
                    if not into_pool:
                        self._gather.scatter(blocks, part, in_bounce)
                if announce is not None and near_end is None and part.stop >= quiet_objects:
                    near_end = slot.stream.record_event()
                if lane.has_other_users and part.stop < len(offsets):
                    queued.append(slot.stream.record_event())
                    lane.give_way(queued, ARRIVAL_BYTES // (at_once * object_bytes))
            if announce is not None and near_end is not None:
                ends = [slot.stream.record_event() for slot in slots]
                near_end.synchronize()
                announce(StreamArrival(self._device, ends))

    def _move(
        self,
        object_bytes: int,
        slot: _Slot,
        runs: Iterable[tuple[int, int]],
        offsets: Int64Array,
        *,
        into_pool: bool,
    ) -> None:
        """Queues the copies between the pool and a bounce buffer, which the runs fill in turn."""
        end, piece_bytes = 0, self._piece_bytes
        for first, last in runs:
            offset, left = offsets.item(first), (last - first) * object_bytes
            while left:
                # The driver refuses a copy that crosses two registrations.
                size = min(left, piece_bytes - offset % piece_bytes)
                stored, buffered = self._pool[offset : offset + size], slot.bounce(end, end + size)
                if into_pool:
                    stored.copy_(buffered, non_blocking=True)
                else:
                    buffered.copy_(stored, non_blocking=True)
                offset, end, left = offset + size, end + size, left - size

    def _open_lane(self, pairs: Sequence[tuple[int, int]]) -> _Lane:
        """Opens two buffers for each pair of stream numbers."""
        # Streams on a CPU have no events to wait for.
        has_other_users = len(set(pairs)) < len(pairs) and self._device.type != "cpu"
        streams = copy_streams(self._device, [*itertools.chain(*pairs)], has_priority=False)
        slots = [
            self._open_slot(for_one_user(self._device, one, has_other_users=has_other_users))
            for one in streams
        ]
        lane = _Lane(queue.SimpleQueue(), len(pairs), has_other_users)
        for pair in zip(slots[::2], slots[1::2], strict=True):
            lane.idle.put(pair)
        return lane

    def _open_slot(self, stream: CopyStream) -> _Slot:
        with torch.inference_mode(), stream:
            bounce = device_buffer(self._bounce_bytes, self._device)
        # torch releases the GIL whenever it deletes a view.
        view = functools.lru_cache(_VIEWS_KEPT)(lambda begin, end: bounce[begin:end])
        return _Slot(stream, view)
