# SPDX-License-Identifier: Apache-2.0
"""Lookups of api 1, in which the block hashes of a group were one byte string."""

import functools
from collections.abc import Sequence
from typing import Any, TypeVar

import attrs

_Class = TypeVar("_Class")


@attrs.frozen(eq=False)
class JoinedPart:
    """The ``LookupPart`` of api 1."""

    group_index: int
    hash_bytes: int
    hashes: bytes


def split_hashes(packed: bytes | Sequence[bytes], hash_bytes: int) -> list[bytes]:
    """Returns the block hashes of a ``LookupPart`` of either api."""
    if not isinstance(packed, bytes):
        return list(packed)
    if hash_bytes <= 0 or len(packed) % hash_bytes:
        raise ValueError(f"{len(packed)} bytes are no whole number of {hash_bytes}-byte hashes")
    return [packed[at : at + hash_bytes] for at in range(0, len(packed), hash_bytes)]


def accept_joined_hashes(part_type: _Class) -> _Class:
    """Gives ``LookupPart`` the arguments of ``JoinedPart``, too, and its ``hash_bytes``."""
    changed: Any = part_type
    initialize = changed.__init__

    @functools.wraps(initialize)
    def from_either(self: object, *args: Any, **kwargs: Any) -> None:
        if "hash_bytes" in kwargs or (len(args) > 1 and isinstance(args[1], int)):
            old = JoinedPart(*args, **kwargs)
            args, kwargs = (old.group_index, split_hashes(old.hashes, old.hash_bytes)), {}
        initialize(self, *args, **kwargs)

    changed.__init__ = from_either
    changed.hash_bytes = property(lambda part: hash_length(part.hashes))
    return part_type


def hash_length(hashes: Sequence[bytes]) -> int:
    """Returns ``hash_bytes``. Clients divide by it, so it is positive even without hashes."""
    return len(hashes[0]) if hashes else 1
