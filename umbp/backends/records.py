# SPDX-License-Identifier: Apache-2.0
"""The values that the connector and a backend exchange. Import them from ``umbp.backends.base``."""

import enum
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Protocol

import attrs
import numpy as np
import numpy.typing as npt

from umbp.machine.site import HostSite as HostSite
from umbp.machine.site import PoolSite as PoolSite
from umbp.prefix_use import PrefixUse

Int64Array = npt.NDArray[np.int64]

FROM_DISK: Final = 2
"""The byte of ``WorkerPool.tiers_of`` for an object that is only on disk, or was read from there
for the next load."""

DISK_READ_RATE: Final = "disk_read_bytes_per_s"
"""The entry of ``PoolStats.disk`` with the bytes per second of the last reads, or 0 if unknown."""

OF_ALL_ENGINES: Final = "all_"
"""Begins an entry of ``PoolStats.disk`` that also has what other engines of the pool count."""

DISK_RELIABLE_BYTES: Final = "disk_reliable_bytes"
"""The entry of ``PoolStats.disk`` with the disk's capacity, or 0 while the disk cannot serve, takes
no new KV or is behind with its writes. A pool with a reliable disk need not be exclusive: it can
keep copies of blocks that the GPU has."""

DISK_IS_STORE: Final = "disk_is_store"
"""The entry of ``PoolStats.disk`` that is 1 if other hosts share the disk, and so its capacity."""

DISK_PREFILL_RATE: Final = "disk_prefill_tokens_per_s"
"""The entry of ``PoolStats.disk`` with the speed of prefill that earlier engines have left there,
or 0. An engine uses it until it has measured its own."""


def _int64(value: Any) -> Int64Array:
    return np.ascontiguousarray(value, dtype=np.int64)


@attrs.frozen(eq=False)
class ObjectLayout:
    """The addresses of the blocks of one KV cache group in the GPU KV cache.

    A block consists of several byte ranges. Range ``r`` of block ``b`` has ``range_bytes[r]`` bytes
    at ``base_addresses[r] + b * block_strides[r]``. An *object*, the stored copy of one block on
    one rank, contains these ranges in order.
    """

    group_index: int
    block_count: int
    base_addresses: Int64Array = attrs.field(converter=_int64)
    block_strides: Int64Array = attrs.field(converter=_int64)
    range_bytes: Int64Array = attrs.field(converter=_int64)

    @property
    def object_bytes(self) -> int:
        """The size of one block's object: the sum of its ranges."""
        return int(self.range_bytes.sum())

    @property
    def range_offsets(self) -> Int64Array:
        """Offset of each range in the object, as int64[ranges]."""
        return np.concatenate(([0], np.cumsum(self.range_bytes)[:-1])).astype(np.int64)

    def addresses(self, block_ids: Int64Array) -> Int64Array:
        """Returns the address of every range of these blocks, as int64[blocks, ranges]."""
        return self.base_addresses[None, :] + block_ids[:, None] * self.block_strides[None, :]


@attrs.frozen(eq=False)
class MemoryRegion:
    """One contiguous allocation that contains KV.

    Attributes:
        tensor: 1-D int8 ``torch.Tensor`` over the allocation. It keeps the memory allocated.
        device_type: Torch device type, such as ``"cpu"`` or ``"cuda"`` (also for ROCm).
        device_index: Index of the device in this process. None on a CPU.
    """

    tensor: Any
    address: int
    size_bytes: int
    device_type: str
    device_index: int | None


@attrs.frozen(eq=False)
class KVMemory:
    """The GPU KV cache of one worker: its allocations, and the layout of each cache group.

    Attributes:
        namespace: All keys of this engine begin with these bytes. Empty if they are unknown.
    """

    regions: tuple[MemoryRegion, ...]
    layouts: tuple[ObjectLayout, ...]
    namespace: bytes = b""

    def layout(self, group_index: int) -> ObjectLayout:
        """Returns the layout of a group, or raises ``KeyError``."""
        for layout in self.layouts:
            if layout.group_index == group_index:
                return layout
        raise KeyError(group_index)


@attrs.frozen(eq=False)
class TransferPart:
    """The blocks that a job moves for one cache group.

    Attributes:
        keys: The key of each block's object.
        block_ids: The id of each block in the GPU KV cache, in the same order.
        parent: For a store, the key of the block before ``keys[0]`` in the prompt. None if there is
            no such block, if the group needs no earlier blocks, or if umbp does not know it.
    """

    group_index: int
    keys: Sequence[bytes]
    block_ids: Int64Array = attrs.field(converter=_int64)
    parent: bytes | None = None


