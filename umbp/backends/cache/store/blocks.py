# SPDX-License-Identifier: Apache-2.0
"""Copies blocks between a pool's memory and the bytes of packs.

The pool is pinned only for these copies, and never during I/O. So a store that hangs takes no
memory from the engine.
"""

from collections.abc import Iterator

import numpy as np
import numpy.typing as npt

from umbp.backends.base import Int64Array
from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.formats import checksum
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.store.buffer import ThreadBuffer
from umbp.backends.cache.store.packs import PACK_BYTES, SUM_BYTES
from umbp.errors import BackendError

_Bytes = npt.NDArray[np.uint8]


class Damaged(BackendError):
    """A pack is too short, or a block's checksum is wrong."""


class Blocks:
    """Moves the objects of ``host``, which lie in ``memory``. Thread-safe."""

    def __init__(self, host: LocalManager, memory: memoryview) -> None:
        self._host = host
        self._memory = np.frombuffer(memory, np.uint8)
        self._buffer = ThreadBuffer(PACK_BYTES)

    def collect(self, chain: Chain) -> tuple[list[bytes], memoryview]:
        """Returns the keys that host memory has, and their pack, until this thread's next call."""
        size = chain.object_bytes
        step = size + SUM_BYTES
        pages = self._buffer.get(step * len(chain.keys))
        pins = self._host.pin_present([chain])
        try:
            keys = [chain.keys[at] for at in pins.positions[0].tolist()]
            pack = pages[: step * len(keys)]
            rows = _rows(pack, size)
            for some, blocks in self._runs(pins.offsets[0], size):
                rows[some] = blocks
        finally:
            self._host.complete_load(pins.ticket, is_use=False)
        for key, at in zip(keys, range(0, len(pack), step), strict=True):
            pack[at + size : at + step] = checksum(key, pack[at : at + size])
        return keys, pack

    def deliver(self, chain: Chain, piece: memoryview) -> None:
        """Stores a piece of a pack in host memory, as far as it fits. Raises ``Damaged``."""
        size = chain.object_bytes
        step = size + SUM_BYTES
        for key, at in zip(chain.keys, range(0, len(piece), step), strict=True):
            if checksum(key, piece[at : at + size]) != piece[at + size : at + step]:
                raise Damaged("a block in the store has a wrong checksum")
        space, is_written = self._host.prepare_store([chain]), False
        try:
            rows, (positions,) = _rows(piece, size), space.positions
            rows = rows if len(positions) == len(rows) else rows[positions]
            for some, blocks in self._runs(space.offsets[0], size):
                blocks[:] = rows[some]
            is_written = True
        finally:
            self._host.complete_store(space.ticket, is_written=is_written, joins=False)

    def _runs(self, offsets: Int64Array, size: int) -> Iterator[tuple[slice, _Bytes]]:
        """Yields the objects that follow each other in the pool, with their indexes in ``offsets``.

        Each copy lets other threads run, and getting the GIL back costs more than a small block.
        """
        starts, first = offsets.tolist(), 0
        for end in range(1, len(starts) + 1):
            if end == len(starts) or starts[end] != starts[end - 1] + size:
                blocks = self._memory[starts[first] : starts[end - 1] + size]
                yield slice(first, end), blocks.reshape(end - first, size)
                first = end

    def close(self) -> None:
        """Lets go of the pool's memory. A copy that is under way keeps it until its end."""
        self._memory = np.zeros(0, np.uint8)


def _rows(pack: memoryview, size: int) -> _Bytes:
    """Returns a pack's blocks without their checksums."""
    return np.frombuffer(pack, np.uint8).reshape(-1, size + SUM_BYTES)[:, :size]
