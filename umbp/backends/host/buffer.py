# SPDX-License-Identifier: Apache-2.0
"""Allocates the host memory of a pool: one page-aligned torch tensor.

The memory is freed together with the last view of the tensor. If the KV cache is on a GPU, the
tensor is page-locked: it is registered with the driver, so that copies run at full speed without
the CPU. torch's own allocator of such memory is not used, because it rounds up to a power of two
and could take nearly twice the capacity (vLLM issue 53042).

On ROCm, the driver allocates a private pool itself, because AMD advises against registering many
gigabytes. It cannot share such memory between processes, nor take it from reserved huge pages. So a
pool in a memory file is registered there, too.

If the driver refuses every size, the memory stays pageable. Copies then go through the driver's own
buffers, and no kernel reads the pool.
"""

import ctypes
import logging
import mmap
import os
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch

from umbp.backends.cache.memory_file import create_memory_file, populate
from umbp.backends.copying import page_locks
from umbp.backends.copying.page_locks import PageLocks, Pause
from umbp.backends.host import huge_file
from umbp.backends.host.prefault import THREADS, Prefault, advise
from umbp.errors import BackendUnavailable, ConfigError
from umbp.machine import huge_pages, limits, numa_policy
from umbp.machine.amd_driver import LIFT_LIMIT
from umbp.machine.rocm import is_rocm
from umbp.options import format_size
from umbp.utils.threads import DaemonExecutor

logger = logging.getLogger(__name__)

_PROGRESS_S: Final = 5.0

_WIPE_ON_FORK: Final = 18  # Module mmap does not name it. It is equal on x86 and Arm.
_HIP_NUMA_USER: Final = 0x20000000  # Without this flag, HIP takes the node nearest to the GPU.
_NODES: Final = Path("/sys/devices/system/node")
_SMALLER_POOL: Final = "lower option total_capacity_bytes or capacity_bytes"


def open_buffer(  # noqa: PLR0913 - keyword-only
    size_bytes: int,
    *,
    numa_node: int | None = None,
    prefault: bool = False,
    device_type: str = "cpu",
    device_index: int | None = None,
    file: Path | None = None,
    offset: int = 0,
    is_private: bool = False,
    is_replaceable: bool = False,
    pause: Pause | None = None,
) -> Any:
    """Allocates host memory for the KV of the given device. Returns a uint8 ``torch.Tensor``.

    For a GPU, the memory is page-locked. For a CPU, ``prefault`` touches every page now. Processes
    that open the same ``file`` share the memory, which begins at ``offset`` in it. ``is_private``
    says that no other process does, which changes only the advice in errors. ``is_replaceable``
    prefers small pieces, which ``release`` can free while the model runs. ``pause`` is called
    between pieces, to leave time for a running model.

    Raises:
        ConfigError: The system cannot provide the memory.
        BackendUnavailable: ``pause`` has reported a shutdown.
    """
    if file is None and device_type == "cuda" and is_rocm():
        # On a thread that ends, because the driver takes the NUMA policy from the thread.
        with DaemonExecutor(1, "umbp-allocate") as thread:
            allocated = thread.submit(_open_with_hip, size_bytes, numa_node, device_index).result()
        if allocated is not None:
            return allocated
    try:
        if file is None:
            mapping = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        else:
            with file.open("r+b") as opened:
                mapping = mmap.mmap(opened.fileno(), size_bytes, offset=offset)
    except (OSError, OverflowError) as error:
        raise ConfigError(
            f"a pool of {format_size(size_bytes)} cannot be allocated ({error}); lower option "
            "total_capacity_bytes or capacity_bytes"
        ) from error
    # A core dump with the pool would take hours, and reveal prompts.
    advice = [mmap.MADV_HUGEPAGE, mmap.MADV_DONTDUMP]
    if file is None:
        # Without this, the kernel would copy each page that is written after a fork. The child must
        # not lack the mapping: it would unmap what is there by then when it deletes the tensor.
        advice.append(_WIPE_ON_FORK)
    for one in advice:
        with suppress(OSError):  # Some kernels, such as gVisor's, do not have it.
            mapping.madvise(one)
    # Finalizers of the ctypes array run before the memory is unmapped. Those of ``mapping`` do not.
    memory = (ctypes.c_uint8 * size_bytes).from_buffer(mapping)
    tensor = torch.frombuffer(memory, dtype=torch.uint8)
    if numa_node is not None:
        _prefer_node(numa_node, tensor)
    pieces = _touched_pieces(tensor.numpy(), pause, in_file=file is not None)
    if device_type == "cuda":
        locks = _open_locks(memory, limits.PIECE_BYTES, device_index)
        if is_replaceable:
            locks.use_small_pieces()
        cure = _cure(in_file=bool(file) and not is_private)
        with ExitStack() as on_error:
            if pause is not None:
                on_error.callback(release, tensor, pause)
            for piece in pieces:
                _register(locks, piece.stop, size_bytes, cure, pause)
            on_error.pop_all()
    elif prefault:
        list(pieces)
    return tensor


