# SPDX-License-Identifier: Apache-2.0
"""Remembers which prefixes the engines of a pool have served, also after the pool has lost them.

The history keeps *samples*: a few block hashes of each request. It feeds metrics, the lookup log
and the wait for lost prefixes. A lost or wrong sample changes no answer, so it needs no lock.
Engines of several releases share it: to change its layout, give it another size.
"""

import contextlib
import mmap
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt

from umbp.backends.base import Int64Array

_SLOTS: Final = 1 << 22
"""How many samples the table has room for. A new prompt takes up to 50. After 200,000 such prompts,
a tenth of an earlier prompt's samples is left."""

HISTORY_BYTES: Final = 8 * _SLOTS

_PROBED_SLOTS: Final = 256
"""How many slots ``History.spans`` reads to estimate how full the table is."""

# A slot has 32 bits of a hash as its *tag*, the checkpoint flag, and the second of its last use.
_TAG: Final = -1 << 32
_CHECKPOINT: Final = 1 << 31
_SECOND: Final = _CHECKPOINT - 1
_SPREAD: Final = 0x9E3779B97F4A7C15
"""A multiplier for the epoch, so that epochs which differ in their last bits differ in all of
them."""


class FoundSamples(NamedTuple):
    """The result of ``History.find``: three arrays with one entry for each hash that was found.

    Attributes:
        indexes: The index of the hash among those searched for, in ascending order.
        are_checkpoints: Whether a hit could end at the hash.
        used_s: The time of its last use, in whole seconds.
    """

    indexes: Int64Array
    are_checkpoints: npt.NDArray[np.bool_]
    used_s: Int64Array


class History:
    """A lossy table of block hashes that requests have used, each with the time of its last use.

    A new hash overwrites an old one in the same slot. A hash is flagged as a *checkpoint* if a hit
    could end there. The table is private to the process until ``share`` gives it a file.

    Args:
        namespace: Keeps the hashes of different models apart in a shared table.
        is_only_user: No other engine uses this engine's pool, so a private table is complete.
    """

    def __init__(self, namespace: bytes = b"", *, is_only_user: bool = False) -> None:
        self._namespace = int.from_bytes(namespace[:8], "little")
        self._is_only_user = is_only_user
        self._own = _mapped(-1, mmap.MAP_PRIVATE)
        self._shared: Int64Array | None = None

    @property
    def is_complete(self) -> bool:
        """Whether all engines that use the pool write to this history."""
        return self._is_only_user or self._shared is not None

    @property
    def is_only_user(self) -> bool:
        """Whether no other engine uses this engine's pool."""
        return self._is_only_user

    def spans(self, samples: float) -> bool:
        """Returns whether the table reaches back over the last ``samples`` recorded hashes.

        It does if it has that many slots, because a third of even the oldest of these hashes is
        then left. It also does while it is less than half full, and so has overwritten little.
        """
        if samples <= _SLOTS:
            return True
        shared = self._shared
        first = (self._own if shared is None else shared)[:_PROBED_SLOTS]
        return 2 * np.count_nonzero(first) < len(first)

    def share(self, file: int | None) -> None:
        """Switches to the shared table in the descriptor ``file``, or with None to its own.

        No entries are copied. Any thread may call this.
        """
        self._shared = None if file is None else _fault_in(_mapped(file, mmap.MAP_SHARED))

    def prefault(self) -> None:
        """Faults in all pages of the private table, unless a shared one is in use.

        Otherwise, each of the first requests would fault in hundreds of pages.
        """
        if self._shared is None:
            _fault_in(self._own)

    def record(
        self, hashes: Sequence[bytes], are_checkpoints: Sequence[bool], epoch: int, now_s: float
    ) -> None:
        """Writes distinct hashes into the table, with ``now_s`` as the time of their last use.

        ``are_checkpoints`` says for each hash whether a hit could end there. A hash that the table
        already has as a checkpoint stays one.
        """
        table, slot_indexes, tags = self._locate(hashes, epoch)
        old = table[slot_indexes]
        flags = np.where(old & _TAG == tags, old & _CHECKPOINT, 0) | np.multiply(
            are_checkpoints, _CHECKPOINT
        )
        table[slot_indexes] = tags | flags | (int(now_s) & _SECOND)

    def find(self, hashes: Sequence[bytes], epoch: int) -> FoundSamples:
        """Returns which of these hashes were recorded in ``epoch`` and are still in the table.

        Hashes of other epochs do not match, so a prefix from before a reset is no capacity miss.
        """
        table, slot_indexes, tags = self._locate(hashes, epoch)
        slots = table[slot_indexes]
        (indexes,) = (slots & _TAG == tags).nonzero()
        known = slots[indexes]
        return FoundSamples(indexes, known & _CHECKPOINT != 0, known & _SECOND)

    def close(self) -> None:
        """Does nothing here. A subclass that shares its table ends the sharing."""

    def _locate(
        self, hashes: Sequence[bytes], epoch: int
    ) -> tuple[Int64Array, Int64Array, Int64Array]:
        """Returns the table in use, and the slot index and the tag of each hash in this epoch."""
        salt = np.uint64((epoch * _SPREAD ^ self._namespace) % (1 << 64))
        numbers = (_first_words(hashes) ^ salt).view(np.int64)
        shared = self._shared
        return self._own if shared is None else shared, numbers & (_SLOTS - 1), numbers & _TAG


@runtime_checkable
class HasHistory(Protocol):
    """A ``Backend`` whose engines can know all requests that use their pool."""

    @classmethod
    def open_history(cls, options: Any, namespace: bytes) -> History:
        """Opens the history for an engine's scheduler."""


def _first_words(hashes: Sequence[bytes]) -> npt.NDArray[np.uint64]:
    """Returns the first eight bytes of each hash as an integer.

    vLLM's hashes have one length, and joining them is three times as fast as cutting each.
    """
    joined, size = b"".join(hashes), len(hashes[0]) if hashes else 0
    if size >= 8 and len(joined) == size * len(hashes):
        return np.ndarray(len(hashes), np.uint64, joined, strides=(size,))
    return np.array(hashes, "S8").view(np.uint64)


def _mapped(file: int, flags: int) -> Int64Array:
    memory = mmap.mmap(file, HISTORY_BYTES, flags)
    # A fault of a huge page may have to compact memory.
    with contextlib.suppress(OSError):
        memory.madvise(mmap.MADV_NOHUGEPAGE)
    return np.frombuffer(memory, np.int64)


def _fault_in(table: Int64Array) -> Int64Array:
    table[:: mmap.PAGESIZE // table.itemsize] |= 0
    return table