@attrs.frozen(eq=False)
class TransferJob:
    """One load or one store on one rank: the blocks to copy, and the conditions of the copy.

    Attributes:
        job_id: Unique among the jobs of this worker that have no result yet.
        deadline_s: A time of ``time.monotonic()``. If the job has not started by then, it must not
            start, and its result is ``NOT_ATTEMPTED``.
        fence: Waits for the GPU work that must finish before the transfer. The backend calls this
            function on its own thread before it copies. The job starts when the fence returns. If
            the fence hangs, the deadlines of this job and of the jobs behind it still apply.
        may_arrive: Whether ``poll`` may report this load as ``ARRIVING``.
        stays_in_memory: Whether host memory may take an object of this store although the disk has
            it already. Without this, an engine with a slow disk would compute that block again in
            each turn of a chat.
        is_essential: Whether giving this load up costs more than a hit: a forward pass waits for
            the load, or vLLM would fail its request. A pool that waits for the end of a stall
            should let this load wait, too.
    """

    job_id: int
    parts: tuple[TransferPart, ...]
    deadline_s: float
    fence: Callable[[], None] | None = None
    may_arrive: bool = False
    stays_in_memory: bool = False
    is_essential: bool = False

    @property
    def object_count(self) -> int:
        """Number of objects in all parts."""
        return sum(len(part.keys) for part in self.parts)


class TransferOutcome(enum.Enum):
    """What a job reports. ``STALLED`` and ``ARRIVING`` may each come once, before the job ends."""

    DONE = "done"
    """Load: every byte is in place. Store: every object exists, even if another job stored it."""
    FAILED = "failed"
    """Load: an object is missing or unreadable. The content of the job's blocks is undefined.
    Store: at least one object was not stored. All other objects were stored."""
    NOT_ATTEMPTED = "not_attempted"
    """Nothing was read or written, for example because the job was late or the queue was full."""
    STALLED = "stalled"
    """The job has not ended. It has run longer than ``transfer_timeout_ms``, and may still use its
    blocks. umbp keeps the blocks pinned until the job ends. The request no longer waits."""
    ARRIVING = "arriving"
    """The load has not ended, but it can no longer fail. GPU work that waits for
    ``JobResult.arrival`` finds every byte in place. ``DONE`` must follow. Pools that queue copies
    on a GPU report this. vLLM can then submit its next step while the GPU copies the last bytes."""


class Arrival(Protocol):
    """Lets the GPU wait for the bytes of a load."""

    def wait(self) -> None:
        """Tells the GPU to finish the load before any work that this thread submits later.

        The thread that submits the forward pass may call this any number of times, even after the
        load has ended. This method must not block.
        """


@attrs.frozen
class JobResult:
    """The result of a job, or a report that it has stalled or is arriving.

    Attributes:
        bytes_moved: Bytes that this job copied. A store does not copy objects that already exist.
        failed_keys: Keys that were missing, unreadable or not stored.
        reason: One line for the log. Empty if the outcome is ``DONE`` or ``ARRIVING``.
        arrival: Lets the GPU wait for the load. Set if the outcome is ``ARRIVING``.
        bytes_left: With ``ARRIVING``, at most this many bytes have not reached the GPU yet. None if
            the pool does not know.
    """

    job_id: int
    outcome: TransferOutcome
    bytes_moved: int = 0
    failed_keys: tuple[bytes, ...] = ()
    reason: str = ""
    arrival: Arrival | None = None
    bytes_left: int | None = None


@attrs.frozen
class PrefillRate:
    """How fast an engine computes prompts of recent lengths, and the KV of its largest pool.

    Both are 0 if the engine reads its disk however slow that is.
    """

    tokens_per_s: int
    bytes_per_s: int


@attrs.frozen(eq=False)
class Prefix:
    """One refresh for ``WorkerPool.refresh``: the keys of a prompt, and how long to keep them.

    Attributes:
        keys: Keys of all cache groups, in the order of the prompt. The pool should evict the last
            key first. Many keys may have no object, and the list may be empty.
        prefix_id: Names the request, and is equal in all its refreshes. Empty without a request.
        priority: For ``IDLE``: the pool should evict lower priorities first. Priorities rise with
            time, and are higher for prompts that are likely to come back. For ``WAITING``: 1 if the
            request will start before all requests that have a hold so far, and otherwise 0.
        tail_counts: For each group with a window or a recurrent state, how many of its objects the
            load of a ``WAITING`` prefix needs, counted back from the last object that exists. The
            load cannot use the other groups' objects after that one.
        is_renewal: Whether this refresh repeats a ``WAITING`` refresh. The renewals of an engine
            come in rounds, and the request that starts next comes last in its round.
        ignores_disk: Whether the result should count an object as missing if only the disk has it.
            umbp sets this while the disk is slow to read, and then stores the object in host memory
            again.
        prefill: A pool with a disk gets this now and then, in a refresh without keys.
    """

    keys: Sequence[bytes]
    use: PrefixUse = PrefixUse.RUNNING
    prefix_id: str = ""
    priority: float = 0.0
    tail_counts: Mapping[int, int] = attrs.field(factory=dict)
    is_renewal: bool = False
    ignores_disk: bool = False
    prefill: PrefillRate | None = None


@attrs.frozen
class PoolStats:
    """How large and how full a pool is. Values that the backend does not know are None.

    Attributes:
        used_bytes: Memory in use. The pool may round up the size of each object.
        disk: Counters and gauges of the pool's disk, by name.
            ``umbp.connector.reporting.metric_table`` lists the names.
        checksum_failures: How many objects loads have found with wrong bytes, not counting objects
            on disk.
        is_reported_elsewhere: Whether another engine that uses the same pool reports its gauges.
    """

    capacity_bytes: int
    used_bytes: int | None = None
    object_count: int | None = None
    evicted_count: int | None = None
    disk: Mapping[str, int] = attrs.field(factory=dict)
    checksum_failures: int | None = None
    is_reported_elsewhere: bool = False


