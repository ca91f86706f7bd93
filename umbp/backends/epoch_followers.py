# SPDX-License-Identifier: Apache-2.0
"""Shows a reset which engines have not seen it yet, so that it can wait for them.

An engine whose volume is slow keeps its hits, and may not know of a reset. So each scheduler, a
*follower*, locks one byte of an empty file beside the epoch file. The byte's offset says what it
has last read there. Such a lock needs no space, shows on other hosts, and ends with its process.

Source: open file description locks in fcntl(2).
"""

import contextlib
import errno
import fcntl
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from umbp.backends.epoch_file import EPOCH_BITS, read_table
from umbp.utils.timeouts import wait_until_solved

_FLOCK: Final = struct.Struct("hhqqi0q")
_NO_LOCKS: Final = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)

_BITS: Final = (1, 22, 12, 27)
"""How many bits of the offset each field of a ``Follower`` has."""


class Follower(NamedTuple):
    """An engine that follows an epoch file.

    Attributes:
        keeps_kv: Whether a reset from outside may leave KV in vLLM's own cache.
        process_id: As its own host or container counts.
        namespace: A short hash of its namespace.
        number: The first bits of the number that it has last read in the epoch file.
    """

    keeps_kv: int
    process_id: int
    namespace: int
    number: int

    @classmethod
    def at(cls, offset: int) -> "Follower":
        fields = []
        for bits in _BITS:
            offset, field = divmod(offset, 1 << bits)
            fields.append(field)
        return cls(*fields)

    @property
    def offset(self) -> int:
        return sum(field << sum(_BITS[:at]) for at, field in enumerate(self))

    def __str__(self) -> str:
        return f"the engine with process id {self.process_id}"


class FollowerLock:
    """The lock of one follower of the epoch file at ``path``. Its methods may block."""

    def __init__(self, path: Path, namespace: bytes, *, keeps_kv: bool) -> None:
        self._path = _locks_path(path)
        self._own = Follower(keeps_kv, os.getpid(), _short_namespace(namespace), 0)
        self._file: int | None = None

    def move_to(self, number: int, *, creates: bool) -> None:
        """Says that the engine has read this number. Raises ``OSError``, and keeps the old lock.

        It opens the file anew, because that may have been replaced, or have lost its locks.
        """
        file = os.open(self._path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CREAT * creates, 0o600)
        try:
            offset = self._own._replace(number=_short_number(number)).offset
            _ask(file, fcntl.F_OFD_SETLK, fcntl.F_RDLCK, offset, 1)
        except OSError:
            os.close(file)
            raise
        self.release()
        self._file = file

    def release(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            # Closing is not enough if a forked process has the descriptor, too.
            with contextlib.suppress(OSError):
                _ask(file, fcntl.F_OFD_SETLK, fcntl.F_UNLCK, 0, 0)
            with contextlib.suppress(OSError):
                os.close(file)


def await_followers(path: Path, give_up_s: float, namespace: bytes = b"") -> set[Follower]:
    """Waits until all followers of an epoch file have seen its last reset, and returns them.

    With a ``namespace``, it ignores those of others. Raises ``OSError``, and ``BackendError`` once
    ``time.monotonic()`` reaches ``give_up_s``.
    """
    numbers: set[int] = set()  # A follower may skip this reset for a later one.
    found: set[Follower] = set()

    def problem() -> str | None:
        if table := read_table(path):
            numbers.add(_short_number(table.number))
        found.clear()
        # One search can miss a lock that moves.
        for one in (*_followers(path), *_followers(path)):
            if not namespace or one.namespace == _short_namespace(namespace):
                found.add(one)
        late = sorted({str(one) for one in found if one.number not in numbers})
        return f"{' and '.join(late)} did not confirm the reset" if late else None

    wait_until_solved(problem, give_up_s, lambda: None)
    return found


def _followers(path: Path) -> Iterator[Follower]:
    try:
        file = os.open(_locks_path(path), os.O_RDONLY | os.O_NOFOLLOW)
    except FileNotFoundError:
        return
    try:
        ranges = [(0, 1 << sum(_BITS))]
        while ranges:
            begin, end = ranges.pop()
            kind, offset, length = _ask(file, fcntl.F_OFD_GETLK, fcntl.F_WRLCK, begin, end - begin)
            if kind != fcntl.F_UNLCK:
                yield Follower.at(offset)
                around = (begin, offset), (offset + length if length else end, end)
                ranges += [(first, last) for first, last in around if first < last]
    except OSError as error:
        if error.errno not in _NO_LOCKS:  # An engine without its lock relies on none.
            raise
    finally:
        os.close(file)


def _ask(file: int, command: int, kind: int, offset: int, length: int) -> tuple[int, int, int]:
    answer = fcntl.fcntl(file, command, _FLOCK.pack(kind, os.SEEK_SET, offset, length, 0))
    kind, _, offset, length, _ = _FLOCK.unpack(answer)
    return kind, offset, length


def _locks_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.followers")


def _short_namespace(namespace: bytes) -> int:
    return zlib.crc32(namespace) % (1 << _BITS[2])


def _short_number(number: int) -> int:
    return number >> (EPOCH_BITS - _BITS[3])
