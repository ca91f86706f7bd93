# SPDX-License-Identifier: Apache-2.0
"""A stand-in for a GPU whose copies take the time of an H200's. It computes nothing.

The connectors' own code for a GPU runs on it, with torch's real calls on small tensors. So their
threads take and release the GIL as they do on a GPU. A block stands for one of an 8B model.
"""

import contextlib
import ctypes
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

import torch

from benchmarks.control_plane.engine import BLOCK_TOKENS
from lab.cache_groups import Layer
from umbp.backends.base import KVMemory
from umbp.backends.copying import device, device_layers, gather, streams, triton_rows, triton_tiles
from umbp.backends.host import pool
from umbp.backends.sharing import pool as shared_pool
from umbp.connector.worker import parts

LAYERS: Final = 32
BLOCK_BYTES: Final = LAYERS * Layer(BLOCK_TOKENS).page_bytes
STORE: Final = "store"
LOAD: Final = "load"
STAGED: Final = "load in stages"

_SCALE: Final = (2 << 20) // BLOCK_BYTES
_BYTES_PER_S: Final = 45e9
_LAUNCH_S: Final = 20e-6
"""How long Triton holds the GIL before it calls the driver."""
_LIBC: Final = ctypes.CDLL(None)


def _call_driver() -> None:
    """Releases the GIL for a moment."""
    _LIBC.getppid()


def _sleep_until(end_s: float) -> None:
    _call_driver()
    if (left_s := end_s - time.monotonic()) > 0:
        time.sleep(left_s)


class _Entered(threading.local):
    stream: "Stream | None" = None


class Stream:
    """A queue of work, of which only the end is known."""

    entered: Final = _Entered()
    model: "Stream"
    priority_range = staticmethod(lambda: (0, 0))

    def __init__(self, device: object = None, priority: int = 0) -> None:
        self.end_s = 0.0
        self.cuda_stream = self

    def __enter__(self) -> None:
        self.entered.stream = self

    def __exit__(self, *_: object) -> None:
        self.entered.stream = None

    @classmethod
    def current(cls, device: object = None) -> "Stream":
        """Returns this thread's stream."""
        return cls.entered.stream or cls.model

    def synchronize(self) -> None:
        """Waits until its work has ended."""
        _sleep_until(self.end_s)

    def record_event(self) -> "_Event":
        """Returns an event after its work."""
        event = _Event()
        event.record(self)
        return event

    def wait_event(self, event: "_Event | Stream") -> None:
        """Lets its later work wait."""
        self.end_s = max(self.end_s, event.end_s)

    wait_stream = wait_event


class _Event:
    def __init__(self, device: object = None, *, enable_timing: bool = False) -> None:
        self.end_s = 0.0

    def record(self, stream: Stream | None = None) -> None:
        self.end_s = max(time.monotonic(), (stream or Stream.current()).end_s)

    def wait(self) -> None:
        Stream.current().wait_event(self)

    def synchronize(self) -> None:
        _sleep_until(self.end_s)

    def query(self) -> bool:
        return time.monotonic() >= self.end_s

    def elapsed_time(self, later: "_Event") -> float:
        return 1000 * (later.end_s - self.end_s)


class _Kernel:
    """Takes Triton's time for a launch. ``work`` gets the kernel's arguments."""

    def __init__(self, work: Callable[..., None]) -> None:
        self._work = work

    def __getitem__(self, grid: tuple[int, ...]) -> Callable[..., None]:
        return self._launch

    def _launch(self, *arguments: object, **options: object) -> None:
        end_s = time.perf_counter() + _LAUNCH_S
        self._work(*arguments, **options)
        while time.perf_counter() < end_s:
            pass
        _call_driver()