@attrs.frozen
class WorkerSite:
    """Describes the worker that opens a ``WorkerPool``.

    Attributes:
        rank_count: Number of workers of the engine.
        device_type: Torch device type of the GPU KV cache.
        device_index: Index of the device in this process. None on a CPU.
        instance: Name of this engine, unique among the engines that run on this host.
        transfer_timeout_ms: How long a job may run before it counts as stalled.
        physical_device_index: Index of the device on the host. None on a CPU.
        dp_index: Index of this engine among data-parallel engines.
        pool_socket: Path of the socket through which the ranks of ``pool`` share it. None if this
            rank has its own pool. See ``Backend.keeps_one_copy``.
        pools: All pools of the engine. Empty: they are equal, and on one host.
        shards: See ``SchedulerSite``.
        stall_limit_ms: How long a copy inside the engine may run before the engine stops. None if
            the user has set ``timeout_ms``, which is then the limit.
        has_chosen_size: Whether the pool's size is umbp's choice, and not the user's.
    """

    rank: int
    rank_count: int
    device_type: str
    device_index: int | None
    instance: str
    transfer_timeout_ms: int
    physical_device_index: int | None = None
    dp_index: int = 0
    pool_socket: Path | None = None
    pools: tuple[PoolSite, ...] = ()
    shards: Mapping[int, tuple[int, ...]] = attrs.field(factory=dict, hash=False)
    stall_limit_ms: int | None = None
    has_chosen_size: bool = False

    @property
    def pool(self) -> PoolSite:
        """The pool of this rank."""
        return next(one for one in self.all_pools if self.rank in one.ranks)

    @property
    def pools_on_host(self) -> tuple[PoolSite, ...]:
        """The engine's pools on this rank's host."""
        host = self.pool.host
        return tuple(one for one in self.all_pools if one.host == host)

    @property
    def all_pools(self) -> tuple[PoolSite, ...]:
        """All pools of the engine: ``pools``, or equal pools on one host if that is empty."""
        return self.pools or PoolSite.equal(self.rank_count, has_one_pool=bool(self.pool_socket))


@attrs.frozen(eq=False)
class LookupPart:
    """The block hashes of a ``LookupQuestion`` for one cache group. ``hashes`` may be empty."""

    group_index: int
    hashes: Sequence[bytes]


@attrs.frozen(eq=False)
class LookupQuestion:
    """One lookup: asks which blocks the pool has for every rank.

    Attributes:
        question_id: Names the lookup in its answer. A client never gets the same id twice.
        epoch: The epoch in the keys to look for. A cache reset changes it.
        extra_s: How much longer than ``lookup_timeout_ms`` umbp waits for the answer.
    """

    question_id: int
    epoch: int
    parts: tuple[LookupPart, ...]
    extra_s: float = 0.0


@attrs.frozen(eq=False)
class LookupAnswer:
    """The answer to one lookup: which of its blocks are stored, and in which tier.

    Attributes:
        present: One bool array for each part of the lookup, or None if the lookup failed. An array
            has one entry for each block. The entry is True if every rank has the block.
        reason: One line for the log if ``present`` is None.
        lacking: Function for the lookup log. Takes the index of a part, and the index of a block
            in this part. Returns a rank that lacks the block, or None if every rank has it. The
            attribute is None if the client cannot tell which ranks lack a block.
        from_disk: Arrays like ``present``. An entry is True if the block is ``FROM_DISK`` on any
            rank. The attribute is None if no block is.
        only_on_disk: Like ``from_disk``, but leaves out the blocks that all ranks have read ahead.
    """

    question_id: int
    present: tuple[npt.NDArray[np.bool_], ...] | None
    reason: str = ""
    lacking: Callable[[int, int], int | None] | None = attrs.field(
        default=None, eq=False, repr=False
    )
    from_disk: tuple[npt.NDArray[np.bool_], ...] | None = None
    only_on_disk: tuple[npt.NDArray[np.bool_], ...] | None = None


@attrs.frozen
class SchedulerSite:
    """Describes the scheduler that opens a ``LookupClient``.

    Attributes:
        replicated_groups: Indexes of the groups whose blocks have only the object of rank 0.
        shards: By group index, the ranks whose objects make up a block. A group that is not listed
            has an object for each rank. This covers ``replicated_groups``, repeated KV heads, and
            groups that a pipeline stage lacks.
    """

    namespace: bytes
    rank_count: int
    instance: str
    lookup_timeout_ms: int
    replicated_groups: frozenset[int] = frozenset()
    shards: Mapping[int, tuple[int, ...]] = attrs.field(hash=False)

    @shards.default
    def _replicated_shards(self) -> Mapping[int, tuple[int, ...]]:
        return dict.fromkeys(self.replicated_groups, (0,))
