# SPDX-License-Identifier: Apache-2.0
"""vLLM's queue of free blocks.

vLLM can return blocks only to the ends of the queue. umbp returns some in between, and takes
some out without a hit.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final

_QUEUE_FIELDS: Final = frozenset(
    # ``_cached_head`` exists since 0.35.
    {"num_free_blocks", "fake_free_list_head", "fake_free_list_tail", "_cached_head"}
)


def add_references(block_pool: Any, blocks: Sequence[Any]) -> None:
    """Adds a reference to each block, but no reuse to vLLM's ``--kv-cache-metrics``."""
    collector = block_pool.metrics_collector
    if collector is None:
        block_pool.touch(blocks)
        return
    try:
        block_pool.metrics_collector = None
        block_pool.touch(blocks)
    finally:
        block_pool.metrics_collector = collector


def insert_free_blocks(queue: Any, blocks: Iterable[Any], successor: Any) -> None:
    """Inserts blocks before ``successor`` in vLLM's ``FreeKVCacheBlockQueue``."""
    last = successor.prev_free_block
    for block in blocks:
        last.next_free_block, block.prev_free_block = block, last
        last = block
        queue.num_free_blocks += 1
    last.next_free_block, successor.prev_free_block = successor, last


def can_insert_free_blocks(block_pool: Any) -> bool:
    """Returns whether ``insert_free_blocks`` works with this vLLM.

    Tries it on a small queue of the same class. Returns False for a queue with unknown fields,
    because an insertion might have to update them.
    """
    try:
        queue = block_pool.free_block_queue
        if not vars(queue).keys() <= _QUEUE_FIELDS:
            return False
        blocks = [type(block_pool.null_block)(index) for index in range(4)]
        trial = type(queue)(blocks)
        for block in blocks[:2]:
            trial.remove(block)
        insert_free_blocks(trial, blocks[:2], blocks[3])
        listed = [block.block_id for block in trial.iter_blocks_after(None)]
        taken = [block.block_id for block in trial.popleft_n(trial.num_free_blocks)]
    except Exception:  # An unknown queue may raise anything.
        return False
    return listed == taken == [2, 0, 1, 3]
