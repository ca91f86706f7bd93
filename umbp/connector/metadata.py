# SPDX-License-Identifier: Apache-2.0
"""The messages between the scheduler's side and the workers, one per step in each direction.

They contain only numbers, strings, bytes and lists, which vLLM can serialize. With SHA-256, each
block adds 36 bytes to a message: 32 for its hash, and 4 for its id.
"""

import logging
import struct
from collections.abc import Sequence
from typing import TypeAlias

import attrs
import numpy as np
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
)

from umbp.backends.base import Int64Array
from umbp.backends.records import PrefillRate
from umbp.fsm import (
    Event,
    RankArriving,
    RankFailed,
    RankStalled,
    RankSucceeded,
    TransferLease,
)
from umbp.fsm.request import ObjectPin
from umbp.retention.engine import HashRange

logger = logging.getLogger(__name__)


def pack_ids(block_ids: Sequence[int]) -> bytes:
    """Packs block ids as int32, like vLLM's block tables."""
    # This is three times as fast as numpy.
    return struct.pack(f"={len(block_ids)}i", *block_ids)


def unpack_ids(packed: bytes) -> Int64Array:
    return np.frombuffer(packed, dtype=np.int32).astype(np.int64)


@attrs.define
class PlanPart:
    """The blocks of one KV cache group in a transfer.

    ``hashes`` joins their block hashes, of ``hash_bytes`` each, and ``block_ids`` is from
    ``pack_ids``. ``parent_hash`` names the block that the first block is useless without.
    """

    group_index: int
    hash_bytes: int
    hashes: bytes
    block_ids: bytes
    parent_hash: bytes | None = None


Overlap: TypeAlias = ObjectPin


@attrs.define
class TransferPlan:
    """One load or store, in the form that the scheduler's side sends to every worker."""

    job_id: int
    request_id: str  # Empty if a store belongs to no request.
    epoch: int
    parts: list[PlanPart]
    synchronous: bool = False  # This step's forward pass reads the loaded blocks.
    overlap: Overlap | None = None  # Set if the load overlaps with computing.
    step: int = 0  # A store must wait for the GPU's work in this step.

    @property
    def is_promised(self) -> bool:
        """Whether this load's request runs in the step that starts the load, and must not fail."""
        return self.overlap is not None and self.overlap.in_step


def plan_of(lease: TransferLease) -> TransferPlan:
    """Converts the core's record of a transfer to the ``TransferPlan`` that every worker gets."""
    # vLLM's queue of free blocks has the end of a prompt first. Pools expect its beginning first.
    is_backwards = lease.is_deferred
    parts = [
        PlanPart(
            part.group_index,
            len(part.block_hashes[0]),
            b"".join(part.block_hashes[::-1] if is_backwards else part.block_hashes),
            pack_ids(part.block_ids[::-1] if is_backwards else part.block_ids),
            part.parent_hash,
        )
        for part in lease.parts
    ]
    return TransferPlan(
        lease.job_id,
        lease.request_id,
        lease.epoch,
        parts,
        lease.synchronous,
        lease.object_pin,
        lease.step,
    )


@attrs.define
class RefreshPlan:
    """Tells the workers how a request uses its blocks, which sets their order of eviction.

    A worker turns the plan into a ``umbp.backends.base.Prefix``, which explains the other fields.

    Attributes:
        use: The value of a ``PrefixUse``.
        hashes: Joined block hashes, of ``hash_bytes`` each.
        ranges: Which of these hashes each cache group refreshes.
        check_id: Unless 0, workers report missing blocks in a ``RankLoss`` with this id.
        hash_indexes: If given, the packed index of each hash in the request's ``block_hashes``.
            Workers then report what they have in ``RankFinds``.
    """

    request_id: str
    use: str
    hash_bytes: int
    hashes: bytes
    ranges: list[HashRange]
    priority: float = 0.0
    check_id: int = 0
    tail_counts: dict[int, int] | None = None
    is_renewal: bool = False
    hash_indexes: bytes = b""
    ignores_disk: bool = False


@attrs.define
class Repeat:
    """Asks the workers to repeat the job results from before ``before_step`` that never came."""

    before_step: int
    heard: list[set[int]]  # For each rank, the serials of results that have come after a gap.


@attrs.define
class StepMetadata(KVConnectorMetadata):
    """The message from the scheduler's side to every worker, once per step."""

    epoch: int  # Loads of an earlier epoch fail.
    loads: list[TransferPlan] = attrs.field(factory=list)
    stores: list[TransferPlan] = attrs.field(factory=list)  # Of steps whose results vLLM has.
    cancels: list[int] = attrs.field(factory=list)  # Job ids.
    # Loads that must fail at once, because vLLM waits for them.
    refused: list[TransferPlan] = attrs.field(factory=list)
    is_idle: bool = False  # The step computes nothing.
    refreshes: list[RefreshPlan] = attrs.field(factory=list)  # Come before the stores.
    last_pin_id: int = 0  # Object pins up to this id end, unless a load of this step takes them.
    unread: list[int] = attrs.field(factory=list)  # Ids of loads that this step need not await.
    zeroes_blocks: bool = False  # The step zeroes new blocks, so overlapped loads must wait.
    only_copies: bool = False  # The step copies blocks, but has no pass that its result waits for.
    reset_job_id: int = 0  # Transfers up to this id are older than vLLM's last reset.
    empties_disk: bool = False  # The first step after this engine has reset a pool with a disk.
    prefill: PrefillRate | None = None  # Now and then, for a pool with a disk.
    shuts_down: bool = False  # The engine runs this step only to finish its stores.
    # These fields are for ``umbp.connector.worker.changes``.
    was_reset: bool = False  # A request wants to start after a reset, so the weights may be new.
    follows_end: bool = False  # A request has ended since the last pass or check of a reset.
    only_reports: bool = False  # An idle engine runs this step only for its metrics.
    model_version: int = 0  # Of the last ``ModelChange`` that the scheduler has heard of.
    # These fields are for ``umbp.connector.redelivery``.
    number: int = 0  # Counts the steps from 1.
    received: tuple[int, ...] = ()  # For each rank, how many job results have come without a gap.
    dropped: "list[StepMetadata]" = attrs.field(factory=list)  # The messages of dropped steps.
    repeat: Repeat | None = None


