# SPDX-License-Identifier: Apache-2.0
"""Limits what a disk writes in any 24 hours, so that it does not wear its drive out.

All ranks and engines of a folder share one *ledger*, a small file with the bytes of each quarter of
an hour. A pool enters bytes before it writes them, so a crash can only waste a few.

The budget sets no rate: a disk that writes all new KV for half of the day adds far more hits than
one that writes half of it all day.
"""

import contextlib
import fcntl
import logging
import math
import os
import shutil
import struct
import time
import zlib
from pathlib import Path
from time import CLOCK_BOOTTIME, CLOCK_MONOTONIC, clock_gettime
from typing import Final

import attrs

from umbp.backends.cache.disk.folder import DiskFolder, unless_full
from umbp.backends.cache.disk.segments import write_whole
from umbp.backends.cache.disk.store import SegmentStore
from umbp.options import format_size
from umbp.utils.private_files import open_locked

logger = logging.getLogger(__name__)

VOLUMES_A_DAY: Final = 3
"""The budget, in times the volume's size. SSDs are usually rated for 1 to 3 drive writes a day."""

SERVING_SHARE: Final = 0.98
"""The share of the budget for a pool that serves. The rest lets shutdowns write the newest KV."""

HOW_TO_LIFT: Final = (
    'if the drive can take more writes, set option disk_write_bytes_per_s, such as "1GiB", which '
    "lifts the budget (for umbp serve shared: --disk-write-bytes-per-s)"
)

_GRANT_SHARE: Final = 1e-4
"""The share of the budget that a pool enters ahead, so that few writes need the ledger."""

_DAY_S: Final = 86_400
_SLOT_S: Final = 900
_SLOTS: Final = _DAY_S // _SLOT_S + 1
_LAYOUT: Final = struct.Struct(f"<3d{_SLOTS}Q")
_NAME: Final = "written"

_LOOK_S: Final = 2.0
_LOCK_S: Final = 0.25


