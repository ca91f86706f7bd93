# SPDX-License-Identifier: Apache-2.0
"""Keeps the epoch of a pool in a small file, because the pool's objects can outlive the engine.

Every process maps the file into memory. The file has eight bytes, little-endian. Epochs are random
63-bit numbers, so no epoch is used twice, even if the file is lost. Writers hold an ``flock``.
"""

import contextlib
import fcntl
import hashlib
import io
import logging
import mmap
import os
import secrets
import struct
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple, Protocol, runtime_checkable

from umbp.backends.base import EpochSource
from umbp.errors import BackendError, ConfigError
from umbp.private_files import open_locked
from umbp.timeouts import bounded_call

logger = logging.getLogger(__name__)

EPOCH_BYTES: Final = 8
_NUMBER: Final = struct.Struct("<Q")
_EPOCH_BITS: Final = 63
_LOCK_TIMEOUT_S: Final = 2.0
"""How long to wait for the lock. Other processes hold it only briefly unless they are suspended."""

_STEP_TIMEOUT_S: Final = 0.01
"""How long one scheduling step waits for the lock. After a failure, later steps do not wait."""


class EpochStart(NamedTuple):
    """A worker's first step in an epoch of the scheduler's ``EpochSource``.

    Attributes:
        is_reset: False if the engine has started in this epoch.
    """

    namespace: bytes
    epoch: int
    is_reset: bool = False


@runtime_checkable
class FollowsEpochs(Protocol):
    """A ``WorkerPool`` whose host may have another epoch file than the scheduler's."""

    def enter_epoch(self, start: EpochStart) -> None:
        """Does not block. umbp calls this before ``drop_epoch`` for the epoch before."""


class SharedEpoch(EpochSource):
    """An ``EpochSource`` that keeps the epoch in a file. The epoch survives a crash of the host.

    Creates the file and its directory if they are missing. Raises ``ConfigError`` if the file
    cannot be used. If the objects are on disk, keep the file on the same disk.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._mapped: mmap.mmap | None = None
        self._file: io.FileIO | None = None
        self._identity = (0, 0)
        self._last_epoch = 0
        self._own_epoch: int | None = None
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._open(_LOCK_TIMEOUT_S)
        except OSError as error:
            raise ConfigError(
                f"epoch file {path} cannot be used: {error.strerror or error}; make its directory "
                "writable for this user alone, or remove the file"
            ) from error

    def current(self) -> int:
        """Returns the epoch. Makes only one system call, ``stat``, unless the file was replaced.

        If the file is gone and cannot be created, returns a hash of the last epoch. All processes
        compute the same hash, so they still have the same epoch. If another process has locked the
        file, this call waits for at most ``_STEP_TIMEOUT_S``.
        """
        try:
            found = os.stat(self._path)
            is_good = (found.st_dev, found.st_ino) == self._identity
            is_good = is_good and found.st_size == EPOCH_BYTES
        except OSError:
            is_good = self._is_intact()
        if not is_good or (epoch := self._read()) == 0:
            return self._reopen()
        self._own_epoch = None
        return epoch

    def advance(self) -> int:
        """Starts a new epoch for every engine, writes it to disk, and returns it."""
        problem = f"epoch file {self._path} cannot be written"
        try:
            # A scheduling step waits for this call, and the call may hang if the disk hangs.
            bounded_call(self._write_and_sync, 2 * _LOCK_TIMEOUT_S, problem)
        except OSError as error:
            raise BackendError(f"{problem}: {error.strerror or error}") from error
        return self.current()

    def close(self) -> None:
        """Unmaps the file. May be called again."""
        mapped, self._mapped = self._mapped, None
        self._identity = (0, 0)
        if mapped is not None:
            mapped.close()
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _is_intact(self) -> bool:
        """Returns whether the open file is still the epoch's, although its path gives an error."""
        with contextlib.suppress(OSError):
            if self._file is not None and os.fstat(self._file.fileno()).st_nlink:
                # If a read fails, the mapping would end the process.
                return len(os.pread(self._file.fileno(), EPOCH_BYTES + 1, 0)) == EPOCH_BYTES
        return False

    def _write_and_sync(self) -> None:
        """Writes a new epoch, and syncs file and folder, so that a host crash cannot undo it."""
        with self._locked(_LOCK_TIMEOUT_S) as descriptor:
            _write_new(descriptor)
            os.fsync(descriptor)
        folder = os.open(self._path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)

    def _read(self) -> int:
        if self._mapped is None:
            return 0
        epoch: int = _NUMBER.unpack_from(self._mapped)[0]
        self._last_epoch = epoch or self._last_epoch
        return epoch

    def _reopen(self) -> int:
        try:
            epoch = self._open(_STEP_TIMEOUT_S if self._own_epoch is None else 0.0)
        except OSError as error:
            if self._own_epoch is None:
                self._own_epoch = stand_in(self._last_epoch)
                logger.warning(
                    "epoch file %s is gone: %s; umbp finds no older KV until it is back",
                    self._path,
                    error,
                )
            return self._own_epoch
        self._own_epoch = None
        return epoch

    def _open(self, timeout_s: float) -> int:
        """Maps the file, and returns the epoch. Creates the file or its content if missing."""
        with self._locked(timeout_s) as descriptor:
            content = os.pread(descriptor, EPOCH_BYTES + 1, 0)
            if len(content) != EPOCH_BYTES or not 0 < _NUMBER.unpack(content)[0] < 1 << _EPOCH_BITS:
                _write_new(descriptor)
            self._map(descriptor)
        return self._read()

    def _map(self, descriptor: int) -> None:
        found = os.fstat(descriptor)
        if (found.st_dev, found.st_ino) == self._identity:
            return
        self.close()
        self._mapped = mmap.mmap(descriptor, EPOCH_BYTES, mmap.MAP_SHARED, mmap.PROT_READ)
        self._file = io.FileIO(os.dup(descriptor))
        weakref.finalize(self, self._file.close)
        self._identity = (found.st_dev, found.st_ino)

    @contextlib.contextmanager
    def _locked(self, timeout_s: float) -> Iterator[int]:
        """Opens and locks the file at the path, or raises ``OSError``."""
        descriptor = open_locked(self._path, time.monotonic() + timeout_s)
        try:
            yield descriptor
        finally:
            # Closing is not enough: ``mmap`` has a duplicate of the descriptor with the same lock.
            fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)


def stand_in(epoch: int) -> int:
    """Returns the epoch that replaces this one while its file is gone."""
    number: int = _NUMBER.unpack_from(hashlib.sha256(_NUMBER.pack(epoch)).digest())[0]
    return number >> (64 - _EPOCH_BITS)


def _write_new(descriptor: int) -> None:
    """Writes a new epoch over the old one, then cuts off any bytes after it."""
    os.pwrite(descriptor, _NUMBER.pack(secrets.randbelow((1 << _EPOCH_BITS) - 1) + 1), 0)
    os.ftruncate(descriptor, EPOCH_BYTES)
