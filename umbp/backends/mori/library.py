# SPDX-License-Identifier: Apache-2.0
"""Loads MORI's Python module, but only when a backend needs it.

Importing ``mori.umbp`` takes about two seconds and hundreds of MiB, and loads PyTorch, the HIP
runtime and shared libraries that a machine may lack. So umbp imports it only inside functions. If
the import fails, the error of ``load_mori`` says in one line what is missing.
"""

import ctypes
import importlib
import mmap
import os
import re
import weakref
from pathlib import Path
from typing import Any, Final

import attrs

from umbp.backends.host.prefault import advise
from umbp.backends.mori.install import preload_hip_cuda
from umbp.backends.mori.machines import why_no_mori
from umbp.backends.mori.variables import drop_workload_trace
from umbp.errors import BackendError, BackendUnavailable
from umbp.options import format_size
from umbp.utils.text import one_line

LOG_LEVELS: Final = ("debug", "info", "warn", "error", "critical")
"""The log levels that MORI 1.2.4 knows. MORI ignores all other values."""

_LOG_LEVEL_VARIABLE: Final = "MORI_UMBP_LOG_LEVEL"
READ_LEASE_VARIABLE: Final = "UMBP_DRAM_READ_LEASE_MS"

DEFAULT_READ_LEASE_MS: Final = 500
"""The default of ``UMBP_DRAM_READ_LEASE_MS`` in MORI 1.2.4."""

MESSAGE_BYTES_VARIABLE: Final = "UMBP_GRPC_MAX_MESSAGE_BYTES"
MESSAGE_BYTES: Final = 1 << 30
"""The largest message to or from a master. MORI's 64 MiB do not hold a large pool's index."""

_DISTRIBUTION: Final = "amd-mori>=1.2.4"
_NEEDED_CALLS: Final = (
    "batch_exists",
    "batch_get_ranges_into_ptr",
    "batch_put_ranges_from_ptr",
    "register_memory",
)
_SHARED_LIBRARY: Final = re.compile(r"lib[\w+.-]*\.so[\w.]*")
_RUNTIME: Final = re.compile(r"lib(amdhip64|hsa-runtime64|cudart)\.so")
_ON_CUDA_MARKER: Final = "umbp_hip_on_cuda"
"""A symbol that only the HIP runtime in the folder ``hip_cuda`` exports."""
_GATHER_KERNEL_VARIABLE: Final = "UMBP_DRAM_GATHER_KERNEL"
_REASON_CHARS_MAX: Final = 300


@attrs.frozen
class MoriLibrary:
    """The parts of MORI that umbp uses.

    ``is_on_cuda`` says whether MORI uses CUDA instead of ROCm.
    """

    version: str
    client_type: Any
    config_type: Any
    server_config_type: Any
    node_config_type: Any
    cpu_location: Any
    gpu_location: Any
    is_on_cuda: bool = False


def load_mori(
    log_level: str | None = None, *, default_read_lease_ms: int | None = None
) -> MoriLibrary:
    """Imports MORI, or raises ``BackendUnavailable``.

    Also sets environment variables for MORI, and for the servers that this process starts.
    ``log_level`` overwrites ``MORI_UMBP_LOG_LEVEL``. ``default_read_lease_ms`` applies only if
    ``UMBP_DRAM_READ_LEASE_MS`` is not set. On CUDA, umbp turns off MORI's gather kernel, unless
    ``UMBP_DRAM_GATHER_KERNEL`` is set. The limit of messages is a default, too.
    """
    drop_workload_trace()
    os.environ.setdefault(MESSAGE_BYTES_VARIABLE, str(MESSAGE_BYTES))
    if log_level is not None:
        os.environ[_LOG_LEVEL_VARIABLE] = log_level
    if default_read_lease_ms is not None:
        os.environ.setdefault(READ_LEASE_VARIABLE, str(default_read_lease_ms))
    try:
        preload_hip_cuda()
        mori = importlib.import_module("mori")
        native = importlib.import_module("mori.cpp")
        umbp_module = importlib.import_module("mori.umbp")
    except (ImportError, OSError, RuntimeError) as error:
        raise BackendUnavailable(_why_not_loaded(error)) from error
    version = str(getattr(mori, "__version__", "unknown"))
    client_type = umbp_module.UMBPClient
    missing = [name for name in _NEEDED_CALLS if not hasattr(client_type, name)]
    if missing:
        raise BackendUnavailable(
            f"MORI {version} has no {missing[0]}: pip install '{_DISTRIBUTION}'"
        )
    is_on_cuda = _is_on_cuda()
    if is_on_cuda:
        os.environ.setdefault(_GATHER_KERNEL_VARIABLE, "0")
    return MoriLibrary(
        version=version,
        client_type=client_type,
        config_type=umbp_module.UMBPConfig,
        server_config_type=umbp_module.UMBPStandaloneProcessConfig,
        node_config_type=umbp_module.UMBPDistributedConfig,
        cpu_location=native.MemoryLocationType.CPU,
        gpu_location=native.MemoryLocationType.GPU,
        is_on_cuda=is_on_cuda,
    )


