# SPDX-License-Identifier: Apache-2.0
"""The few GPU streams on which a process copies KV.

PyTorch has 32 streams for each priority, and hands them out in turn. After 32 requests, it hands
out the model's stream again. The model and the copies would then wait for each other. So umbp asks
only once for each of its streams, and all threads and all later copiers reuse them.

HIP puts all streams of one priority on four hardware queues. vLLM computes at normal priority, and
takes only a few side streams of a higher one. So on ROCm, umbp has four streams of high priority.

A thread that waits for a stream, or for a plain event, spins in the driver. It takes a core, and
competes for the driver's lock with the thread that launches the forward pass. So umbp's threads
wait only for events that let them sleep.
"""

import threading
from collections.abc import Sequence
from typing import Final, Protocol

import torch

_NORMAL: Final = 0
_HIGH: Final = -1
_COUNT: Final = 4

_taken: dict[tuple[torch.device, int, int], torch.Stream] = {}
_lock: Final = threading.Lock()


class Event(Protocol):
    """What ``torch.Event`` and ``torch.cuda.Event`` have in common."""

    def record(self, stream: torch.Stream = ..., /) -> None: ...

    def wait(self, stream: torch.Stream, /) -> None: ...

    def synchronize(self) -> None: ...


class CopyStream(Protocol):
    """What a bounce buffer needs of a ``torch.Stream``."""

    def __enter__(self) -> object: ...

    def __exit__(self, kind: object, error: object, traceback: object, /) -> object: ...

    def record_event(self) -> Event: ...

    def synchronize(self) -> None: ...


class _DeviceStream:
    """A ``CopyStream`` for one user, who never waits for others' later work on a shared stream."""

    def __init__(self, device: torch.device, stream: torch.Stream, has_other_users: bool) -> None:
        self._device_type = device.type
        self._stream = stream
        self._has_other_users = has_other_users
        self._end: Event | None = None
        with stream:
            self._for_events = current_stream(device)

    def __enter__(self) -> None:
        self._end = None
        self._stream.__enter__()

    def __exit__(self, kind: object, error: object, traceback: object, /) -> None:
        self._stream.__exit__(kind, error, traceback)
        if self._has_other_users:
            self._end = self.record_event()

    def record_event(self) -> Event:
        if self._end is not None:
            return self._end
        event = sleeping_event(self._device_type)
        event.record(self._for_events)
        return event

    def synchronize(self) -> None:
        # Even on an idle stream, a new event would cost a sleep and a wake-up.
        if not self._stream.query():
            self.record_event().synchronize()


def for_one_user(
    device: torch.device, stream: torch.Stream, *, has_other_users: bool
) -> CopyStream:
    """Wraps a stream so that threads wait for it asleep. A CPU's stream is returned as it is.

    With ``has_other_users``, a wait does not cover the work that other users queue later.
    """
    return stream if device.type == "cpu" else _DeviceStream(device, stream, has_other_users)


def sleeping_event(device_type: str) -> Event:
    """Returns an event whose ``synchronize`` sleeps, on CUDA and ROCm.

    ``torch.Event`` takes the same flag, but ignores it. Let a stream wait with ``event.wait``,
    because ``torch.Stream.wait_event`` may take this class for an event that was never recorded.
    """
    if device_type == "cuda":
        # HIP sleeps only if an event has no other flag, and PyTorch adds one unless it is timed.
        is_timed = is_rocm()
        return torch.cuda.Event(blocking=True, enable_timing=is_timed)  # type: ignore[no-untyped-call]
    return torch.Event(device_type)


def current_stream(device: torch.device) -> torch.Stream:
    """Returns this thread's stream, in the class that a ``sleeping_event`` accepts."""
    if device.type == "cuda":
        return torch.cuda.current_stream(device)
    return torch.accelerator.current_stream(device)


def is_rocm() -> bool:
    """Returns whether PyTorch is built for ROCm. This layer may not import ``host.rocm``."""
    return torch.version.hip is not None


def copy_streams(
    device: torch.device, numbers: Sequence[int], *, has_priority: bool
) -> list[torch.Stream]:
    """Returns the process's copy streams with these numbers, 0 to 3.

    Their priority is high with ``has_priority``, on ROCm, or if a normal one would be the model's.
    Call this on the thread that submits the model.
    """
    if has_priority or is_rocm():
        return [_stream(device, _HIGH, number) for number in numbers]
    streams = [_stream(device, _NORMAL, number) for number in numbers]
    if device.type != "cpu" and torch.accelerator.current_stream(device) in streams:
        # The process has used up PyTorch's streams of this priority.
        return [_stream(device, _HIGH, _COUNT + number) for number in numbers]
    return streams


def _stream(device: torch.device, priority: int, number: int) -> torch.Stream:
    with _lock:
        key = device, priority, number
        if key not in _taken:
            _taken[key] = torch.Stream(device=device, priority=priority)
        stream = _taken[key]
    if type(stream) is not torch._C.Stream:  # A stand-in for a GPU.
        return stream
    # ``with stream`` saves the previous stream in the object, so threads must not share an object.
    return torch._C.Stream(stream.stream_id, stream.device_index, stream.device_type)
