# SPDX-License-Identifier: Apache-2.0
"""The formats of index files, and the checksums of objects. All numbers are little-endian.

Format 2 has a header, and then one record for each slot of the data file. A record of zeros, or
with a wrong CRC, stands for a free slot. Every later format must begin with ``_MAGIC`` and its
number, too.

Format 1 has no header. Its records have the offset and the size of each object. umbp only reads it.
"""

import hashlib
import struct
import zlib
from typing import Final, NamedTuple

import attrs
import numpy as np
import numpy.typing as npt
import xxhash

from umbp.errors import BackendError

FORMAT: Final = 2
_FORMAT_MAX: Final = 255
"""The highest plausible format. A higher number is damage, which must not turn the disk off."""
UNREADABLE: Final = 0
"""Stands for the format of a file that has none of the known forms."""

WRITERS: Final = "written_by"
"""The field in which a manifest tells the disk which releases of umbp write its namespace.

It travels with the manifest, because a pool's server may be of another release. No digest has it.
"""
UNKNOWN_RELEASE: Final = "unknown"
"""Stands for any earlier release. Until 0.14, umbp kept no record, and erased that of others."""

PAGE_BYTES: Final = 4096
"""The size of a page. Direct I/O needs addresses, offsets and lengths that are multiples of it."""

_MAGIC: Final = b"umbpdisk"
_HEADER: Final = struct.Struct("<8sIQII")
"""Magic, format, the fields of ``Shape``, and the CRC of all these."""
HEADER_BYTES: Final = _HEADER.size

_KEY_WIDTH_MIN: Final = 60
_CRC_BYTES: Final = 4

Records = npt.NDArray[np.void]

id_of: Final = xxhash.xxh3_64_intdigest
"""Returns the id of a key. A read compares the whole key, so a collision is only a miss."""
NO_PARENT: Final = 0


class NewerFormat(BackendError):
    """A later release of umbp has written a file."""

    def __init__(self, number: int) -> None:
        super().__init__(f"has format {number}, and this umbp reads up to format {FORMAT}")
        self.number = number


class Shape(NamedTuple):
    """What all slots of a segment have in common."""

    object_bytes: int
    key_width: int

    @classmethod
    def of(cls, object_bytes: int, key_bytes: int = 0) -> "Shape":
        return cls(object_bytes, max(_KEY_WIDTH_MIN, key_bytes))

    @property
    def record_type(self) -> np.dtype[np.void]:
        return np.dtype(
            [
                ("used_ns", "<u8"),  # Changes with every use, so the CRC does not cover it.
                ("crc", "<u4"),
                ("id", "<u8"),
                ("parent", "<u8"),
                ("checksum", "V16"),
                ("key_bytes", "<u2"),
                ("key", f"V{self.key_width}"),
            ]
        )

    @property
    def disk_bytes(self) -> int:
        """The space that one slot takes in both files."""
        return padded(self.object_bytes) + self.record_type.itemsize


@attrs.frozen(eq=False)
class Table:
    """The content of an index file. The record of a free slot has the id 0.

    Attributes:
        extents: Format 1 only: the offset and the size of each object, as int64[records, 2].
    """

    format: int
    shape: Shape
    records: Records
    extents: npt.NDArray[np.int64] | None = None


def padded(size_bytes: int) -> int:
    """Rounds up to whole pages."""
    return -(-size_bytes // PAGE_BYTES) * PAGE_BYTES


def header(shape: Shape) -> bytes:
    fields = (_MAGIC, FORMAT, *shape)
    return _HEADER.pack(*fields, zlib.crc32(_HEADER.pack(*fields, 0)[:-_CRC_BYTES]))


def crcs(records: Records) -> list[int]:
    """Returns for each record the CRC of everything after its field ``crc``."""
    assert records.dtype.fields is not None
    begin = records.dtype.fields["crc"][1] + _CRC_BYTES
    covered = records.getfield(np.dtype(f"V{records.itemsize - begin}"), begin)
    return list(map(zlib.crc32, covered.tolist()))


def require_known(content: bytes) -> None:
    """Raises ``NewerFormat`` if this is the beginning of an index file of a later release."""
    if not content.startswith(_MAGIC):
        return
    number = int.from_bytes(content[len(_MAGIC) :][:4], "little")
    if FORMAT < number <= _FORMAT_MAX:
        raise NewerFormat(number)


def parse(content: bytes) -> Table:
    """Parses an index file. Damaged records count as free slots. Raises ``NewerFormat``."""
    require_known(content)
    shape = Shape(*_HEADER.unpack(content[:HEADER_BYTES].ljust(HEADER_BYTES))[2:4])
    if not content.startswith(header(shape)):
        return _parse_format_1(content)
    count = (len(content) - HEADER_BYTES) // shape.record_type.itemsize
    records = np.frombuffer(bytearray(content), shape.record_type, count, HEADER_BYTES)
    records["id"][records["crc"] != crcs(records)] = 0
    return Table(FORMAT, shape, records)


def checksum(key: bytes, pages: memoryview, format_: int = FORMAT) -> bytes:
    """Returns the checksum of a key and its object, which is padded to whole pages."""
    if format_ == 1:
        words = np.frombuffer(pages, dtype=np.uint64).reshape(-1, PAGE_BYTES // 8)
        sums = words.sum(axis=0).tobytes() + words.sum(axis=1).tobytes()
        return hashlib.blake2b(key + sums, digest_size=16).digest()
    found = xxhash.xxh3_128(key)
    found.update(pages)  # Unlike the one-shot functions, this always lets other threads run.
    return found.digest()


def _parse_format_1(content: bytes) -> Table:
    """Parses an index file of format 1 up to its first damaged record.

    Records with keys of one length are read at once.
    """
    runs, at = [], 0
    while key_bytes := int.from_bytes(content[at : at + 2], "little"):
        record_type = np.dtype(
            [
                ("key_bytes", "<u2"),
                ("crc", "<u4"),
                ("segment", "<u4"),
                ("extent", "<i8", 2),
                ("checksum", "V16"),
                ("key", f"V{key_bytes}"),
            ]
        )
        run = np.frombuffer(content, record_type, (len(content) - at) // record_type.itemsize, at)
        is_intact = (run["key_bytes"] == key_bytes) & (run["crc"] == crcs(run))
        run = run[: np.append(is_intact, False).argmin()]
        if not len(run):
            break
        runs.append(run)
        at += run.nbytes
    shape = Shape.of(0, max((int(run["key_bytes"][0]) for run in runs), default=0))
    records = np.zeros(sum(map(len, runs)), shape.record_type)
    extents = np.zeros((len(records), 2), np.int64)
    first = 0
    for run in runs:
        part = slice(first, first + len(run))
        for name in ("key_bytes", "checksum", "key"):
            records[name][part] = run[name]
        records["id"][part] = list(map(id_of, run["key"].tolist()))
        extents[part] = run["extent"]
        first = part.stop
    return Table(1 if runs else UNREADABLE, shape, records, extents)
