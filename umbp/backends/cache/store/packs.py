# SPDX-License-Identifier: Apache-2.0
"""The names of packs. A *pack* is an immutable object with blocks of one size, epoch and pool.

Its name has a *tag* of each block's key, so a listing says where every block is. A tag only says
where to look: each block is followed by a checksum of its whole key and its bytes.
"""

import base64
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
import xxhash

from umbp.keys import NAMESPACE_BYTES

FOLDER: Final = "packs"
PACK_BYTES: Final = 32 << 20
PACK_BLOCKS: Final = 24
"""Their tags take 192 of the 255 characters of a file's name."""

SUM_BYTES: Final = 16
SCOPE_BYTES: Final = NAMESPACE_BYTES + 8
"""A *scope* is a namespace in one epoch. Every key begins with its scope."""

SLOT_CHARS: Final = len(f"{FOLDER}/000000/000")
"""A path begins with its *slot*, the folder for about four seconds of writes."""

_TAG_BYTES, _TAG_CHARS = 6, 8
_STAMP: Final = rf"{FOLDER}/([0-9a-f]{{6}})/([0-3][0-9a-f]{{2}})/([0-9a-f]{{3}})-"
_PACK: Final = re.compile(
    rf"{_STAMP}(\d{{1,5}})-([1-9]\d{{0,10}})-([0-9a-f]{{16}})-((?:[\w-]{{8}}){{1,{PACK_BLOCKS}}})",
    re.ASCII,
)
_UNFINISHED: Final = re.compile(rf"{_STAMP}[0-9a-f]{{16}}\.tmp")

Tags = npt.NDArray[np.uint64]


class Pack(NamedTuple):
    """What a pack's path says.

    Attributes:
        stamp_ms: When it was written or renewed. Paths sort by it.
        rank: The first rank of the pool that has written it.
        scope: See ``short_scope``.
        tags: In Base64, in the order of the blocks.
    """

    stamp_ms: int
    rank: int
    block_bytes: int
    scope: str
    tags: str

    @classmethod
    def of(cls, keys: Sequence[bytes], block_bytes: int, rank: int, stamp_ms: int) -> "Pack":
        tags = b"".join(xxhash.xxh3_64_digest(key)[:_TAG_BYTES] for key in keys)
        text = base64.urlsafe_b64encode(tags).decode()
        return cls(stamp_ms, rank, block_bytes, short_scope(keys[0]), text)

    @classmethod
    def parse(cls, path: str) -> "Pack | None":
        """Returns the pack that ``path`` names, or None for any other path."""
        if (found := _PACK.fullmatch(path)) is None:
            return None
        high, middle, low, rank, block_bytes, scope, tags = found.groups()
        stamp_ms = int(high, 16) << 22 | int(middle, 16) << 12 | int(low, 16)
        return cls(stamp_ms, int(rank), int(block_bytes), scope, tags)

    @property
    def path(self) -> str:
        return f"{path_at(self.stamp_ms)}-{self.rank}-{self.block_bytes}-{self.scope}-{self.tags}"

    @property
    def block_count(self) -> int:
        return len(self.tags) // _TAG_CHARS

    @property
    def size_bytes(self) -> int:
        return self.block_count * (self.block_bytes + SUM_BYTES)


def path_at(stamp_ms: int) -> str:
    """Returns how the paths of this time begin. Those of earlier times sort before it."""
    stamp_ms = max(0, stamp_ms)
    return f"{FOLDER}/{stamp_ms >> 22:06x}/{stamp_ms >> 12 & 1023:03x}/{stamp_ms & 4095:03x}"


def is_unfinished(path: str) -> bool:
    """Returns whether this is the file of a write that still runs, or that was killed."""
    return _UNFINISHED.fullmatch(path) is not None


def short_scope(key: bytes) -> str:
    """Returns eight hex digits of a key's namespace, and eight of its epoch."""
    return key[:4].hex() + key[SCOPE_BYTES - 4 : SCOPE_BYTES].hex()


def blocks_per_pack(block_bytes: int) -> int:
    return max(1, min(PACK_BLOCKS, PACK_BYTES // block_bytes))


def tag_of(key: bytes) -> int:
    return xxhash.xxh3_64_intdigest(key) >> 64 - 8 * _TAG_BYTES


def tags_of(keys: Sequence[bytes]) -> Tags:
    hashes = np.fromiter(map(xxhash.xxh3_64_intdigest, keys), np.uint64, len(keys))
    return hashes >> np.uint64(64 - 8 * _TAG_BYTES)


def tags_in(paths: Sequence[str]) -> tuple[Tags, list[int]]:
    """Returns the tags of all these packs in order, and how many each pack has."""
    texts = [path.split("-", 4)[4] for path in paths]
    tags = np.frombuffer(base64.urlsafe_b64decode("".join(texts)), np.uint8)
    words = np.zeros((len(tags) // _TAG_BYTES, 8), np.uint8)
    words[:, 8 - _TAG_BYTES :] = tags.reshape(-1, _TAG_BYTES)
    return words.view(">u8").ravel().astype(np.uint64), [len(one) // _TAG_CHARS for one in texts]
