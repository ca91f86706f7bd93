# SPDX-License-Identifier: Apache-2.0
"""Reads and writes segments. Segment N is the pair of files ``N.data`` and ``N.index``.

The data file is a row of equal slots, and the index file has a record for each. A record is written
after its object and cleared before its slot is used again. It has a checksum that every read
checks. So a crash, a full disk or a damaged file can lose objects, but cannot cause wrong KV.
"""

import contextlib
import errno
import logging
import mmap
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from umbp.backends.cache.disk import formats
from umbp.backends.cache.disk.formats import FORMAT, HEADER_BYTES, Records, Shape, Table, padded

logger = logging.getLogger(__name__)

SUFFIXES: Final = (".data", ".index")


class DataIO:
    """Moves pages to and from data files, with direct I/O until the file system refuses it."""

    def __init__(self, *, is_quiet: bool = False) -> None:
        self._direct = os.O_DIRECT
        self._is_quiet = is_quiet

    @property
    def is_direct(self) -> bool:
        return bool(self._direct)

    def read(self, path: Path, pages: Sequence[memoryview], offset: int) -> None:
        found = self._call(path, os.O_RDONLY, lambda file: os.preadv(file, pages, offset))
        if found != _size(pages):
            raise OSError(errno.EIO, "a read was cut short")

    def write(self, path: Path, pages: Sequence[memoryview], offset: int) -> None:
        written = self._call(
            path, os.O_WRONLY | os.O_CREAT, lambda file: os.pwritev(file, pages, offset)
        )
        _require_whole(written, _size(pages))

    def _call(self, path: Path, flags: int, call: Callable[[int], int]) -> int:
        if direct := self._direct:
            try:
                with _opened(path, flags | direct) as file:
                    return call(file)
            except OSError as error:
                # Some file systems refuse at the open, some at the transfer, and some only for
                # certain memory.
                if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.EFAULT):
                    raise
        with _opened(path, flags) as file:
            moved_bytes = call(file)
        if direct and not self._is_quiet:
            logger.info("%s refuses direct I/O; umbp uses the page cache", path.parent)
        self._direct = 0
        return moved_bytes


class Entry(NamedTuple):
    """Where an object was at one moment, and how to recognize it."""

    segment: "Segment"
    offset: int
    size_bytes: int
    key: bytes
    checksum: bytes
    used_ns: int


