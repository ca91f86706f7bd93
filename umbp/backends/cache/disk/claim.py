# SPDX-License-Identifier: Apache-2.0
"""Gives all folders of a data-parallel index to one engine, because a hit needs every rank.

Each pool locks its own folders, as in all earlier releases. The pools of an engine that has several
also enter a *line*, a small file that says whose locks these are, and who waits. The rules are:

1. A pool takes its folders only while no other engine has any.
2. It gives them back if another engine keeps a pool of its own engine waiting. Earlier releases
   enter no line, and give nothing back.
3. Hosts with disks of their own do not see each other. So among engines on several hosts, the disk
   goes to the one that has served first, or else to the first by name. All hosts find this order.

An engine that has the folders of all its pools keeps them.
"""

import contextlib
import errno
import fcntl
import math
import os
import secrets
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import msgspec

from umbp.backends.cache.disk import segments
from umbp.backends.cache.disk.folder import is_file_locked, is_locked, unless_full
from umbp.backends.cache.disk.formats import NewerFormat
from umbp.backends.cache.disk.ranks import DiskShare
from umbp.errors import BackendError
from umbp.utils.private_files import open_locked

_PATIENCE_S: Final = 1.0
"""How long a pool without folders waits for the lock of the file that lists all claimants."""

_LAPSED: Final = (errno.ENOTCONN, errno.ESTALE)
"""The errors of a descriptor whose volume was mounted again, or has forgotten it."""


class _Claimant(msgspec.Struct):
    """A pool that has or wants a disk. It counts while it locks the file that ``ticket`` names."""

    ticket: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]+$")]
    engine: str
    ranks: tuple[int, ...]
    spans_hosts: bool
    serves_since_s: float = math.inf
    has_folders: bool = False


_DECODER: Final = msgspec.msgpack.Decoder(list[_Claimant])


class _LineBusyError(Exception):
    """Another pool has locked the file that lists the pools that have or want the disk."""


