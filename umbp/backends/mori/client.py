# SPDX-License-Identifier: Apache-2.0
"""Wraps MORI's ``UMBPClient``, and works around problems of MORI 1.2.4.

We found these problems by running MORI's wheel:

* Up to MORI 1.2.4, ``clear()`` on a client without a master makes every later put fail. So umbp
  never calls it. A cache reset only changes the epoch in the keys, and MORI evicts the old objects.
* A put of an existing key returns True and changes nothing, even if the size differs. A get does
  not notice if an object is larger than expected. So in a private pool, an object's name contains
  its size. In a shared pool, names contain no size, because the scheduler looks up names and does
  not know sizes. There, the namespace and the group in the key determine the size.
* A put never evicts to make room for itself. So umbp makes no put larger than the space that MORI
  keeps free (``umbp.backends.mori.pages``), and retries failed objects. MORI 1.2.5 evicts on its
  own thread, a moment after a put, so umbp waits between retries.
* A put returns False for a key that another thread is writing, and for the second of two equal
  keys in one call. So umbp makes one put at a time, and only for keys that do not exist.
* A put returns False while another process writes the key. umbp then checks if the key exists.
* A get protects its objects from eviction for a fixed time, ``UMBP_DRAM_READ_LEASE_MS``. If the get
  takes longer, a put may evict these objects. The get then returns True with bytes of other
  objects. So in a private pool, umbp never runs puts and gets at the same time. In a shared pool,
  other processes may put at any time, so umbp makes small gets, and checksums decide
  (``umbp.backends.mori.checksums``).
* From MORI 1.2.5 on, a put that stalls for 30 s can overwrite other objects. Checksums notice it.
* If a client uses a standalone server, the client's destructor calls the server without a timeout,
  and holds the GIL. So umbp never destroys such a client, and leaks about 16 KiB for each.
* If a process with a client forks, the child process hangs in the client's destructor when it
  exits. So in the child, umbp makes all clients unusable and never destroys them.
* Calls have no timeout. Make them on a thread that another thread watches.
"""

import contextlib
import ctypes
import os
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from umbp.backends.base import Int64Array, MemoryRegion
from umbp.backends.mori.columns import GroupColumns
from umbp.backends.mori.core_dumps import new_memory_undumped
from umbp.backends.mori.library import MoriLibrary, host_memory
from umbp.backends.mori.pages import PoolPlan
from umbp.backends.mori.shared_lock import SharedLock
from umbp.errors import BackendError, BackendUnavailable
from umbp.options import format_size

RANGES_PER_CALL: Final = 8192
"""Maximum number of memory ranges in one call to MORI. Building and reading lists of this length
holds the GIL for about 1 ms, and vLLM's own thread must wait."""

LEASED_BYTES_PER_GET: Final = 32 << 20
"""Maximum size of one get from a shared pool. Copying this much takes about 10 ms."""

REFRESHES_PER_GET: Final = 512
"""Maximum number of objects that one get refreshes. A put may have to wait for this get."""

EVICTION_WAIT_S: Final = 0.001
"""How long to wait before the second retry of a put. Each further retry doubles the wait."""


@attrs.frozen
class Moved:
    """The number of copied objects, and the indices of the objects that failed."""

    object_count: int
    failed: tuple[int, ...]


def move_some(
    move: Callable[[Sequence[str], GroupColumns, Int64Array], Moved],
    indices: Sequence[int],
    names: Sequence[str],
    columns: GroupColumns,
    block_ids: Int64Array,
) -> Moved:
    """Calls ``move`` for only the objects at ``indices``. Its failed indices refer to ``names``."""
    if not indices:
        return Moved(0, ())
    moved = move([names[index] for index in indices], columns, block_ids[list(indices)])
    return Moved(moved.object_count, tuple(indices[at] for at in moved.failed))


def object_names(keys: Sequence[bytes], object_bytes: int) -> list[str]:
    """Returns the names of objects in a private pool: the key in hexadecimal, and the size."""
    suffix = f".{object_bytes}"
    return [key.hex() + suffix for key in keys]


def shared_names(keys: Sequence[bytes], owner: str = "") -> list[str]:
    """Returns a name in a shared pool for each key: ``owner``, followed by the key in hexadecimal.
    ``owner`` tells the objects' format, and their engine if only that one can load them."""
    return [owner + key.hex() for key in keys]


def pool_config(
    library: MoriLibrary,
    plan: PoolPlan,
    *,
    numa_node: int | None = None,
    prefault: bool = False,
    use_hugepages: bool = False,
) -> Any:
    """Returns the ``UMBPConfig`` of a client with its own pool in host memory."""
    config = library.config_type()
    config.page_size = plan.page_bytes
    config.ssd.enabled = False
    dram = config.dram
    dram.capacity_bytes = plan.capacity_bytes
    dram.high_watermark = plan.high_watermark
    dram.low_watermark = plan.low_watermark
    dram.prefault = prefault
    dram.use_hugepages = use_hugepages
    if numa_node is not None:
        # Only a preference: if this NUMA node is full, MORI uses another node. Copies are then
        # slower, but the process does not run out of memory.
        dram.numa_nodes = [numa_node]
    return config