class TimedGpu:
    """The bus between the host and the GPU, which carries one copy in each direction at a time.

    Attributes:
        copied: How many blocks it has carried, by ``STORE``, ``LOAD`` and ``STAGED``.
    """

    def __init__(self) -> None:
        self.copied: Counter[str] = Counter()
        self._free_s = {True: 0.0, False: 0.0}
        self._tile_bytes: dict[int, int] = {}
        Stream.model = Stream()

    @property
    def is_idle(self) -> bool:
        """Whether all copies that were queued have ended."""
        return time.monotonic() > max(self._free_s.values())

    def _copy(self, kind: str, size_bytes: int, stream: Stream) -> None:
        begin_s = max(time.monotonic(), stream.end_s, self._free_s[kind == STORE])
        stream.end_s = self._free_s[kind == STORE] = begin_s + size_bytes * _SCALE / _BYTES_PER_S
        self.copied[kind] += size_bytes

    def _move_rows(self, *arguments: Any, into_bounce: bool, **_: object) -> None:
        # Every byte of a bounce buffer crosses the bus once, on the stream of this kernel.
        self._copy(STORE if into_bounce else LOAD, arguments[-1].nbytes, Stream.current())

    def _load_tiles(
        self, _: object, first: int, count: int, tiles: torch.Tensor, *rest: object, **more: object
    ) -> None:
        if id(tiles) not in self._tile_bytes:
            self._tile_bytes[id(tiles)] = triton_tiles.UNIT_BYTES * int(tiles[:, 3].sum())
        self._copy(STAGED, count * self._tile_bytes[id(tiles)], Stream.current())

    def _copy_batch(self, *arguments: Any) -> int:
        """Stands for ``cuMemcpyBatchAsync``."""
        from vllm.v1.simple_kv_offload import cuda_mem_ops

        sizes, count, attributes, stream = *arguments[2:5], arguments[-1]
        order = ctypes.c_uint.from_address(attributes).value
        kind = STORE if order == cuda_mem_ops.CU_MEMCPY_SRC_ACCESS_ORDER_STREAM else LOAD
        self._copy(kind, count * ctypes.c_size_t.from_address(sizes).value, stream)
        _call_driver()
        return 0

    def _for_umbp(self) -> Iterator[tuple[object, str, object]]:
        def open_copier(memory: KVMemory, buffer: torch.Tensor, threads: int) -> object:
            return device.DeviceCopier(memory, buffer, 2 * threads)

        for user in (pool, shared_pool):
            yield user, "open_copier", open_copier
            yield user, "open_layer_copier", device_layers.DeviceLayerCopier
        yield device, "BOUNCE_BYTES", device.BOUNCE_BYTES // _SCALE
        yield streams, "_taken", {}
        yield gather, "_open_rows", triton_rows.TritonRows
        yield triton_rows, "_move_rows", _Kernel(self._move_rows)
        yield triton_tiles, "load_tiles", _Kernel(self._load_tiles)
        yield triton_tiles, "find_address", _Kernel(lambda *_: None)
        yield device_layers.DeviceLayerCopier, "_prove", lambda _: None
        yield parts, "_fence_maker", partial(lambda make, _: make("cuda"), parts._fence_maker)
        yield parts, "hooked_layers", lambda _, names: list(names)
        yield parts, "pass_kind", lambda: "without a graph"

    def _for_simple(self) -> Iterator[tuple[object, str, object]]:
        from vllm.v1.simple_kv_offload import copy_backend, cuda_mem_ops, worker

        yield cuda_mem_ops, "_batch_memcpy", (self._copy_batch, 1)
        yield copy_backend, "current_platform", SimpleNamespace(set_device=lambda _: None)
        yield worker, "PIN_MEMORY", False

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Lets connectors that are opened inside the ``with`` block use this GPU."""
        changes = [
            (torch, "Stream", Stream),
            (torch, "Event", _Event),
            (torch.Tensor, "pin_memory", torch.Tensor.clone),
            (torch.accelerator, "current_stream", Stream.current),
            (torch.cuda, "Stream", Stream),
            (torch.cuda, "Event", lambda **_: _Event()),
            (torch.cuda, "current_stream", Stream.current),
            (torch.cuda, "device", contextlib.nullcontext),
            *self._for_umbp(),
            *self._for_simple(),
        ]
        with contextlib.ExitStack() as stack:
            for owner, name, value in changes:
                stack.enter_context(mock.patch.object(owner, name, value))
            yield