class Segment:
    """One pair of files, and its records in memory. Only one thread may change it.

    Attributes:
        number: Tells the segments of one index apart.
        slot_count: Length of the files, in slots. They may grow to ``len(records)``.
        child_counts: For each slot, how many objects have its object as their parent.
        reserved: The slots of writes under way. They have no record yet, but are not free.
        is_writable: False for other formats, and after ``freeze``. These only go as a whole.
    """

    def __init__(self, stem: Path, table: Table, slot_count: int, slots_max: int) -> None:
        self.number = int(stem.name)
        self.data_path, self._index_path = (stem.with_suffix(suffix) for suffix in SUFFIXES)
        self.format = table.format
        self.is_writable = table.format == FORMAT
        self.shape = table.shape
        self.slot_count = slot_count
        self.records = np.zeros(max(slot_count, slots_max), table.records.dtype)
        self.records[: len(table.records)].view(np.uint8)[:] = table.records.view(np.uint8)
        self.ids = self.records["id"]
        self.parents = self.records["parent"]
        self.used_ns = self.records["used_ns"]
        self.child_counts = np.zeros(len(self.records), np.int32)
        self.reserved: set[int] = set()
        self._extents = table.extents
        self._slot_bytes = padded(table.shape.object_bytes)
        self._disk_bytes = table.shape.disk_bytes
        self._fixed_bytes = 0 if self.is_writable else file_bytes(stem)

    @classmethod
    def create(cls, stem: Path, shape: Shape, slots_max: int) -> "Segment":
        segment = cls(stem, Table(FORMAT, shape, np.zeros(0, shape.record_type)), 0, slots_max)
        try:
            with _opened(segment._index_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) as file:
                _require_whole(os.write(file, formats.header(shape)), HEADER_BYTES)
        except OSError:
            delete(stem)
            raise
        return segment

    @classmethod
    def open(cls, stem: Path, slots_max: Callable[[Shape], int]) -> "Segment":
        """Reads a segment's records, and changes no file."""
        table = read_table(stem)
        if table.format != FORMAT:
            return cls(stem, table, len(table.records), 0)
        begun = -(-_file_bytes(stem.with_suffix(".data")) // padded(table.shape.object_bytes))
        return cls(stem, table, max(begun, len(table.records)), slots_max(table.shape))

    @property
    def size_bytes(self) -> int:
        if not self.is_writable:
            return self._fixed_bytes
        return HEADER_BYTES + self.slot_count * self._disk_bytes

    def index_bytes(self) -> int:
        return _file_bytes(self._index_path)

    def data_bytes(self) -> int:
        return _file_bytes(self.data_path)

    def refuses_writes(self) -> bool:
        """Returns whether a file is missing or protected, in a folder that takes new files."""
        paths = (self.data_path, self._index_path)
        is_open = all(os.access(path, os.W_OK) for path in paths)
        return not is_open and os.access(self.data_path.parent, os.W_OK | os.X_OK)

    def freeze(self) -> None:
        self._fixed_bytes, self.is_writable = self.size_bytes, False

    def written_s(self) -> float:
        """Returns when an object was last written to this segment."""
        return written_s(self.data_path)

    def used_slots(self) -> list[int]:
        slots: list[int] = np.flatnonzero(self.ids).tolist()
        return slots

    def entry(self, slot: int) -> Entry:
        record: Any = self.records.item(slot)
        used_ns, _, _, _, checksum, key_bytes, key = record
        if self._extents is None:
            offset, size_bytes = slot * self._slot_bytes, self.shape.object_bytes
        else:
            offset, size_bytes = self._extents[slot].tolist()
        return Entry(self, offset, size_bytes, key[:key_bytes], checksum, used_ns)

    def fill(self, io: DataIO, slot: int, objects: Sequence[memoryview]) -> None:
        """Writes objects into the free slots that begin at ``slot``. Any thread may do this."""
        io.write(self.data_path, objects, slot * self._slot_bytes)

    def record(self, slot: int, records: Records) -> None:
        """Writes records for the slots from ``slot`` on. After an ``OSError``, they stay free."""
        self._write_records(range(slot, slot + len(records)), records)
        self.records[slot : slot + len(records)] = records

    def save(self, slots: Sequence[int]) -> None:
        """Writes changed records. A failure is harmless, because checksums expose stale records."""
        if self.is_writable:
            slots = sorted(slots)
            with contextlib.suppress(OSError):
                self._write_records(slots, self.records[slots])

    def clear(self, slot: int) -> None:
        """Frees a slot in memory. ``save`` frees it on disk."""
        self.records[slot : slot + 1].view(np.uint8).fill(0)
        self.child_counts[slot] = 0

    def truncate(self, slot_count: int) -> None:
        with unless_missing(self.data_path):
            os.truncate(self.data_path, slot_count * self._slot_bytes)
        with unless_missing(self._index_path):
            os.truncate(self._index_path, HEADER_BYTES + slot_count * self.records.itemsize)
        self.slot_count = slot_count

    def _write_records(self, slots: Sequence[int], records: Records) -> None:
        with _opened(self._index_path, os.O_WRONLY) as file:
            for run in _runs(slots):
                content = records[run].tobytes()
                offset = HEADER_BYTES + slots[run.start] * records.itemsize
                _require_whole(os.pwrite(file, content, offset), len(content))


def new_pages(size_bytes: int) -> memoryview:
    """Returns a zeroed, page-aligned buffer for direct I/O, rounded up to whole pages."""
    return memoryview(mmap.mmap(-1, padded(size_bytes), flags=mmap.MAP_PRIVATE))


def stems(folder: Path) -> list[Path]:
    """Returns the paths of a folder's segments without a suffix, in the order of their numbers."""
    names = {
        path.stem for path in folder.iterdir() if path.suffix in SUFFIXES and path.stem.isdecimal()
    }
    return [folder / name for name in sorted(names, key=int)]


def require_known(folder: Path) -> None:
    """Raises ``NewerFormat`` if a later release has written a segment of this folder."""
    for stem in stems(folder):
        with contextlib.suppress(OSError), stem.with_suffix(".index").open("rb") as file:
            formats.require_known(file.read(HEADER_BYTES))


def read_table(stem: Path) -> Table:
    """Returns the records of a segment. Objects beyond the end of the data file count as free."""
    content = b""
    with unless_missing(path := stem.with_suffix(".index")):
        content = path.read_bytes()
    table = formats.parse(content)
    data_bytes = _file_bytes(stem.with_suffix(".data"))
    if table.extents is None:
        table.records["id"][data_bytes // padded(table.shape.object_bytes) :] = 0
    else:
        table.records["id"][table.extents.sum(axis=1) > data_bytes] = 0
    return table


def write_whole(file: int, content: bytes) -> None:
    """Writes the beginning of a file, or raises ``OSError``."""
    _require_whole(os.pwrite(file, content, 0), len(content))


def file_bytes(stem: Path) -> int:
    """Returns the size of both files of a segment."""
    return sum(_file_bytes(stem.with_suffix(suffix)) for suffix in SUFFIXES)


def written_s(stem: Path) -> float:
    found = _stat(stem.with_suffix(".data"))
    return found.st_mtime if found else 0.0


def delete(stem: Path) -> None:
    for suffix in SUFFIXES:
        with unless_missing(path := stem.with_suffix(suffix)):
            path.unlink()


@contextlib.contextmanager
def unless_missing(path: Path) -> Iterator[None]:
    """Suppresses the error of a missing file, but not that of a volume that is away."""
    try:
        yield
    except FileNotFoundError:
        if path.name in os.listdir(path.parent):
            raise


def _stat(path: Path) -> os.stat_result | None:
    found = None
    with unless_missing(path):
        found = path.stat()
    return found


def _file_bytes(path: Path) -> int:
    return found.st_size if (found := _stat(path)) else 0


def _runs(slots: Sequence[int]) -> Iterator[slice]:
    """Yields the parts of ``slots`` that have consecutive numbers."""
    first = 0
    for end in range(1, len(slots) + 1):
        if end == len(slots) or slots[end] != slots[end - 1] + 1:
            yield slice(first, end)
            first = end


@contextlib.contextmanager
def _opened(path: Path, flags: int) -> Iterator[int]:
    file = os.open(path, flags | os.O_NOFOLLOW, 0o600)
    try:
        yield file
    finally:
        os.close(file)


def _size(pages: Sequence[memoryview]) -> int:
    return sum(map(len, pages))


def _require_whole(written_bytes: int, size_bytes: int) -> None:
    """Raises ``OSError`` if a write was cut short. This means that the disk is full."""
    if written_bytes != size_bytes:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
