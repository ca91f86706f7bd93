# SPDX-License-Identifier: Apache-2.0
"""The format of an epoch file, and how two of them become one.

The file has eight bytes, little-endian. Epochs are random 63-bit numbers, so no epoch is used
twice, even if the file is lost. Writers hold an ``flock``.

Every reset changes the file, because releases before 0.8 read nothing else. A second file, with the
suffix ``.spared``, says which namespaces are exempt from this change, and in which epochs they
stay. If it does not name the first file's epoch, no namespace is exempt. It also says which
namespaces a release after 0.9 has reset, because such a reset ends the KV of all earlier namespaces
of equal engines.
"""

import contextlib
import fcntl
import os
import secrets
import struct
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec

from umbp.utils.private_files import open_locked, replace_file

NUMBER: Final = struct.Struct("<Q")
EPOCH_BITS: Final = 63
_EPOCH_MAX: Final = (1 << EPOCH_BITS) - 1

LOCK_TIMEOUT_S: Final = 2.0
"""How long to wait for the lock. Other processes hold it only briefly unless they are suspended."""

_Epochs: TypeAlias = dict[str, Annotated[int, msgspec.Meta(ge=1, le=_EPOCH_MAX)]]
"""The epoch of each namespace that was reset, in hex, and that of ``_OTHERS``."""
_OTHERS: Final = "others"
_WHOLE: Final = " and earlier"
"""The suffix of a namespace's second entry, which has the epoch that its last reset has ended. In
0.10, it repeats the first entry."""
_EXEMPT: Final = msgspec.json.Decoder(dict[int, _Epochs])

_OF_ALL: Final = 0xFFFFF
"""The bits that are set in the epoch of a reset of all namespaces, to tell it from the epoch of a
new file. They need no room in a second file."""


class EpochTable(NamedTuple):
    """The epochs of all namespaces, as an epoch file and its ``.spared`` file give them.

    ``number`` is the content of the epoch file. ``epochs`` has the epoch of each namespace that was
    reset alone, and one epoch for all others.
    """

    number: int
    epochs: _Epochs

    @classmethod
    def at(cls, path: Path, number: int) -> "EpochTable":
        """Reads the table that applies while the epoch file at ``path`` contains ``number``.

        If the ``.spared`` file does not list ``number``, it is the epoch of every namespace.
        """
        found: _Epochs = {}
        with contextlib.suppress(FileNotFoundError, msgspec.MsgspecError):
            found = _EXEMPT.decode(_exempt_path(path).read_bytes()).get(number, {})
        return cls(number, found) if _OTHERS in found else cls._plain(number)

    @classmethod
    def first(cls) -> "EpochTable":
        """Returns the table of a new epoch file: one random epoch for all namespaces."""
        return cls._plain(_new_epoch())

    @classmethod
    def after_reset_of_all(cls) -> "EpochTable":
        return cls._plain(_new_epoch() | _OF_ALL)

    @classmethod
    def _plain(cls, number: int) -> "EpochTable":
        return cls(number, {_OTHERS: number})

    @property
    def common_epoch(self) -> int:
        """The epoch of the namespaces that were not reset alone. Only a reset of all ends it."""
        return self.epochs[_OTHERS]

    def epoch_of(self, namespace: bytes) -> int:
        return self._epoch(namespace.hex())

    def has_ended_earlier(self, namespace: bytes) -> bool:
        """Returns whether ``namespace`` has had a reset that also ends its earlier namespaces.

        Those are the namespaces under which earlier releases stored the KV of an equal engine.
        """
        return namespace.hex() + _WHOLE in self.epochs

    def after_reset(self, namespace: bytes) -> "EpochTable":
        name, epoch = namespace.hex(), _new_epoch()
        return EpochTable(epoch, self.epochs | {name: epoch, name + _WHOLE: self._epoch(name)})

    def with_epoch(
        self, namespace: bytes, epoch: int, *, ends_others: bool = False
    ) -> "EpochTable":
        """Returns a table in which a namespace has this epoch, and perhaps a new common one."""
        others = {_OTHERS: _new_epoch()} if ends_others else {}
        epochs = self.epochs | others | {namespace.hex(): epoch}
        return self if epochs == self.epochs else EpochTable(_new_epoch(), epochs)

    def after_reset_of_each(self) -> "EpochTable":
        """Returns a table in which every namespace has had a reset.

        Unlike ``after_reset_of_all``, it records the epochs that it ends. So the servers that share
        a disk agree on it, and do not answer each other's merge with yet another reset.
        """
        epoch, names = _new_epoch(), [one for one in self.epochs if not one.endswith(_WHOLE)]
        ended = {name + _WHOLE: self.epochs[name] for name in names}
        return EpochTable(epoch, dict.fromkeys(names, epoch) | ended)

    def with_resets_of(self, other: "EpochTable") -> "EpochTable":
        """Returns a table that has the resets of both this table and ``other``.

        A namespace takes the epoch of ``other`` if that follows this table's. It gets a new epoch
        if the order of the resets is unknown.
        """
        if other.number == self.number:  # One of them may have lost its second file.
            return max(self, other, key=lambda one: len(one.epochs))
        others = other.epochs[_OTHERS]
        if others & _OF_ALL == _OF_ALL and others != self.epochs[_OTHERS]:
            return self.after_reset_of_all()
        epochs = dict(self.epochs)
        for name, theirs in other.epochs.items():
            ours, ended = self._epoch(name), other.epochs.get(name + _WHOLE, theirs)
            if theirs not in (ended, ours, self.epochs.get(name + _WHOLE)):
                # Unless their reset has followed ours, either may have ended the other's epoch.
                epochs |= {name: theirs if ended == ours else _new_epoch(), name + _WHOLE: ours}
        known = (one for one in (self, other) if one.epochs == epochs)
        return next(known, EpochTable(_new_epoch(), epochs))

    def _epoch(self, name: str) -> int:
        return self.epochs.get(name, self.epochs[_OTHERS])