def release(buffer: torch.Tensor, pause: Pause) -> None:
    """Unregisters a shared buffer from the GPU driver and drops its pages, piece by piece.

    It calls ``pause`` after each piece, to leave time for the model. No copy may follow.
    """
    locks = page_locks.locks_of(buffer)
    while locks is not None and (end := locks.locked_bytes):
        begun_s = time.monotonic()
        with torch.cuda.device(locks.device_index):
            locks.unlock_some()
        took_s, begin = time.monotonic() - begun_s, locks.locked_bytes
        # The file keeps its content. Unmapping all at once would lock the address space for long.
        advise(buffer.data_ptr() + begin, end - begin, mmap.MADV_DONTNEED)
        pause(took_s)


def open_huge_file(size_bytes: int, numa_node: int | None, *, is_required: bool) -> int | None:
    """Returns the descriptor of a pool's file in huge pages, with all pages allocated.

    With too few pages, raises ``ConfigError`` if ``is_required``, else warns and returns None.
    """

    def take() -> int | None:
        if numa_node is not None:
            _prefer_node(numa_node)
        try:
            with ExitStack() as on_error:
                file = huge_file.reserve(huge_pages.whole_pages(size_bytes))
                on_error.callback(os.close, file)
                huge_file.allocate_and_log(file)
                on_error.pop_all()
        except ConfigError as error:
            huge_pages.refuse_or_warn(str(error), is_required=is_required)
            return None
        return file

    # On a thread that ends, because these pages follow the NUMA policy of the thread.
    with DaemonExecutor(1, "umbp-allocate") as thread:
        return thread.submit(take).result()


def open_sample(
    size_bytes: int, *, in_file: bool, device_type: str, device_index: int | None
) -> Any:
    """Returns a buffer that is allocated and page-locked like a pool, but for this process only.

    With ``in_file``, it lies in a memory file, as a shared pool does.
    """
    with open(create_memory_file("umbp-sample"), "r+b") as shared:
        shared.truncate(size_bytes)
        file = Path(f"/proc/self/fd/{shared.fileno()}") if in_file else None
        return open_buffer(
            size_bytes, device_type=device_type, device_index=device_index, file=file
        )


def page_lock(memory: Any, device_index: int | None) -> None:
    """Registers a small buffer with the GPU driver until it is freed, or raises ``ConfigError``.

    This adds a finalizer to ``memory``, and Python runs the newest finalizer first. So if you
    free the memory in a finalizer of your own, add yours before you call ``page_lock``.
    """
    size_bytes = len(torch.frombuffer(memory, dtype=torch.uint8))
    locks = _open_locks(memory, size_bytes, device_index, is_whole=True)
    _register(locks, size_bytes, size_bytes, "lower option transfer_threads", None)


def _hip() -> ctypes.CDLL:
    return page_locks.linked_runtime()


def _open_with_hip(size_bytes: int, numa_node: int | None, device_index: int | None) -> Any:
    """Allocates with ``hipHostMalloc``, which chooses the size of pages, and faults them all in.

    Returns a uint8 tensor. If the driver refuses this size, raises ``ConfigError``. If it refuses
    even one page, returns None.
    """
    hip, address, flags = _hip(), ctypes.c_void_p(), page_locks.FLAGS
    if numa_node is not None and _prefer_node(numa_node):
        flags |= _HIP_NUMA_USER

    def allocate(size: int) -> int:
        arguments = ctypes.byref(address), ctypes.c_size_t(size), flags
        return page_locks.persist(partial(hip.hipHostMalloc, *arguments))

    with torch.cuda.device(device_index):
        if (status := allocate(size_bytes)) != 0:
            if allocate(mmap.PAGESIZE) != 0:
                return None
            hip.hipHostFree(address)
    if status != 0 or address.value is None:
        raise ConfigError(
            f"the GPU driver refuses to allocate {format_size(size_bytes)} of host memory "
            f"({page_locks.cause(status)}); {_SMALLER_POOL}"
        )
    advise(address.value, size_bytes, mmap.MADV_DONTDUMP)
    memory = (ctypes.c_uint8 * size_bytes).from_address(address.value)
    _when_freed(memory, partial(hip.hipHostFree, address), device_index)
    return torch.frombuffer(memory, dtype=torch.uint8)


