# SPDX-License-Identifier: Apache-2.0
"""Keeps a pool's epoch in a small file, for several backends and not only for ``shared``.

``standalone``, and ``memory`` with a disk, use it too: their objects can also outlive the engine.
``umbp.backends.epoch_file`` has the format.
"""

import contextlib
import hashlib
import logging
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple, Protocol, runtime_checkable

from umbp.backends.base import EpochSource
from umbp.backends.epoch_file import (
    EPOCH_BITS,
    LOCK_TIMEOUT_S,
    NUMBER,
    EpochTable,
    locked,
    number_in,
    sync,
    table_in,
    write_table,
)
from umbp.errors import BackendError, ConfigError
from umbp.utils.timeouts import bounded_call

logger = logging.getLogger(__name__)

EPOCH_BYTES: Final = NUMBER.size

_STEP_TIMEOUT_S: Final = 0.01
"""How long one read waits for the lock. After a failure, later reads do not wait."""


class EpochStart(NamedTuple):
    """Tells a worker's pool which epoch the scheduler now uses for a namespace.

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
        """Tells the pool which epoch the scheduler is in now. Does not block.

        umbp calls this before ``drop_epoch`` for the epoch before.
        """


class SharedEpoch(EpochSource):
    """An ``EpochSource`` that keeps the epoch in a file. The epoch survives a crash of the host.

    Creates the file and its directory if they are missing. Raises ``ConfigError`` if the file
    cannot be used. If the objects are on disk, keep the file on the same disk. An engine uses this
    object only on a thread of its own.

    Attributes:
        after_reset: Copies a reset to other locations, or raises ``BackendError``.
        await_hosts: Waits until other hosts have a namespace's reset, or raises ``BackendError``.
            The engine calls it after ``advance``, and goes on reading the file meanwhile.
        common_epoch: That of the ``EpochTable``, as it was last read. Any thread may read it.
    """

    after_reset: Callable[[], None] | None = None
    await_hosts: Callable[[bytes], None] | None = None

    def __init__(self, path: Path) -> None:
        self._file: int | None = None
        self.path = path
        self._namespace = b""
        # The number in the file, and the epoch that follows from it for the namespace.
        self._saved = self._epoch = self.common_epoch = 0
        self._own_epoch: int | None = None
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._repair(LOCK_TIMEOUT_S)
            self._read()
        except OSError as error:
            raise ConfigError(
                f"epoch file {path} cannot be used: {error.strerror or error}; check that this "
                "user can write to its volume, or move the file away"
            ) from error

    @property
    def number(self) -> int:
        """The content of the file, as it was last read. It changes with each reset."""
        return self._saved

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
        """Returns the epoch, or None if the file is gone or has none. Creates no file."""
        if not self._read():
            return None
        self._own_epoch = None
        return self._epoch

    def advance(self) -> int:
        """Starts a new epoch, writes it to disk, calls ``after_reset``, and returns the epoch.

        After ``narrow_to``, other namespaces keep their epochs if possible.
        """
        problem = f"epoch file {self.path} cannot be written"
        try:
            bounded_call(self._write_and_sync, 2 * LOCK_TIMEOUT_S, problem)
        except OSError as error:
            raise BackendError(f"{problem}: {error.strerror or error}") from error
        if self.after_reset is not None:
            self.after_reset()
        return self.current()

    def epochs_to_serve(self, own: bytes, earlier: Iterable[bytes]) -> dict[bytes, int]:
        """Returns the current epoch of namespace ``own``, and of each of the ``earlier`` ones.

        It leaves out all ``earlier`` namespaces if a reset of ``own`` has ended them.
        """
        table = EpochTable.at(self.path, self._read_number())
        served = [own] if table.has_ended_earlier(own) else [own, *earlier]
        return {one: table.epoch_of(one) for one in served}

    def close(self) -> None:
        """Closes the file. May be called again."""
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                os.close(file)

    __del__ = close

    def _read(self) -> bool:
        """Updates the epoch from the file. Returns False if the file is gone or has no epoch."""
        while (saved := self._read_number()) and saved != self._saved:
            table = EpochTable.at(self.path, saved)
            # After two resets, the second file has forgotten this number.
            if self._read_number() == saved:
                epoch = table.epoch_of(self._namespace) if self._namespace else saved
                self._saved, self._epoch, self.common_epoch = saved, epoch, table.common_epoch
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
            return number_in(self._file)
        self.close()
        self._file = file
        return number_in(file)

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
        with locked(self.path, timeout_s) as descriptor:
            if not number_in(descriptor):
                write_table(descriptor, self.path, EpochTable.first())

    def _write_and_sync(self) -> None:
        with locked(self.path, LOCK_TIMEOUT_S) as descriptor:
            if not self._reset_own_namespace(descriptor):
                write_table(descriptor, self.path, EpochTable.after_reset_of_all())
            sync(descriptor, self.path)

    def _reset_own_namespace(self, descriptor: int) -> bool:
        """Starts a new epoch for this namespace alone. Returns False if it cannot.

        On a full volume, for example, the other namespaces cannot be exempted.
        """
        with contextlib.suppress(OSError):
            if self._namespace and (table := table_in(descriptor, self.path)):
                write_table(descriptor, self.path, table.after_reset(self._namespace))
                return True
        return False


def epoch_of(namespace: bytes, path: Path, saved: int) -> int:
    """Returns the epoch of a namespace while the file at ``path`` has the number ``saved``."""
    return EpochTable.at(path, saved).epoch_of(namespace) if namespace else saved


def stand_in(epoch: int) -> int:
    """Returns the epoch that replaces this one while its file is gone."""
    number: int = NUMBER.unpack_from(hashlib.sha256(NUMBER.pack(epoch)).digest())[0]
    return number >> (64 - EPOCH_BITS)
