# SPDX-License-Identifier: Apache-2.0
"""Keeps the epoch of a pool in a small file, because the pool's objects can outlive the engine.

The file has eight bytes, little-endian. Epochs are random 63-bit numbers, so no epoch is used
twice, even if the file is lost. Writers hold an ``flock``.

Every reset changes the file, because releases before 0.8 read nothing else. A second file says
which namespaces this change has spared, and in which epochs they stay. If it does not name the
first file's epoch, no namespace is spared. It also says which namespaces a release after 0.9 has
reset, because such a reset ends the KV of all earlier namespaces of equal engines.
"""

import contextlib
import fcntl
import hashlib
import logging
import os
import secrets
import struct
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Final, NamedTuple, Protocol, TypeAlias, runtime_checkable

import msgspec

from umbp.backends.base import EpochSource
from umbp.errors import BackendError, ConfigError
from umbp.private_files import open_locked, replace_file
from umbp.timeouts import bounded_call

logger = logging.getLogger(__name__)

EPOCH_BYTES: Final = 8
_NUMBER: Final = struct.Struct("<Q")
_EPOCH_BITS: Final = 63
_EPOCH_MAX: Final = (1 << _EPOCH_BITS) - 1
_LOCK_TIMEOUT_S: Final = 2.0
"""How long to wait for the lock. Other processes hold it only briefly unless they are suspended."""

_STEP_TIMEOUT_S: Final = 0.01
"""How long one read waits for the lock. After a failure, later reads do not wait."""