def read_table(path: Path) -> EpochTable | None:
    """Reads an epoch file without a lock. Returns None if it is missing or has no epoch."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW)
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        return table_in(descriptor, path)
    finally:
        os.close(descriptor)


def table_in(descriptor: int, path: Path) -> EpochTable | None:
    """Like ``read_table``, for a file that is open."""
    while number := number_in(descriptor):
        table = EpochTable.at(path, number)
        # After two resets, the second file has forgotten this number.
        if number_in(descriptor) == number:
            return table
    return None


def number_in(descriptor: int) -> int:
    """Returns the number in an open epoch file, or 0 if the file has no epoch."""
    content = os.pread(descriptor, NUMBER.size + 1, 0)
    number: int = NUMBER.unpack(content)[0] if len(content) == NUMBER.size else 0
    return number if number <= _EPOCH_MAX else 0


@contextlib.contextmanager
def locked(path: Path, timeout_s: float = LOCK_TIMEOUT_S) -> Iterator[int]:
    """Opens and locks the file, and yields its descriptor. A timeout raises ``OSError``."""
    descriptor = open_locked(path, time.monotonic() + timeout_s)
    try:
        yield descriptor
    finally:
        # Closing is not enough: a forked child may have a duplicate with the same lock.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        os.close(descriptor)


def write_table(descriptor: int, path: Path, table: EpochTable) -> None:
    """Writes a table to a locked epoch file and its ``.spared`` file.

    An error leaves the old table in force.
    """
    if EpochTable.at(path, table.number) != table:
        # The old table stays in the second file, in case the first never changes.
        old = table_in(descriptor, path) or table
        both = {old.number: old.epochs, table.number: table.epochs}
        replace_file(_exempt_path(path), msgspec.json.encode(both).decode())
    os.pwrite(descriptor, NUMBER.pack(table.number), 0)
    os.ftruncate(descriptor, NUMBER.size)


def reset_each(path: Path) -> EpochTable:
    """Ends the epochs of all namespaces in a file, syncs it, and returns its new table.

    Raises ``OSError``.
    """
    with locked(path) as descriptor:
        table = (table_in(descriptor, path) or EpochTable.first()).after_reset_of_each()
        try:
            write_table(descriptor, path, table)
        except OSError:  # A full volume has no room for the second file.
            write_table(descriptor, path, table := EpochTable.after_reset_of_all())
        sync(descriptor, path)
    return table


def sync(descriptor: int, path: Path) -> None:
    """Syncs file and folder, so that a host crash cannot undo a reset.

    If the ``.spared`` file is lost, the reset only reaches more engines than it must.
    """
    os.fsync(descriptor)
    folder = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)


def _exempt_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.spared")


def _new_epoch() -> int:
    return secrets.randbelow(_EPOCH_MAX) + 1