class Claim:
    """Locks one pool's disk folders, so that all ranks' folders go to the same engine.

    Only ``note_use`` is for other threads than the writer's.

    Attributes:
        is_refused: Whether another engine has the disk.
    """

    def __init__(self, share: DiskShare) -> None:
        self.is_refused = False
        self._share = share
        self._path = share.folder.path / f"dp{share.dp_index}.line"
        spans_hosts = any(one.host for one in share.pools)
        self._own = _Claimant(secrets.token_hex(8), share.engine, share.ranks, spans_hosts)
        self._ticket: int | None = None
        self._locks: list[int] = []
        self._is_settled = False

    def note_use(self) -> None:
        """Records when the engine first served. Among engines on several hosts, the first wins."""
        if self._own.serves_since_s == math.inf:
            self._own.serves_since_s = time.time()

    def take(self) -> bool:
        """Tries to lock this pool's folders, and returns whether the pool has them now.

        Raises ``OSError`` and ``NewerFormat``.
        """
        if self._locks and not self.has_lapsed():
            return True
        if self._locks:
            self.release()
        self._is_settled = len(self._share.first_ranks) == 1
        if not self._is_settled:
            self._require_known()
            try:
                with unless_full(), self._line(_PATIENCE_S) as line:
                    self.is_refused = self._has_strangers(line) or self._is_outranked(line)
                    return not self.is_refused and self._lock()
            except _LineBusyError:
                return False
            except OSError as error:
                if error.errno in _LAPSED:
                    self.release()
                raise
        # Also on a volume that is too full for the line: only its holder can make room.
        return bool(self._locks) or self._lock()

    def must_yield(self) -> bool:
        """Returns whether this pool must give its folders to another engine. Raises ``OSError``.

        It must if its own engine still lacks some, and the other has some or takes precedence.
        """
        if self._is_settled:
            return False
        with contextlib.suppress(_LineBusyError), self._line(0.0) as line:
            ours = [one.has_folders for one in line if one.engine == self._own.engine]
            if sum(ours) >= len(self._share.first_ranks):
                self._is_settled = True
                return False
            return self._is_outranked(line) or (not all(ours) and self._has_strangers(line))
        return False

    def has_lapsed(self) -> bool:
        """Returns whether the volume has dropped a folder's lock, as after a new mount.

        Raises ``BackendError`` if the folder was deleted.
        """
        try:
            if not all(os.fstat(lock).st_nlink for lock in self._locks):
                raise BackendError(f"{self._share.folder.path} was deleted")
        except OSError as error:
            if error.errno not in _LAPSED:
                raise
            return True
        return False

    def release(self) -> None:
        """Unlocks this pool's folders, and withdraws its claim to them. ``take`` may follow."""
        locks, self._locks, self._own.has_folders = self._locks, [], False
        if self._ticket is not None:
            locks.append(self._ticket)
            self._ticket = None
            with contextlib.suppress(OSError):
                self._ticket_path(self._own).unlink()
        for lock in locks:
            _unlock(lock)

    def _lock(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            self._locks = self._share.claim()
        self._own.has_folders = bool(self._locks)
        self.is_refused = not self._locks
        return self._own.has_folders

    def _require_known(self) -> None:
        """Raises ``NewerFormat`` if a later release owns the folder.

        It checks only until this pool has entered its claim.
        """
        share = self._share
        if self._ticket is None:
            if share.folder.is_newer:
                raise NewerFormat(share.folder.format)
            for (dp, rank), path in share.folder.rank_folders().items():
                if dp == share.dp_index and rank in share.ranks:
                    segments.require_known(path)

    def _has_strangers(self, line: list[_Claimant]) -> bool:
        """Returns whether another engine has any folder."""
        engine = self._own.engine
        ours = {at for one in line if one.engine == engine and one.has_folders for at in one.ranks}
        return any(
            dp == self._share.dp_index and rank not in ours and is_locked(path)
            for (dp, rank), path in self._share.folder.rank_folders().items()
        )

    def _is_outranked(self, line: list[_Claimant]) -> bool:
        order = [(one.serves_since_s, one.engine) for one in line if one.spans_hosts]
        return self._own.spans_hosts and min(order)[1] != self._own.engine

    def _ticket_path(self, pool: _Claimant) -> Path:
        return self._path / pool.ticket

    @contextlib.contextmanager
    def _line(self, patience_s: float) -> Iterator[list[_Claimant]]:
        """Locks the file that lists the pools that have or want the disk, and yields the live ones.

        Saves this pool's entry. Raises ``_LineBusyError`` after waiting ``patience_s`` for the
        lock.
        """
        self._path.mkdir(0o700, exist_ok=True)
        try:
            # One file for all entries: NFS shows it up to date under a lock, but not a directory.
            file = open_locked(self._path / "line", time.monotonic() + patience_s)
        except BlockingIOError:
            raise _LineBusyError from None
        try:
            if self._ticket is None:
                self._ticket = open_locked(self._ticket_path(self._own))
            content = os.pread(file, os.fstat(file).st_size, 0)
            line = [*self._others(content), self._own]
            content = _save(file, line, content)
            yield line
            _save(file, line, content)
        finally:
            _unlock(file)

    def _others(self, content: bytes) -> Iterator[_Claimant]:
        try:
            found = _DECODER.decode(content)
        except msgspec.MsgspecError:
            return  # Those who still care enter again.
        for one in found:
            if one.ticket == self._own.ticket:
                continue
            if is_file_locked(self._ticket_path(one)):
                yield one
            else:
                self._ticket_path(one).unlink(missing_ok=True)


def _save(file: int, line: list[_Claimant], before: bytes) -> bytes:
    content = msgspec.msgpack.encode(sorted(line, key=lambda one: one.ticket))
    if content != before:
        segments.write_whole(file, content)
        os.ftruncate(file, len(content))
    return content


def _unlock(file: int) -> None:
    # Closing is not enough if a forked process has the descriptor, too.
    with contextlib.suppress(OSError):
        fcntl.flock(file, fcntl.LOCK_UN)
    with contextlib.suppress(OSError):
        os.close(file)