@attrs.define
class _Ledger:
    """The bytes of a day's slots, the newest first, and three clocks at its last change.

    ``age_s`` never goes back. Only umbp 0.15 reads ``monotonic_s``.
    """

    age_s: float = 0.0
    wall_s: float = math.inf
    monotonic_s: float = 0.0
    slots: list[int] = attrs.field(factory=lambda: [0] * _SLOTS)

    @classmethod
    def parse(cls, content: bytes) -> "_Ledger | None":
        """Returns None if the content is missing or damaged."""
        body = content[: _LAYOUT.size]
        if len(body) < _LAYOUT.size or not content.startswith(_sealed(body)):
            return None
        age_s, wall_s, monotonic_s, *slots = _LAYOUT.unpack(body)
        return cls(age_s, wall_s, monotonic_s, slots)

    def pack(self) -> bytes:
        return _sealed(_LAYOUT.pack(self.age_s, self.wall_s, self.monotonic_s, *self.slots))

    def present_age_s(self) -> float:
        """Returns the age for a process that has not seen the last change.

        Only the wall clock counts the time for which the host was off.
        """
        return self.age_s + max(0.0, time.time() - self.wall_s)

    def advance(self, age_s: float) -> None:
        """Forgets the slots that are more than a day old at this age."""
        age_s = max(age_s, self.age_s)
        passed = min(int(age_s // _SLOT_S - self.age_s // _SLOT_S), _SLOTS)
        self.slots = ([0] * passed + self.slots)[:_SLOTS]
        self.age_s, self.wall_s, self.monotonic_s = age_s, time.time(), time.monotonic()


def _uptime_s() -> float:
    """Returns a time that never jumps, and goes on while the host is suspended."""
    suspended_s = clock_gettime(CLOCK_BOOTTIME) - clock_gettime(CLOCK_MONOTONIC)
    return time.monotonic() + suspended_s


def _sealed(body: bytes) -> bytes:
    return body + zlib.crc32(body).to_bytes(4, "little")


def daily_bytes(path: Path) -> int:
    """Returns the budget for the volume of ``path``, or 0 if that tells no size."""
    return VOLUMES_A_DAY * shutil.disk_usage(path).total


def spent_bytes(folder: DiskFolder) -> int:
    """Returns what counts against a folder's budget now. Changes nothing."""
    with contextlib.suppress(OSError):
        if ledger := _Ledger.parse((folder.path / _NAME).read_bytes()):
            ledger.advance(ledger.present_age_s())
            return sum(ledger.slots)
    return 0


class Budget:
    """Allows the writes of one pool's ``store``. Only the writer's thread may call.

    Attributes:
        is_spent: Whether the budget refuses a write now.
    """

    def __init__(self, folder: DiskFolder, store: SegmentStore, *, is_on: bool) -> None:
        self.is_spent = False
        self._folder = folder
        self._store = store
        self._granted_bytes = 0 if is_on else math.inf
        self._wanted_bytes = 0
        self._ledger = _Ledger()  # Stands in for the file while that cannot be used.
        self._unsaved_bytes = 0
        self._age_at_boot_s: float | None = None
        self._next_look_s = self._next_warning_s = -math.inf

    def allows(self, size_bytes: int, *, is_closing: bool = False) -> bool:
        """Returns whether the store may write so many more bytes. Raises ``OSError``."""
        self._wanted_bytes = size_bytes
        if self._store.written_bytes + size_bytes <= self._granted_bytes:
            self.is_spent = False
        elif is_closing or not self.is_spent or time.monotonic() >= self._next_look_s:
            self._next_look_s = time.monotonic() + _LOOK_S
            self._ask(1.0 if is_closing else SERVING_SHARE)
        return not self.is_spent

    def look(self) -> None:
        """Ends ``is_spent`` if old writes no longer count. Raises ``OSError``."""
        if self.is_spent:
            self.allows(self._wanted_bytes)

    def _ask(self, share: float) -> None:
        """Gets the wanted bytes and some more from this share of the budget, if it has them."""
        if not (budget_bytes := daily_bytes(self._folder.path)):
            self._granted_bytes, self.is_spent = math.inf, False
            return
        with contextlib.ExitStack() as stack:
            file = self._lock(stack)
            self._read(file)
            # Objects that the store has moved were not asked for.
            owed = int(self._store.written_bytes - self._granted_bytes)
            left = int(share * budget_bytes) - sum(self._ledger.slots)
            least = owed + self._wanted_bytes
            self.is_spent = least > left
            most = min(least + int(_GRANT_SHARE * budget_bytes), left)
            self._enter(file, max(0, owed) if self.is_spent else most)
        if self.is_spent and time.monotonic() >= self._next_warning_s:
            self._next_warning_s = time.monotonic() + _DAY_S / 2
            logger.warning(
                "the disk's write budget is spent, which costs hits: umbp writes at most %s a day, "
                "%d times the volume's size, and now writes no new KV until earlier writes are a "
                "day old; %s",
                format_size(budget_bytes),
                VOLUMES_A_DAY,
                HOW_TO_LIFT,
            )

    def _lock(self, stack: contextlib.ExitStack) -> int | None:
        """Returns the locked file, or None if the volume is full or a paused process has it."""
        with contextlib.suppress(BlockingIOError), unless_full():
            file = open_locked(self._folder.path / _NAME, time.monotonic() + _LOCK_S)
            stack.callback(os.close, file)
            stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # A forked process may have it, too.
            return file
        return None

    def _read(self, file: int | None) -> None:
        if file is not None and (found := _Ledger.parse(os.pread(file, _LAYOUT.size + 4, 0))):
            self._ledger = found
            found.slots[0] += self._unsaved_bytes
        up_s = _uptime_s()
        if self._age_at_boot_s is None:
            self._ledger.advance(self._ledger.present_age_s())
        else:
            self._ledger.advance(self._age_at_boot_s + up_s)
        # A later process may have found the ledger older.
        self._age_at_boot_s = self._ledger.age_s - up_s

    def _enter(self, file: int | None, size_bytes: int) -> None:
        self._ledger.slots[0] += size_bytes
        self._unsaved_bytes += size_bytes
        self._granted_bytes += size_bytes
        if file is not None:
            with unless_full():  # Only a write makes room on a full volume.
                write_whole(file, self._ledger.pack())
                self._unsaved_bytes = 0