@attrs.define
class RankResult:
    """The result of a job, which is one rank's part of a load or store.

    If ``stalled`` or ``arriving`` is True, the rank may still write to the job's blocks, and sends
    another result later. Otherwise, the rank no longer uses the blocks.
    """

    job_id: int
    rank: int
    succeeded: bool
    attempted: bool = True
    bytes_moved: int = 0
    failed_hashes: list[bytes] = attrs.field(factory=list)
    reason: str = ""
    stalled: bool = False
    arriving: bool = False
    seconds: float = 0.0  # How long a load took. Only ranks whose loads can overlap say so.
    early_share: float | None = None  # Of a load in stages: the share of its bytes in stage 0.
    serial: int = attrs.field(default=0, eq=False)  # Counts the rank's results from 1.


@attrs.define
class RankEvictions:
    """The keys that a rank's pool has evicted. Workers send them only if vLLM publishes KV events.

    The first ``results_before`` job results in the same ``WorkerMetadata`` are older than the
    eviction. None means that all results are older. If a newer result reports a store, the rank may
    have the evicted objects again.
    """

    rank: int
    keys: list[bytes]
    results_before: int | None = None


@attrs.define
class RankLoss:
    """The blocks of a refresh that a rank lacks: for each group, the indexes of their hashes."""

    check_id: int
    hash_indexes: dict[int, list[int]]


@attrs.define
class RankFinds:
    """Says which blocks of a waiting request's prefix a rank's pool has, by their hash indexes."""

    rank: int
    request_id: str
    hash_indexes: list[int]  # Where the pool has a state or a window.
    end: int  # One more than the last hash index with any object.


@attrs.define
class ModelChange:
    """Reports that a worker's weights have changed. ``version`` counts such changes."""

    version: int
    has_old_kv: bool  # vLLM's own cache may hold KV from before the change.
    reason: str


@attrs.define
class LoadedAdapter:
    """Reports which LoRA weights a worker has under ``adapter_id``, from step ``step`` on.

    ``content`` is a fingerprint of the weights, or empty if the worker has none under this id.
    """

    rank: int
    step: int
    adapter_id: int
    content: str
    has_files: bool = False  # The content is the fingerprint of files, and not of tensors.


@attrs.define
class DiskSpeed:
    """The read speed and the relative size of a rank's disk.

    Attributes:
        block_s: The seconds to read a block, by group. Empty until a read has shown them.
        size_ratio: The disk's capacity divided by that of the pool in host memory. 0 while the disk
            fails or is behind with its writes.
        is_readable: False while lookups cannot see the disk's KV, as when another engine has it.
        block_bytes: What the rank's pool reads for a block, by group.
        prefill_tokens_per_s: See ``DISK_PREFILL_RATE``.
    """

    rank: int
    block_s: dict[int, float]
    size_ratio: float = 0.0
    is_readable: bool = True
    block_bytes: dict[int, int] = attrs.field(factory=dict)
    prefill_tokens_per_s: int = 0


@attrs.define
class WorkerMetadata(KVConnectorWorkerMetadata):
    """The message from the workers to the scheduler's side."""

    results: list[RankResult]
    evictions: list[RankEvictions] = attrs.field(factory=list)
    losses: list[RankLoss] = attrs.field(factory=list)
    changes: tuple[ModelChange, ...] = ()
    adapters: tuple[LoadedAdapter, ...] = ()
    disks: tuple[DiskSpeed, ...] = ()
    finds: tuple[RankFinds, ...] = ()

    def aggregate(self, other: KVConnectorWorkerMetadata) -> "WorkerMetadata":
        """Returns this message joined with that of another worker, or of a later step."""
        if not isinstance(other, WorkerMetadata):
            raise TypeError(f"cannot join worker metadata with {type(other).__name__}")
        evictions = [*self._evictions_after(0), *other._evictions_after(len(self.results))]
        return WorkerMetadata(
            self.results + other.results,
            evictions,
            self.losses + other.losses,
            changes=self.changes + other.changes,
            adapters=self.adapters + other.adapters,
            disks=self.disks + other.disks,
            finds=self.finds + other.finds,
        )

    def _evictions_after(self, earlier: int) -> list[RankEvictions]:
        """Returns the evictions, with each ``results_before`` raised by ``earlier`` results."""
        evictions = []
        for one in self.evictions:
            before = len(self.results) if one.results_before is None else one.results_before
            evictions.append(attrs.evolve(one, results_before=earlier + before))
        return evictions


def event_of(result: RankResult) -> Event:
    if result.arriving:
        return RankArriving(result.job_id, result.rank)
    if result.succeeded:
        return RankSucceeded(result.job_id, result.rank)
    logger.debug("job %d failed on rank %d: %s", result.job_id, result.rank, result.reason)
    if result.stalled:
        return RankStalled(result.job_id, result.rank)
    return RankFailed(result.job_id, result.rank, result.attempted, tuple(result.failed_hashes))