_Epochs: TypeAlias = dict[str, Annotated[int, msgspec.Meta(ge=1, le=_EPOCH_MAX)]]
"""The epoch of each namespace that was reset, in hex, and that of ``_OTHERS``."""
_OTHERS: Final = "others"
_WHOLE: Final = " and earlier"
"""Follows a namespace in a second entry, whose epoch means nothing."""
_SPARED: Final = msgspec.json.Decoder(dict[int, _Epochs])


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
    cannot be used. If the objects are on disk, keep the file on the same disk. An engine uses this
    object only on a thread of its own. ``last_reset`` is thread-safe.

    Attributes:
        witness: A file on another volume that changes with each reset. It shows that no engine of
            this host has made one while the volume of ``path`` does not answer.
    """

    witness: Path | None = None

    def __init__(self, path: Path, witness: Path | None = None) -> None:
        self._file: int | None = None
        self.witness = witness
        self.path = path
        self._namespace = b""
        # The number in the file, and the epoch that follows from it for the namespace.
        self._saved = self._epoch = 0
        self._own_epoch: int | None = None
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._repair(_LOCK_TIMEOUT_S)
            self._read()
        except OSError as error:
            raise ConfigError(
                f"epoch file {path} cannot be used: {error.strerror or error}; make its directory "
                "writable for this user alone, or remove the file"
            ) from error

    def narrow_to(self, namespace: bytes) -> None:
        """From now on, shares resets only with the engines of this namespace."""
        self._namespace, self._saved = namespace, 0

    def current(self) -> int:
        """Returns the epoch.

        If the file is gone and cannot be created, returns a hash of the last epoch. All processes
        compute the same hash, so they still have the same epoch. If another process has locked the
        file, this call waits for at most ``_STEP_TIMEOUT_S``.
        """
        try:
            return self.read()
        except OSError as error:
            return self._go_on_without(error)

    def read(self) -> int:
        """Like ``current``, but raises ``OSError`` if the file may exist and cannot be read."""
        if not self._read():
            try:
                self._repair(_STEP_TIMEOUT_S if self._own_epoch is None else 0.0)
            except OSError as error:
                return self._go_on_without(error)
            self._read()
        self._own_epoch = None
        return self._epoch

    def peek(self) -> int | None:
        """Like ``read``, but returns None in place of making a new file."""
        if not self._read():
            return None
        self._own_epoch = None
        return self._epoch

    def advance(self) -> int:
        """Starts a new epoch, writes it to disk, and returns it."""
        problem = f"epoch file {self.path} cannot be written"
        try:
            bounded_call(self._write_and_sync, 2 * _LOCK_TIMEOUT_S, problem)
        except OSError as error:
            raise BackendError(f"{problem}: {error.strerror or error}") from error
        return self.current()

    def epochs_to_serve(self, own: bytes, earlier: Iterable[bytes]) -> dict[bytes, int]:
        """Returns the epochs of these namespaces, without those that a reset of ours has ended."""
        epochs = _epochs_at(self.path, self._read_number())
        served = [own] if own.hex() + _WHOLE in epochs else [own, *earlier]
        return {one: epochs.get(one.hex(), epochs[_OTHERS]) for one in served}

    def last_reset(self) -> bytes | None:
        """Returns what the witness says. It is empty before the first reset."""
        if self.witness is None:
            return None
        try:
            return self.witness.read_bytes()
        except FileNotFoundError:
            return b""
        except OSError:
            return secrets.token_bytes()

    def close(self) -> None:
        """Closes the file. May be called again."""
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                os.close(file)

    __del__ = close

    def _read(self) -> bool:
        """Returns False if the file is gone or has no epoch."""
        while (saved := self._read_number()) and saved != self._saved:
            epoch = epoch_of(self._namespace, self.path, saved)
            # After two resets, the second file has forgotten this number.
            if self._read_number() == saved:
                self._saved, self._epoch = saved, epoch
                break
        return bool(saved)

    def _read_number(self) -> int:
        try:
            # NFS shows another host's write only to those who open the file again.
            file = os.open(self.path, os.O_RDONLY | os.O_NOFOLLOW)
        except OSError as error:
            # A path that fails for a while is no reset.
            if self._file is None or not os.fstat(self._file).st_nlink:
                if isinstance(error, FileNotFoundError | NotADirectoryError):
                    return 0
                raise
            return _number_in(self._file)
        self.close()
        self._file = file
        return _number_in(file)

    def _go_on_without(self, error: OSError) -> int:
        if self._own_epoch is None:
            self._own_epoch = stand_in(self._epoch)
            logger.warning(
                "epoch file %s is gone: %s; umbp finds no older KV until it is back",
                self.path,
                error,
            )
        return self._own_epoch

    def _repair(self, timeout_s: float) -> None:
        """Creates the file or its content if missing."""
        with self._locked(timeout_s) as descriptor:
            if not _number_in(descriptor):
                _write(descriptor, _new_epoch())

    def _write_and_sync(self) -> None:
        """Writes a new epoch, and syncs file and folder, so that a host crash cannot undo it."""
        with self._locked(_LOCK_TIMEOUT_S) as descriptor:
            saved, epoch = _number_in(descriptor), _new_epoch()
            if saved and self._namespace:
                # If this fails or is lost, the reset only reaches more engines than it must.
                with contextlib.suppress(OSError):
                    _spare_others(self._namespace, self.path, saved, epoch)
            _write(descriptor, epoch)
            os.fsync(descriptor)
        folder = os.open(self.path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
        if self.witness is not None:
            self.witness.parent.mkdir(mode=0o700, exist_ok=True)
            replace_file(self.witness, secrets.token_hex())

    @contextlib.contextmanager
    def _locked(self, timeout_s: float) -> Iterator[int]:
        """Opens and locks the file at the path, or raises ``OSError``."""
        descriptor = open_locked(self.path, time.monotonic() + timeout_s)
        try:
            yield descriptor
        finally:
            # Closing is not enough: a forked child may have a duplicate with the same lock.
            fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)


def epoch_of(namespace: bytes, path: Path, saved: int) -> int:
    """Returns the epoch of a namespace while the file at ``path`` has the number ``saved``."""
    if not namespace:
        return saved
    epochs = _epochs_at(path, saved)
    return epochs.get(namespace.hex(), epochs[_OTHERS])


def stand_in(epoch: int) -> int:
    """Returns the epoch that replaces this one while its file is gone."""
    number: int = _NUMBER.unpack_from(hashlib.sha256(_NUMBER.pack(epoch)).digest())[0]
    return number >> (64 - _EPOCH_BITS)


def _spared_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.spared")


def _epochs_at(path: Path, saved: int) -> _Epochs:
    found: _Epochs = {}
    with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):
        found = _SPARED.decode(_spared_path(path).read_bytes()).get(saved, {})
    return found if _OTHERS in found else {_OTHERS: saved}


def _spare_others(namespace: bytes, path: Path, saved: int, epoch: int) -> None:
    """Prepares a reset. What holds now stays in the file, in case the reset never comes."""
    now = _epochs_at(path, saved)
    both = {saved: now, epoch: now | {namespace.hex(): epoch, namespace.hex() + _WHOLE: epoch}}
    replace_file(_spared_path(path), msgspec.json.encode(both).decode())


def _number_in(descriptor: int) -> int:
    """Returns 0 if the file has no epoch."""
    content = os.pread(descriptor, EPOCH_BYTES + 1, 0)
    number: int = _NUMBER.unpack(content)[0] if len(content) == EPOCH_BYTES else 0
    return number if number <= _EPOCH_MAX else 0


def _new_epoch() -> int:
    return secrets.randbelow(_EPOCH_MAX) + 1


def _write(descriptor: int, epoch: int) -> None:
    """Writes an epoch over the old one, then cuts off any bytes after it."""
    os.pwrite(descriptor, _NUMBER.pack(epoch), 0)
    os.ftruncate(descriptor, EPOCH_BYTES)