def server_config(library: MoriLibrary, address: str, *, timeout_ms: int) -> Any:
    """Returns the ``UMBPConfig`` for a client of the server at ``address``."""
    config = library.config_type()
    config.ssd.enabled = False
    # Not used, but MORI refuses 0.
    config.dram.capacity_bytes = 1 << 20
    server = library.server_config_type()
    server.address = address
    server.auto_start = False
    server.startup_timeout_ms = timeout_ms
    config.standalone_process = server
    return config


class MoriClient:
    """Wraps one ``UMBPClient`` of MORI. Thread-safe.

    Args:
        put_retries: How often to retry a put that failed.
        objects_per_put: Function that returns how many objects of a given size fit in one put.
        is_shared: Whether other processes use the pool. The caller must then check what it loads.
        master: Address of the master, if the client joins one. Before you create or close the
            client, check that the master answers. MORI's constructor and destructor wait for the
            master without a timeout, and hold the GIL. ``abandon`` runs no destructor.
        owner: See ``shared_names``.
    """

    def __init__(  # noqa: PLR0913 - keyword-only
        self,
        library: MoriLibrary,
        config: Any,
        *,
        put_retries: int,
        objects_per_put: Callable[[int], int] = lambda _: RANGES_PER_CALL,
        is_shared: bool = False,
        master: str | None = None,
        owner: str = "",
    ) -> None:
        self._library = library
        self._put_retries = put_retries
        self._objects_per_put = objects_per_put
        self._is_shared = is_shared
        self._owner = owner
        self._turns = SharedLock()
        self._sink: MemoryRegion | None = None
        try:
            with new_memory_undumped(config.dram.capacity_bytes):
                self._native: Any = library.client_type(config)
        except RuntimeError as error:
            if master is not None:
                raise BackendUnavailable(
                    f"MORI could not join the master at {master} ({error}); it logs the reason to "
                    "standard output"
                ) from error
            if is_shared:
                raise BackendUnavailable(
                    f"the server at {config.standalone_process.address} does not answer "
                    f"({error}); if it is suspended, resume it or restart it"
                ) from error
            raise BackendError(
                f"MORI {library.version} could not open a pool of "
                f"{format_size(config.dram.capacity_bytes)} ({error}); it logs "
                "the reason to standard output"
            ) from error
        if is_shared and master is None:
            _never_destroy(self._native)
        _live_clients.add(self)

    def names(self, keys: Sequence[bytes], object_bytes: int = 0) -> list[str]:
        """Returns the names of objects in MORI. Only a private pool needs ``object_bytes``."""
        if not self._is_shared:
            return object_names(keys, object_bytes)
        return shared_names(keys, self._owner)

    def register(self, region: MemoryRegion) -> None:
        """Registers memory with MORI, which then copies small ranges several times as fast."""
        if not self.share(region):
            raise BackendError(
                f"MORI refused to register {format_size(region.size_bytes)} of "
                f"{region.device_type} memory"
            )

    def deregister(self, region: MemoryRegion) -> None:
        """Undoes ``register`` or ``share``. Call this only when no transfer uses the memory."""
        self._client().deregister_memory(region.address)

    def share(self, region: MemoryRegion) -> bool:
        """Gives a server access to memory. Blocks while the server hangs.

        Returns False if the server is gone, or if the memory cannot be shared. MORI's log says why.
        """
        locations = {"cpu": self._library.cpu_location, "cuda": self._library.gpu_location}
        if region.device_type not in locations:
            raise BackendError(f"MORI does not move memory of device type {region.device_type!r}")
        with contextlib.suppress(RuntimeError):
            return bool(
                self._client().register_memory(
                    region.address,
                    region.size_bytes,
                    locations[region.device_type],
                    -1 if region.device_index is None else region.device_index,
                )
            )
        return False

    def contains(self, names: Sequence[str]) -> list[bool]:
        """Returns, for each object, whether it exists. Does not affect the order of eviction."""
        try:
            found: list[bool] = self._client().batch_exists(names)
        except (RuntimeError, TypeError) as error:
            raise BackendError(f"MORI could not look up {len(names)} objects: {error}") from error
        return found

    def store(
        self,
        names: Sequence[str],
        columns: GroupColumns,
        block_ids: Int64Array,
    ) -> Moved:
        """Stores the blocks whose objects do not exist yet. ``names`` must have no duplicates.

        An object that exists already counts as neither copied nor failed.
        """
        step = min(self._objects_per_put(columns.object_bytes), _objects_per_call(columns))
        copied = 0
        failed: list[int] = []
        for begin in range(0, len(names), step):
            # Release the lock after each call, so that transfers on other threads take turns.
            with self._turns.owned():
                found = self.contains(names[begin : begin + step])
                absent = [begin + index for index, exists in enumerate(found) if not exists]
                refused = self._put(names, columns, block_ids, absent)
            copied += len(absent) - len(refused)
            failed.extend(refused)
        return Moved(copied, tuple(failed))

    def load(self, names: Sequence[str], columns: GroupColumns, block_ids: Int64Array) -> Moved:
        """Copies objects into blocks. Missing objects fail."""
        step = _objects_per_call(columns)
        if self._is_shared:
            step = min(step, max(1, LEASED_BYTES_PER_GET // columns.object_bytes))
        failed: list[int] = []
        for begin in range(0, len(names), step):
            batch = names[begin : begin + step]
            answers = self._get(batch, columns, block_ids[begin : begin + step])
            indices = range(begin, begin + len(batch))
            failed.extend(_refused(indices, answers))
        return Moved(len(names) - len(failed), tuple(failed))

    @property
    def sink(self) -> MemoryRegion:
        """The host memory that ``refresh`` reads into. Register it before the first refresh."""
        if self._sink is None:
            memory = host_memory(REFRESHES_PER_GET)
            self._sink = MemoryRegion(memory, ctypes.addressof(memory), len(memory), "cpu", None)
        return self._sink

    def refresh(self, names: Sequence[str]) -> None:
        """Refreshes objects by reading one byte of each. MORI will evict the last object first."""
        address = self.sink.address
        for end in range(len(names), 0, -REFRESHES_PER_GET):
            batch = names[max(0, end - REFRESHES_PER_GET) : end][::-1]
            pointers = [[address + index] for index in range(len(batch))]
            # Without the lock: it does not matter if a put changes the byte meanwhile.
            self._client().batch_get_ranges_into_ptr(
                batch, pointers, [[1]] * len(batch), [[0]] * len(batch)
            )

    def can_read(self, name: str) -> bool:
        """Returns whether a get of an object's first byte succeeds."""
        get = self._client().batch_get_ranges_into_ptr
        return all(get([name], [[self.sink.address]], [[1]], [[0]]))

    def take_id(self) -> None:
        """Makes MORI choose the id under which a server knows this client, without calling it."""
        # MORI chooses the id before it notices that the memory is not registered.
        self._client().batch_get_into_ptr([""], [self.sink.address], [1])

    def publish(self) -> None:
        """Reports a node's new objects to the master now, not at the next heartbeat."""
        self._client().flush()

    def close(self) -> None:
        """Refuses further calls, and frees the pool when the last running call has returned."""
        self._native = None

    def abandon(self) -> None:
        """Refuses further calls, and never runs the destructor, not even when Python exits."""
        native, self._native = self._native, None
        _never_destroy(native)

    def _get(
        self, names: Sequence[str], columns: GroupColumns, block_ids: Int64Array
    ) -> Sequence[bool]:
        pointers = columns.pointers(block_ids)
        columns_of_ranges = columns.lengths(len(names)), columns.offsets(len(names))
        with contextlib.nullcontext() if self._is_shared else self._turns.shared():
            answers: Sequence[bool] = self._client().batch_get_ranges_into_ptr(
                names, pointers, *columns_of_ranges
            )
        return answers

    def _put(
        self,
        names: Sequence[str],
        columns: GroupColumns,
        block_ids: Int64Array,
        indices: Sequence[int],
    ) -> Sequence[int]:
        """Stores the objects at ``indices``, with retries. Returns the indices that failed."""
        for attempt in range(1 + self._put_retries):
            if attempt and indices and self._is_shared:
                indices = self._absent(names, indices)
            if not indices:
                break
            # Make the first retry at once, because the last put may have evicted enough. Wait
            # longer before each later retry, because MORI 1.2.5 evicts on its own thread.
            if attempt > 1:
                time.sleep(EVICTION_WAIT_S * 2 ** (attempt - 2))
            answers = self._client().batch_put_ranges_from_ptr(
                [names[index] for index in indices],
                [columns.object_bytes] * len(indices),
                columns.pointers(block_ids[list(indices)]),
                columns.lengths(len(indices)),
                columns.offsets(len(indices)),
            )
            indices = _refused(indices, answers)
        if indices and self._is_shared:
            indices = self._absent(names, indices)
        return indices

    def _absent(self, names: Sequence[str], indices: Sequence[int]) -> Sequence[int]:
        """Returns those of ``indices`` whose objects do not exist."""
        return _refused(indices, self.contains([names[index] for index in indices]))

    def _client(self) -> Any:
        # A local reference keeps the native client alive until the call on it has returned.
        native = self._native
        if native is None:
            raise BackendError("the pool is closed")
        return native


def _never_destroy(native: Any) -> None:
    # A list of such clients would not be enough, because Python empties modules when it exits.
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(native))


def _objects_per_call(columns: GroupColumns) -> int:
    return max(1, RANGES_PER_CALL // columns.range_count)


def _refused(indices: Sequence[int], answers: Sequence[bool]) -> list[int]:
    return [index for index, done in zip(indices, answers, strict=True) if not done]


_live_clients: "weakref.WeakSet[MoriClient]" = weakref.WeakSet()


def _abandon_in_child() -> None:
    for client in list(_live_clients):
        client.abandon()


os.register_at_fork(after_in_child=_abandon_in_child)
