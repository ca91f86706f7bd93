# SPDX-License-Identifier: Apache-2.0
"""The few GPU streams on which a process copies KV.

PyTorch has 32 streams for each priority, and hands them out in turn. After 32 requests, it hands
out the model's stream again. The model and the copies would then wait for each other. So umbp asks
only once for each of its streams, and all threads and all later copiers reuse them.

HIP puts all streams of one priority on four hardware queues. vLLM computes at normal priority, and
takes only a few side streams of a higher one. So on ROCm, umbp has four streams of high priority.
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


class CopyStream(Protocol):
    """What a bounce buffer needs of a ``torch.Stream``."""

    def __enter__(self) -> object: ...

    def __exit__(self, kind: object, error: object, traceback: object, /) -> object: ...

    def record_event(self) -> torch.Event: ...

    def synchronize(self) -> None: ...


class SharedStream:
    """A ``CopyStream`` for one of a stream's users. It waits for no later work of the others."""

    def __init__(self, stream: torch.Stream) -> None:
        self._stream = stream
        self._end: torch.Event | None = None

    def __enter__(self) -> None:
        self._end = None
        self._stream.__enter__()

    def __exit__(self, kind: object, error: object, traceback: object, /) -> None:
        self._stream.__exit__(kind, error, traceback)
        self._end = self._stream.record_event()

    def record_event(self) -> torch.Event:
        return self._stream.record_event() if self._end is None else self._end

    def synchronize(self) -> None:
        self.record_event().synchronize()


def is_rocm() -> bool:
    """Like ``host.rocm.is_rocm``, which this lower layer may not import."""
    return torch.version.hip is not None


def copy_streams(
    device: torch.device, numbers: Sequence[int], *, has_priority: bool
) -> list[torch.Stream]:
    """Returns the streams with these numbers, 0 to 3. Call this where the model is submitted."""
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
    # ``with stream`` notes the previous stream in the object, so threads must not share an object.
    return torch._C.Stream(stream.stream_id, stream.device_index, stream.device_type)
