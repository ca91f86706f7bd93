# SPDX-License-Identifier: Apache-2.0
"""Makes the keys under which backends store objects.

An object is the KV of one block of one cache group on one rank. Its key is a prefix, followed by
vLLM's hash of the block. This hash covers all tokens up to the end of the block. umbp never hashes
tokens itself. The prefix contains:

    namespace digest  16 bytes   model, dtype, layout, ... (``umbp.connector.identity.namespace``)
    epoch              8 bytes   changed by every reset, so that lookups find no older object
    group              2 bytes   index of the KV cache group
    rank               2 bytes   index of the worker; 0 if one copy serves all workers

All numbers are big-endian. Keys are opaque bytes to every backend.
"""

import struct
from collections.abc import Iterable
from typing import Final

import attrs

NAMESPACE_BYTES: Final = 16
_PREFIX: Final = struct.Struct(f">{NAMESPACE_BYTES}sQHH")
_EPOCHS: Final = struct.Struct(">QQ")
PREFIX_BYTES: Final = _PREFIX.size
GROUP_AND_RANK: Final = slice(PREFIX_BYTES - 4, PREFIX_BYTES)
"""The bytes in which the keys of one block differ."""


def _check_namespace(_: object, attribute: "attrs.Attribute[bytes]", value: bytes) -> None:
    if len(value) != NAMESPACE_BYTES:
        raise ValueError(f"{attribute.name} must have {NAMESPACE_BYTES} bytes, got {len(value)}")


@attrs.frozen
class KeySpace:
    """Makes the keys of one namespace.

    Attributes:
        namespace: Digest of the namespace manifest, 16 bytes.
    """

    namespace: bytes = attrs.field(validator=_check_namespace)

    def prefix(self, *, epoch: int, group_index: int, rank: int) -> bytes:
        """Returns the bytes that come before the block hash in a key."""
        return _PREFIX.pack(self.namespace, epoch, group_index, rank)

    def keys(
        self, block_hashes: Iterable[bytes], *, epoch: int, group_index: int, rank: int
    ) -> list[bytes]:
        """Returns one key per block hash, in order."""
        prefix = self.prefix(epoch=epoch, group_index=group_index, rank=rank)
        return [prefix + block_hash for block_hash in block_hashes]

    def keys_of_joined(
        self, packed: bytes, hash_bytes: int, *, epoch: int, group_index: int, rank: int
    ) -> list[bytes]:
        """Splits ``packed`` into hashes of ``hash_bytes`` each, and returns their keys in order.

        Raises:
            ValueError: The length of ``packed`` is not a multiple of ``hash_bytes``.
        """
        if hash_bytes <= 0 or len(packed) % hash_bytes:
            raise ValueError(f"{len(packed)} bytes are no whole number of {hash_bytes}-byte hashes")
        prefix = self.prefix(epoch=epoch, group_index=group_index, rank=rank)
        # This takes a third less time than slicing or another iterator.
        return [prefix + one for (one,) in struct.iter_unpack(f"{hash_bytes}s", packed)]


def with_rank(key: bytes, rank: int) -> bytes:
    """Returns the key of the same block on another rank."""
    return key[: PREFIX_BYTES - 2] + rank.to_bytes(2, "big") + key[PREFIX_BYTES:]


def in_other_epoch(namespace: bytes, epoch: int, own_epoch: int) -> bytes:
    """Names an earlier namespace whose objects in ``epoch`` stand for those of ``own_epoch``.

    If the epochs are equal, the result is just the namespace.
    """
    return namespace if epoch == own_epoch else namespace + _EPOCHS.pack(epoch, own_epoch)


def replaced_prefixes(own: bytes, earlier: bytes) -> tuple[bytes, bytes]:
    """Takes a result of ``in_other_epoch``. Returns how our keys begin, and how its keys do."""
    end = NAMESPACE_BYTES + _EPOCHS.size // 2
    return own + earlier[end:], earlier[:end]


def split_prefix(key: bytes) -> tuple[int, int, int]:
    """Returns (epoch, group index, rank) of a key."""
    _, epoch, group_index, rank = _PREFIX.unpack_from(key)
    return epoch, group_index, rank


def has_epoch(key: bytes, epoch: int) -> bool:
    """Returns whether a key belongs to an epoch. Accepts any bytes."""
    return key.startswith(epoch.to_bytes(8, "big"), NAMESPACE_BYTES)
