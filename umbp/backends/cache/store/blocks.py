# SPDX-License-Identifier: Apache-2.0
"""Copies blocks between a pool's memory and the bytes of packs.

The pool is pinned only for these copies, and never during I/O. So a store that hangs takes no
memory from the engine.
"""

import threading

import numpy as np

from umbp.backends.cache.base import Chain
from umbp.backends.cache.disk.formats import checksum
from umbp.backends.cache.disk.segments import new_pages
from umbp.backends.cache.manager import LocalManager
from umbp.backends.cache.store.packs import PACK_BYTES, SUM_BYTES
from umbp.errors import BackendError


class Damaged(BackendError):
    """A pack is too short, or a block's checksum is wrong."""


class _Buffer(threading.local):
    pages = memoryview(b"")


class Blocks:
    """Moves the objects of ``host``, which lie in ``memory``. Thread-safe."""

    def __init__(self, host: LocalManager, memory: memoryview) -> None:
        self._host = host
        self._memory = np.frombuffer(memory, np.uint8)
        self._buffer = _Buffer()

    def collect(self, chain: Chain) -> tuple[list[bytes], memoryview]:
        """Returns the keys that host memory has, and their pack, until this thread's next call."""
        size, memory = chain.object_bytes, self._memory
        step = size + SUM_BYTES
        if len(self._buffer.pages) < step * len(chain.keys):
            self._buffer.pages = new_pages(max(PACK_BYTES, step * len(chain.keys)))
        pages = self._buffer.pages
        target, pins = np.frombuffer(pages, np.uint8), self._host.pin_present([chain])
        try:
            keys = [chain.keys[at] for at in pins.positions[0].tolist()]
            for number, offset in enumerate(pins.offsets[0].tolist()):
                at = number * step
                # Unlike a memoryview, numpy lets other threads run meanwhile.
                target[at : at + size] = memory[offset : offset + size]
                pages[at + size : at + step] = checksum(keys[number], pages[at : at + size])
        finally:
            self._host.complete_load(pins.ticket, is_use=False)
        return keys, pages[: step * len(keys)]

    def deliver(self, chain: Chain, piece: memoryview) -> None:
        """Stores a piece of a pack in host memory, as far as it fits. Raises ``Damaged``."""
        size, memory = chain.object_bytes, self._memory
        step = size + SUM_BYTES
        for key, at in zip(chain.keys, range(0, len(piece), step), strict=True):
            if checksum(key, piece[at : at + size]) != piece[at + size : at + step]:
                raise Damaged("a block in the store has a wrong checksum")
        source, is_written = np.frombuffer(piece, np.uint8), False
        space = self._host.prepare_store([chain])
        try:
            places = zip(space.positions[0].tolist(), space.offsets[0].tolist(), strict=True)
            for position, offset in places:
                memory[offset : offset + size] = source[position * step : position * step + size]
            is_written = True
        finally:
            self._host.complete_store(space.ticket, is_written=is_written)

    def close(self) -> None:
        """Lets go of the pool's memory. A copy that is under way keeps it until its end."""
        self._memory = np.zeros(0, np.uint8)
