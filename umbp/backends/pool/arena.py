# SPDX-License-Identifier: Apache-2.0
"""Allocates extents of an address range. Keeps records only, and never touches the memory.

All objects of a cache group have the same size, and a pool frees them in about the order in which
it allocated them. So the arena has a first-in, first-out queue of free extents for each size. Reuse
takes O(1). Adjacent extents that were freed together are allocated together, so one call can copy
them. If no free extent is large enough, the arena joins adjacent free extents, in O(n log n).
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

import attrs

from umbp.errors import UsageError

DEFAULT_ALIGNMENT_BYTES: Final = 64
"""Size of a cache line, so that two objects never share a line."""


@attrs.define(eq=False)
class Arena:
    """Allocates extents in ``[0, capacity_bytes)``. Not thread-safe.

    Sizes are rounded up to a multiple of ``alignment_bytes``, so offsets are multiples, too.
    Allocated and free extents never overlap. Together, they always fill ``[0, _frontier)``.
    """

    capacity_bytes: int
    alignment_bytes: int = DEFAULT_ALIGNMENT_BYTES
    _frontier: int = attrs.field(default=0, init=False)
    """Offset at which the last extent ends."""
    _allocated: dict[int, int] = attrs.field(factory=dict, init=False)
    """Size of each allocated extent, by offset."""
    _free: dict[int, deque[int]] = attrs.field(factory=dict, init=False)
    """Offsets of the free extents, by size. No queue is empty."""
    used_bytes: int = attrs.field(default=0, init=False)
    """Bytes of all allocated extents, including rounding."""
    _joinable: bool = attrs.field(default=False, init=False)
    """Whether an extent was freed since the arena last joined free extents."""

    def rounded(self, size_bytes: int) -> int:
        """Returns a size, rounded up to a multiple of ``alignment_bytes``."""
        return -(-size_bytes // self.alignment_bytes) * self.alignment_bytes

    def allocate_many(self, size_bytes: int, count: int) -> list[int]:
        """Allocates ``count`` extents of one size, or as many as fit. Returns their offsets."""
        if size_bytes <= 0:
            raise UsageError(f"an extent of {size_bytes} bytes cannot be allocated")
        size = self.rounded(size_bytes)
        wanted = min(count, (self.capacity_bytes - self.used_bytes) // size)
        offsets: list[int] = []
        while len(offsets) < wanted:
            taken = self._take(size, wanted - len(offsets))
            if not taken:
                if not self._joinable:
                    break
                self._join_neighbours()
            offsets += taken
        self._allocated.update(dict.fromkeys(offsets, size))
        self.used_bytes += size * len(offsets)
        return offsets

    def free_many(self, offsets: Sequence[int]) -> None:
        """Frees the extents at these offsets. Later allocations reuse them in the same order.

        Stops with a ``UsageError`` at the first offset where no extent is allocated.
        """
        for offset in offsets:
            size = self._allocated.pop(offset, None)
            if size is None:
                raise UsageError(f"no extent is allocated at offset {offset}")
            self.used_bytes -= size
            self._add_free(offset, size)
        self._joinable = True

    def _add_free(self, offset: int, size: int) -> None:
        self._free.setdefault(size, deque()).append(offset)

    def _pop_free(self, size: int, count_max: int) -> list[int]:
        queue = self._free[size]
        if count_max >= len(queue):
            return list(self._free.pop(size))
        return [queue.popleft() for _ in range(count_max)]

    def _take(self, size: int, count_max: int) -> list[int]:
        """Takes free extents of this size. If there are none, cuts them from other free space.

        May return fewer than ``count_max`` offsets, even if there is room for more.
        """
        if size in self._free:
            return self._pop_free(size, count_max)
        begin = self._frontier
        untouched = min(count_max, (self.capacity_bytes - begin) // size)
        if untouched > 0:
            self._frontier = begin + untouched * size
            return list(range(begin, self._frontier, size))
        longer = min((free for free in self._free if free > size), default=None)
        if longer is None:
            return []
        (offset,) = self._pop_free(longer, 1)
        self._add_free(offset + size, longer - size)
        return [offset]

    def _join_neighbours(self) -> None:
        extents = sorted((offset, size) for size, queue in self._free.items() for offset in queue)
        self._free.clear()
        self._joinable = False
        joined: list[tuple[int, int]] = []
        for offset, size in extents:
            if joined and sum(joined[-1]) == offset:
                begin, joined_size = joined.pop()
                joined.append((begin, joined_size + size))
            else:
                joined.append((offset, size))
        if joined and sum(joined[-1]) == self._frontier:
            self._frontier = joined.pop()[0]
        for offset, size in joined:
            self._add_free(offset, size)
