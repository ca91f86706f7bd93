# SPDX-License-Identifier: Apache-2.0
"""Lowers the capacity of a disk, so that a part of its volume stays free, or if it stays full.

A pool's *room* is its own files, plus its share of the folder's unused ``room_bytes``. It takes a
little less. The larger of two disks on a volume thus gives way first, without any message.
"""

import contextlib
import logging
import math
import time
from collections.abc import Callable
from typing import Final

from umbp.backends.cache.disk.folder import DiskFolder
from umbp.backends.cache.disk.room import VolumeUse
from umbp.backends.cache.disk.store import SegmentStore
from umbp.options import format_size

logger = logging.getLogger(__name__)

_GROWS_TO, _SHRINKS_TO = 0.98, 0.99
"""The shares of its room up to which a pool grows, and above which it shrinks."""

_GRACE_S: Final = 600.0
"""How long an idle pool may exceed its room after it has opened, or has shrunk in vain."""

_COUNT_SHARE: Final = 0.02
"""The share of the writer's time in which it may add up the folder's files."""

_FULL_AFTER_S: Final = 10.0
"""How long a volume must stay full before the capacity is cut, which costs objects."""

_FULL_FOR_S: Final = 60.0
"""How long the files do not try to grow after the volume was full."""

_CUTS_MAX: Final = 3
"""The most cuts in a row without a successful write. After that, something else takes the space."""


class Space:
    """Sets a ``SegmentStore``'s capacity, within what the volume of ``folder`` has room for."""

    def __init__(
        self, store: SegmentStore, folder: DiskFolder, on_progress: Callable[[], None]
    ) -> None:
        self._store = store
        self._folder = folder
        self._on_progress = on_progress
        self._volume = VolumeUse(folder.path)
        self._spare_bytes = math.inf
        self._next_count_s = -math.inf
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
        """Whether the volume refuses writes, or the folder has used up its room."""
        return self.is_cut or self._spare_bytes <= 0

    def open(self, capacity_bytes: int, share: float) -> None:
        """Opens the store whole, even if it exceeds its room. See ``allow`` for the arguments."""
        self._store.capacity_bytes = self._unless_cut(capacity_bytes)
        self._store.open()
        with contextlib.suppress(OSError):
            self._count()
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
            free_before = self._volume.free_bytes
            store.shrink()
            self._look()
            # With snapshots, or a server that counts late, more would go in vain.
            if abs(self._volume.free_bytes - free_before) < (used_bytes - store.used_bytes) / 4:
                self._next_count_s = -math.inf  # What is not freed counts as another program's.
                self._look()
                self._forgive(share)
        if limit < capacity_bytes and store.used_bytes >= _GROWS_TO * limit:
            self._log_limit(capacity_bytes)

    def _look(self) -> None:
        with contextlib.suppress(OSError):  # The next write or probe meets the fault.
            self._volume.look()
            if self._volume.may_limit and time.monotonic() >= self._next_count_s:
                self._count()
        self._spare_bytes = self._volume.room_bytes - self._volume.own_bytes

    def _count(self) -> None:
        begun_s = time.monotonic()
        self._volume.count(self._folder, self._on_progress)
        self._next_count_s = begun_s + (time.monotonic() - begun_s) / _COUNT_SHARE

    def _room(self, share: float) -> float:
        used_bytes = self._store.used_bytes
        if self._spare_bytes < 0:
            # The folder's other engines give their part back, too.
            share = min(share, used_bytes / self._volume.own_bytes)
        return max(0.0, used_bytes + share * self._spare_bytes)

    def _limit(self, share: float, running_bytes: int) -> float:
        """Returns the size that the volume allows the store."""
        used_bytes, room = self._store.used_bytes, self._room(share)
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
                "umbp takes at most %s of the disk's volume, and leaves the rest to other "
                "programs, so this rank's disk holds %s, and not %s; for more hits, free some "
                "space in %s",
                format_size(int(self._volume.room_bytes)),
                format_size(self._store.capacity_bytes),
                format_size(capacity_bytes),
                self._folder.path.parent,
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
