# SPDX-License-Identifier: Apache-2.0
"""Lists the hashes of a question once, although each cache group asks about them.

Most groups ask about the same hashes, or about every n-th of them. Lists of the same objects are
quick to compare, so only irregular parts need a dictionary.
"""

import itertools
import struct
from collections.abc import Sequence
from typing import Annotated, Final, TypeAlias

import msgspec

_Index = Annotated[int, msgspec.Meta(ge=0)]
_INDEX_BYTES: Final = 4

Places: TypeAlias = tuple[_Index, _Index, Annotated[int, msgspec.Meta(ge=1)]] | bytes
"""Where a part's hashes are in the list: (start, stop, step), or four bytes for each index."""


def list_once(parts: Sequence[Sequence[bytes]]) -> tuple[Sequence[bytes], list[Places]]:
    """Returns one list with the hashes of all parts, and the places of each part in it."""
    listed = longest = max(parts, key=len, default=())
    index_of: dict[bytes, int] = {}
    placed: list[Places] = []
    for hashes in parts:
        places: Places | None
        if hashes is longest or not hashes:
            places = 0, len(hashes), 1
        elif hashes in parts[: len(placed)]:
            places = placed[parts.index(hashes)]
        elif (places := _as_slice(hashes, listed)) is None:
            index_of = index_of or dict(zip(listed, itertools.count()))
            known, shift = len(index_of), len(listed) - len(index_of)
            indexes = [index_of.setdefault(one, len(index_of) + shift) for one in hashes]
            listed = [*listed, *itertools.islice(index_of, known, None)]
            places = struct.pack(f"<{len(indexes)}I", *indexes)
        placed.append(places)
    return listed, placed


def count_of(places: Places) -> int:
    """Returns how many hashes a part has."""
    if isinstance(places, bytes):
        return len(places) // _INDEX_BYTES
    start, stop, step = places
    return max(0, -((start - stop) // step))


def hashes_at(places: Places, listed: Sequence[bytes]) -> Sequence[bytes]:
    """Returns a part's hashes. Raises ``IndexError`` or ``struct.error`` for wrong places."""
    if isinstance(places, bytes):
        return [listed[index] for index in struct.unpack(f"<{count_of(places)}I", places)]
    start, stop, step = places
    if stop > len(listed):
        raise IndexError(f"a part ends after {stop} of {len(listed)} hashes")
    return listed if places == (0, len(listed), 1) else listed[start:stop:step]


def _as_slice(hashes: Sequence[bytes], listed: Sequence[bytes]) -> Places | None:
    try:
        start = listed.index(hashes[0])
        step = listed.index(hashes[1], start + 1) - start if len(hashes) > 1 else 1
    except ValueError:
        return None
    stop = start + (len(hashes) - 1) * step + 1
    return (start, stop, step) if listed[start:stop:step] == hashes else None
