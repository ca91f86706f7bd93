# SPDX-License-Identifier: Apache-2.0
"""Pins blocks in vLLM's block pool, and reserves free blocks for requests that load KV."""

from collections.abc import Sequence
from typing import Any

from umbp.connector.groups import NULL_BLOCK_ID, GroupRules
from umbp.fsm import Core, TransferLease


class BlockPins:
    """Pins the blocks of transfers with vLLM's reference counts.

    vLLM does not reuse a block that has a reference, even after vLLM has preempted or aborted the
    block's request, or after the block has left a sliding window.
    """

    def __init__(self, block_pool: Any) -> None:
        self._pool = block_pool

    def pin(self, lease: TransferLease) -> None:
        self._pool.touch(self._blocks(lease))

    def release(self, lease: TransferLease) -> None:
        """Drops a reference from each block of a lease, the last block first.

        vLLM evicts blocks in the order in which they were freed, and it should evict the end of a
        prefix first.
        """
        self._pool.free_blocks(reversed(self._blocks(lease)))

    def holds_alone(self, lease: TransferLease) -> bool:
        """Returns whether releasing a lease would free one of its blocks."""
        return any(block.ref_cnt == 1 for block in self._blocks(lease))

    def any_in_use(self) -> bool:
        """Returns whether any block has a reference, apart from vLLM's null block."""
        return bool(self._pool.num_gpu_blocks - self._pool.get_num_free_blocks() > 1)

    def uncache(self, request: Any, begin_tokens: int, rules: GroupRules) -> None:
        """Removes the blocks of a failed synchronous load from vLLM's prefix cache.

        vLLM itself keeps them there, because the request will compute their KV again. If the
        request were aborted before that, other requests would use wrong KV.
        """
        # Only models with one KV cache group have synchronous loads.
        (group,) = rules.groups
        for block_hash in request.block_hashes[begin_tokens // rules.hash_tokens :]:
            # Several blocks may have the same hash.
            while found := self._pool.get_cached_block(block_hash, [group.index]):
                self._pool.evict_blocks({block.block_id for block in found})

    def _blocks(self, lease: TransferLease) -> list[Any]:
        # A lease has each block once, and never the null block. Groups share one space of ids.
        blocks = self._pool.blocks
        return [blocks[block_id] for part in lease.parts for block_id in part.block_ids]


def shares_open_load(core: Core, request: Any, local_tokens: int) -> bool:
    """Returns whether a hit in vLLM's prefix cache includes blocks that a load has not filled yet.

    vLLM puts the blocks of a synchronous load into its prefix cache before the load starts.
    """
    unit = core.limits.hash_tokens
    for lease in core.leases.values():
        first = lease.begin_tokens // unit
        if (
            lease.synchronous
            and lease.begin_tokens < local_tokens
            and lease.source.block_hashes[first] == request.block_hashes[first]
        ):
            return True
    return False


class AdmissionGate:
    """Makes requests wait if they would leave too few blocks for requests that load KV.

    At first, vLLM gives a loading request only the blocks that the load fills. Several such
    requests could take all blocks. Then no request could start, because each needs more blocks. The
    engine would hang, because vLLM preempts only running requests. The gate holds back other
    requests, too. Otherwise, vLLM would find too few blocks for the first one, and try no other.
    """

    def __init__(self, rules: GroupRules, block_pool: Any) -> None:
        self._rules = rules
        self._pool = block_pool
        # Blocks by request id. They are not in the request's context, because the core may forget
        # an idle request before vLLM starts it.
        self._reserved: dict[str, int] = {}
        self.reserved_blocks = 0

    @property
    def free_blocks(self) -> int:
        return int(self._pool.get_num_free_blocks())

    @property
    def request_ids(self) -> list[str]:
        return list(self._reserved)

    def must_wait(self, request: Any) -> bool:
        """Returns whether a request must wait until requests with loaded KV have started."""
        reserved = self.reserved_blocks - self._reserved.get(request.request_id, 0)
        free_blocks = self._pool.get_num_free_blocks()
        return bool(reserved and self._missing_blocks(request) + reserved > free_blocks)

    def reserve(self, request: Any, table: Sequence[Sequence[int]]) -> None:
        """Reserves the blocks that a loading request lacks. ``table`` lists its current blocks."""
        self.cancel(request.request_id)
        self._reserved[request.request_id] = blocks = self._missing_blocks(request, table)
        self.reserved_blocks += blocks

    def cancel(self, request_id: str) -> None:
        if self._reserved:
            self.reserved_blocks -= self._reserved.pop(request_id, 0)

    def _missing_blocks(self, request: Any, table: Sequence[Sequence[int]] | None = None) -> int:
        """Returns how many more blocks, at most, a request needs before it can start."""
        tokens = request.num_tokens + 1
        blocks = 0
        for group in self._rules.groups:
            ids = table[group.index] if table is not None else ()
            # In a group with recurrent state, all blocks but the last are null blocks.
            wanted = 1 if group.is_state and not ids else -(-tokens // group.block_tokens)
            missing = wanted - len(ids)
            if group.max_blocks is not None:
                # vLLM frees blocks that have left a sliding window before it takes new ones.
                held = len(ids) - ids.count(NULL_BLOCK_ID)
                missing = min(missing, group.max_blocks - held)
            blocks += max(0, missing) + group.start_blocks
        return blocks
