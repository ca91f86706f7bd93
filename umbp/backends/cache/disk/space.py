# SPDX-License-Identifier: Apache-2.0
"""Lowers the capacity of a disk, so that a part of its volume stays free, or if it stays full.

A pool's *room* is its own files, plus its share of what is free beyond that part. It takes a little
less than its room. The larger of two disks on a volume thus gives way first, without any message.
"""

import contextlib
import logging
import math
import shutil
import time
from pathlib import Path
from typing import Final

from umbp.backends.cache.disk.store import SegmentStore
from umbp.options import format_size

logger = logging.getLogger(__name__)

FREE_SHARE: Final = 0.05
"""The share of its volume that a disk leaves to other programs."""

_GROWS_TO, _SHRINKS_TO = 0.98, 0.99
"""The shares of its room up to which a pool grows, and above which it shrinks."""

_GRACE_S: Final = 600.0
"""How long an idle pool may exceed its room after it has opened, or has shrunk in vain."""

_FULL_AFTER_S: Final = 10.0
"""How long a volume must stay full before the capacity is cut, which costs objects."""

_FULL_FOR_S: Final = 60.0
"""How long the files do not try to grow after the volume was full."""

_CUTS_MAX: Final = 3
"""The most cuts in a row without a successful write. After that, something else takes the space."""


def spare_bytes(path: Path) -> float:
    """Returns by how much a volume's free space exceeds ``FREE_SHARE``. Raises ``OSError``."""
    volume = shutil.disk_usage(path)
    # A volume without a size, as each ramfs, has no blocks.
    return volume.free - FREE_SHARE * volume.total if volume.total else math.inf


class Space:
    """Sets a ``SegmentStore``'s capacity, within what the volume of ``path`` has room for."""

    def __init__(self, store: SegmentStore, path: Path) -> None:
        self._store = store
        self._path = path
        self._spare_bytes = math.inf
        # The store may exceed its room until it has written so much in all, or until this time.
        self._grace_bytes = 0.0
        self._grace_s = -math.inf
        self._next_line_s = -math.inf
        self._full_since_s = math.inf
        self._cut_s = -math.inf
        self._cut_bytes = 0
        self._cut_count = 0

    @property
    def is_cut(self) -> bool:
        """Whether the store has a lower capacity because the volume was full just now."""
        return time.monotonic() <= self._cut_s + _FULL_FOR_S

    @property
    def is_full(self) -> bool:
        """Whether the volume refuses writes, or has less than ``FREE_SHARE`` free."""
        return self.is_cut or self._spare_bytes < 0

    def open(self, capacity_bytes: int, share: float) -> None:
        """Opens the store whole, even if it exceeds its room. See ``allow`` for the arguments."""
        self._store.capacity_bytes = self._unless_cut(capacity_bytes)
        self._store.open()
        self._look()
        self._forgive(share)
        self.allow(capacity_bytes, share)

    def allow(self, capacity_bytes: int, share: float, running_bytes: int = 0) -> None:
        """Gives the store as much of this capacity as it has room for, and shrinks it to its room.

        ``share`` is the pool's part of its engine's disk. ``running_bytes`` are being written, so
        the volume may not count them yet. Raises ``OSError``.
        """
        store = self._store
        self._look()
        limit = self._limit(share, running_bytes)
        store.capacity_bytes = int(min(self._unless_cut(capacity_bytes), limit))
        store.is_volume_full = self.is_full
        if (used_bytes := store.used_bytes) > limit:
            spare_before = self._spare_bytes
            store.shrink()
            self._look()
            # With snapshots, or a server that counts late, more would go in vain.
            if abs(self._spare_bytes - spare_before) < (used_bytes - store.used_bytes) / 4:
                self._forgive(share)
        if limit < capacity_bytes and store.used_bytes >= _GROWS_TO * limit:
            self._log_limit(capacity_bytes)

    def _look(self) -> None:
        with contextlib.suppress(OSError):  # The next write or probe meets the fault.
            self._spare_bytes = spare_bytes(self._path)

    def _room(self, share: float) -> float:
        return self._store.used_bytes + share * self._spare_bytes

    def _limit(self, share: float, running_bytes: int) -> float:
        """Returns the size that the volume allows the store."""
        used_bytes, room = self._store.used_bytes, self._room(share)
        if room <= 0:
            return used_bytes  # Others have taken so much that giving up all KV would not help.
        excess = self._grace_bytes - self._store.written_bytes
        most = _SHRINKS_TO * room + max(0.0, excess) * (time.monotonic() < self._grace_s)
        return min(max(used_bytes, _GROWS_TO * (room - running_bytes)), most)

    def _forgive(self, share: float) -> None:
        """Lets the store give its present excess back at the pace of its writes."""
        excess = self._store.used_bytes - _SHRINKS_TO * self._room(share)
        if excess > 0:
            # A page more, because small files come and go.
            self._grace_bytes = self._store.written_bytes + excess + 4096
            self._grace_s = time.monotonic() + _GRACE_S

    def _unless_cut(self, capacity_bytes: int) -> int:
        return min(capacity_bytes, self._cut_bytes) if self.is_cut else capacity_bytes

    def _log_limit(self, capacity_bytes: int) -> None:
        if time.monotonic() >= self._next_line_s:
            self._next_line_s = time.monotonic() + 86_400
            logger.log(
                logging.WARNING if self.is_full else logging.INFO,
                "umbp leaves %.0f %% of the disk's volume free, so this rank's disk holds %s, and "
                "not %s; for more hits, free some space in %s",
                100 * FREE_SHARE,
                format_size(self._store.capacity_bytes),
                format_size(capacity_bytes),
                self._path.parent,
            )

    def note_written(self) -> None:
        self._cut_count = 0
        if time.monotonic() > self._cut_s + 2 * _FULL_FOR_S:
            self._full_since_s = math.inf

    def note_full(self, call_bytes: int) -> None:
        """Handles a write that a full volume has refused: cuts the capacity if that has lasted.

        The new capacity is the bytes in use less ``call_bytes``, the size of the write. A cut
        leaves room for at least two such writes.
        """
        store, now_s = self._store, time.monotonic()
        self._full_since_s = min(self._full_since_s, now_s)
        if now_s >= self._full_since_s + _FULL_AFTER_S and self._cut_count < _CUTS_MAX:
            # Below what is in use: a copy-on-write file system needs space even to overwrite.
            lower_bytes = max(store.used_bytes - call_bytes, 2 * call_bytes)
            self._cut_bytes = store.capacity_bytes = min(lower_bytes, store.capacity_bytes)
            store.is_volume_full = True
            self._cut_s = now_s
            self._cut_count += 1