def parse_read_lease_ms(text: str) -> int:
    """Parses ``UMBP_DRAM_READ_LEASE_MS`` like MORI: 0 or invalid text means the default."""
    return (int(text) if text.isascii() and text.isdecimal() else 0) or DEFAULT_READ_LEASE_MS


def server_binary(name: str) -> Path:
    """Returns the path of a program that comes with MORI. Call ``load_mori`` first."""
    mori = importlib.import_module("mori")
    path = Path(str(mori.__file__)).parent / name
    if not os.access(path, os.X_OK):
        raise BackendUnavailable(f"MORI has no program {path}: pip install '{_DISTRIBUTION}'")
    return path


def host_memory(size_bytes: int) -> Any:
    """Allocates host memory that a MORI server can map. Deleting the last reference frees it."""
    mori = importlib.import_module("mori.umbp")
    allocator = mori.UMBPHostMemAllocator()
    handle = allocator.alloc(size_bytes, mori.UMBPHostBufferBacking.AnonymousShm, prefault=False)
    if not handle:
        raise BackendError(f"MORI could not allocate {format_size(size_bytes)} of host memory")
    advise(handle.ptr, size_bytes, mmap.MADV_DONTDUMP)
    memory = (ctypes.c_uint8 * size_bytes).from_address(handle.ptr)
    weakref.finalize(memory, allocator.free, handle).atexit = False
    return memory


def runtime_directories() -> list[str]:
    """Returns the directories of this process's HIP, HSA and CUDA runtimes.

    With these directories in ``LD_LIBRARY_PATH``, a MORI server loads the same libraries.
    """
    found: dict[str, None] = {}
    for line in Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace").splitlines():
        path = line.partition("/")[2].strip()
        if _RUNTIME.match(path.rpartition("/")[2]):
            found["/" + path.rpartition("/")[0]] = None
    return list(found)


def hip_device_count() -> int | None:
    """Returns how many devices MORI's HIP runtime sees, or None if no HIP runtime is loaded."""
    count = ctypes.c_int(0)
    try:
        # Importing MORI puts its libraries, and so the runtime, into the global scope.
        ctypes.CDLL(None).hipGetDeviceCount(ctypes.byref(count))
    except AttributeError:
        return None
    return count.value


def hip_bus_ids() -> tuple[str, ...]:
    """Returns the PCI address of each device of MORI's HIP runtime, or "" if it is unknown."""
    texts = [ctypes.create_string_buffer(64) for _ in range(hip_device_count() or 0)]
    for index, text in enumerate(texts):
        ctypes.CDLL(None).hipDeviceGetPCIBusId(text, len(text), index)
    return tuple(text.value.decode().lower() for text in texts)


def _is_on_cuda() -> bool:
    return hasattr(ctypes.CDLL(None), _ON_CUDA_MARKER)


def _why_not_loaded(error: Exception) -> str:
    """Returns one line that says why MORI cannot be loaded."""
    if isinstance(error, ModuleNotFoundError) and error.name == "mori":
        return why_no_mori() or (
            f"MORI is not installed: pip install '{_DISTRIBUTION}' "
            "(it has wheels for Python 3.10 and 3.12)"
        )
    text = one_line(error)[:_REASON_CHARS_MAX]
    library = _SHARED_LIBRARY.search(text)
    if library is not None and "cannot open shared object file" in text:
        return (
            f"MORI is installed but its shared library {library.group()} is missing: run "
            "`umbp mori-setup`, which lists everything that is missing"
        )
    return f"MORI is installed but cannot be loaded: {text}"