def _touched_pieces(
    memory: npt.NDArray[np.uint8], pause: Pause | None, *, in_file: bool
) -> Iterator[slice]:
    """Faults in ``memory`` piece by piece, and yields each piece's slice. Logs the progress.

    With ``in_file``, it writes nothing. It skips the rest once ``pause`` reports a shutdown.
    """

    def touch(part: slice) -> None:
        pages = memory[part][:: mmap.PAGESIZE]
        if not in_file:
            pages.fill(0)
        elif not populate(pages.ctypes.data, len(pages) * mmap.PAGESIZE):
            # Another rank may have stored objects, so only read. That allocates, too, but the
            # kernel may take such pages back.
            pages.max(initial=0)

    prefault = Prefault(memory.ctypes.data, len(memory), touch, lambda: bool(pause and pause(0)))
    begun_s = logged_s = time.monotonic()
    with DaemonExecutor(THREADS, "umbp-prefault") as threads:
        for begin in range(0, len(memory), limits.PIECE_BYTES):
            piece = slice(begin, min(begin + limits.PIECE_BYTES, len(memory)))
            prefault.run(piece, threads)
            yield piece
            now_s = time.monotonic()
            if now_s - (begun_s if piece.stop == len(memory) else logged_s) >= _PROGRESS_S:
                logged_s = now_s
                logger.info(
                    "host memory: %s of %s are ready after %.0f s",
                    format_size(piece.stop),
                    format_size(len(memory)),
                    now_s - begun_s,
                )


def _open_locks(
    memory: Any, piece_bytes: int, device_index: int | None, *, is_whole: bool = False
) -> PageLocks:
    address = torch.frombuffer(memory, dtype=torch.uint8).data_ptr()
    locks = PageLocks(address, piece_bytes, device_index, is_whole=is_whole)
    _when_freed(memory, locks.close, device_index)
    return locks


def _register(locks: PageLocks, end: int, size_bytes: int, cure: str, pause: Pause | None) -> None:
    """Page-locks a buffer of ``size_bytes`` up to ``end``, and calls ``pause`` between pieces.

    If the driver refuses a piece, raises ``ConfigError`` with the advice ``cure``.
    """
    _rest(pause, 0.0)
    while locks.locked_bytes < end and not locks.refusal:
        begun_s = time.monotonic()
        try:
            with torch.cuda.device(locks.device_index):
                locks.lock_next(end)
        except page_locks.Refused as error:
            locked = locks.locked_bytes
            taken = f", after the first {format_size(locked)}" if locked else ""
            raise ConfigError(
                f"the GPU driver refuses to register {format_size(size_bytes)} of host memory "
                f"({error}{taken}); {cure}"
            ) from None
        _rest(pause, time.monotonic() - begun_s)


def _rest(pause: Pause | None, seconds: float) -> None:
    if pause is not None and pause(seconds):
        raise BackendUnavailable("the engine is shutting down")


def _cure(*, in_file: bool) -> str:
    if not in_file:
        return _SMALLER_POOL
    own = "set option dedup_tp_replicated_kv to false (each rank then registers only its share)"
    # The driver counts the pool once for each process.
    return f"{own}, {_SMALLER_POOL}" + (f"; or {LIFT_LIMIT}" if is_rocm() else "")


def _when_freed(memory: Any, release: Callable[[], object], device_index: int | None) -> None:
    """Arranges that ``release`` runs, with this GPU selected, when ``memory`` is collected.

    It does not run in a forked child, or at exit.
    """
    process_id = os.getpid()

    def call() -> None:
        if os.getpid() == process_id:  # A forked child must not use the driver.
            with torch.cuda.device(device_index):
                release()

    weakref.finalize(memory, call).atexit = False


def _prefer_node(node: int, tensor: torch.Tensor | None = None) -> bool:
    """Asks the kernel to take a tensor's pages, or else this thread's, from one NUMA node.

    Warns and returns False if the kernel refuses. Raises ``ConfigError`` for an unknown node.
    """
    if not (_NODES / f"node{node}").is_dir():
        nodes = sorted(int(path.name[4:]) for path in _NODES.glob("node[0-9]*"))
        raise ConfigError(f"option numa_node is {node}, but this machine has {nodes}; name one")
    span = None if tensor is None else (tensor.data_ptr(), len(tensor))
    if refusal := numa_policy.prefer(node, span):
        logger.warning("%s; %s", *numa_policy.ignored_option(node, *refusal))
    return refusal is None
