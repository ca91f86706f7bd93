# SPDX-License-Identifier: Apache-2.0
"""The work that a rank has given to its GPU, and that may not have run yet.

A worker only queues a step, and transfers do not wait for that queue. The simulation changes its
pages at once. It remembers the work until a fence or the step's result proves that it has run.
"""

import functools
from collections import deque
from collections.abc import Callable, Sequence


class Stream:
    """The queue of one GPU."""

    def __init__(self) -> None:
        self._fences = 0
        # The number of fences before the work, its blocks, and the bytes that it overwrites.
        self._queued: deque[tuple[int, Sequence[int], bytes | None]] = deque()

    def queue_read(self, block_ids: Sequence[int]) -> None:
        self._queued.append((self._fences, block_ids, None))

    def queue_write(self, block_id: int, old: bytes) -> None:
        self._queued.append((self._fences, (block_id,), old))

    def make_fence(self) -> Callable[[], None]:
        """Returns a function that waits for all work that is queued now."""
        self._fences += 1
        return functools.partial(self._wait, self._fences)

    def uses(self, block_id: int) -> bool:
        """Says whether queued work reads or writes a block."""
        return any(block_id in block_ids for _, block_ids, _ in self._queued)

    def old_bytes(self, block_id: int) -> bytes | None:
        """Returns a block as it is before the queued work; None if that work does not write it."""
        writes = (old for _, ids, old in self._queued if old is not None and ids[0] == block_id)
        return next(writes, None)

    def _wait(self, fence: int) -> None:
        while self._queued and self._queued[0][0] < fence:
            self._queued.popleft()
