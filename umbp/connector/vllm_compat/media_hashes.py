# SPDX-License-Identifier: Apache-2.0
"""Makes block hashes name a request's images, videos and sounds, where vLLM's hashes do not.

Only the hashes change. vLLM's encoder cache and its KV events get the items' own identifiers,
without the mark of ``media_names``.
"""

import bisect
import dataclasses
import secrets
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import attrs

from umbp.connector.vllm_compat.media_names import MARK, is_marked
from umbp.connector.vllm_compat.positions import MediaItem

_ALONE: Final = ":umbp-alone"
"""The suffix of a lone image's identifier in its block hashes. Stored KV depends on it."""

_SEEN_SLOTS: Final = 1 << 22
"""The size of the table of names. A name that shares a slot with a digest costs only hits."""


class Names:
    """The names of media that have reached one engine. They count only in this engine."""

    def __init__(self) -> None:
        self._secret = secrets.token_hex(16)
        self._seen: bytearray | None = None

    def suffix(self, item: MediaItem) -> str:
        """Returns what block hashes add to a new item's identifier: a secret, or "" for a digest.

        A digest that has also come as a name counts as one, because vLLM's caches of inputs and of
        embeddings may have other data under it.
        """
        slot = hash(item.mm_hash or item.identifier) % _SEEN_SLOTS
        if not is_marked(item):
            self._seen = self._seen or bytearray(_SEEN_SLOTS)
            self._seen[slot] = True
        return self._secret if self._seen and self._seen[slot] else ""


@attrs.define(eq=False)
class _MediaHasher:
    """A block hasher that gives media items other identifiers, only for the hashes."""

    _hash_blocks: Callable[[Any], list[bytes]]
    _names: Names
    is_alone: bool
    _suffixes: list[str] = attrs.field(factory=list, init=False)
    _renamed: list[Any] = attrs.field(factory=list, init=False)

    def __call__(self, request: Any) -> list[bytes]:
        if len(request.mm_features) != len(self._renamed):  # A streaming prompt can get more.
            self.take_items(request)
        items, request.mm_features = request.mm_features, self._renamed
        try:
            return self._hash_blocks(request)
        finally:
            request.mm_features = items

    def take_items(self, request: Any) -> bool:
        """Removes the marks of new items. Returns whether the hashes need other identifiers."""
        self._suffixes += map(self._names.suffix, request.mm_features[len(self._suffixes) :])
        # These are copies, because the samples of one prompt may share theirs.
        request.mm_features = items = list(map(_without_mark, request.mm_features))
        identifiers = list(self._identifiers(items))
        self._renamed = [
            dataclasses.replace(item, identifier=identifier, data=None)
            for item, identifier in zip(items, identifiers, strict=True)
        ]
        return identifiers != [one.identifier for one in items]

    def _identifiers(self, items: Sequence[MediaItem]) -> Iterator[str]:
        own = [one.identifier + suffix for one, suffix in zip(items, self._suffixes, strict=True)]
        offsets = [one.mm_position.offset for one in items]
        for index, item in enumerate(items):
            # Sound inside a video: vLLM names only the first of the two in the blocks inside them.
            end = bisect.bisect_left(offsets, offsets[index] + item.mm_position.length, index + 1)
            yield "+".join(own[index:end]) + (_ALONE if self.is_alone else "")


def _without_mark(item: Any) -> Any:
    if not is_marked(item):
        return item
    return dataclasses.replace(item, identifier=item.identifier.removesuffix(MARK))


def hash_media(request: Any, names: Names, *, is_alone: bool) -> None:
    """Hashes a new request's blocks again, so that the hashes stand for no other KV.

    Items with digests get the hashes that vLLM alone would give them. A request that ``is_alone``
    with its image gets hashes that no prompt with several items has.
    """
    hasher = _MediaHasher(request._block_hasher, names, is_alone)
    if hasher.take_items(request) or request.resumable:
        request._block_hasher = hasher
    if request.mm_features:
        request.block_hashes.clear()
        request.update_block_hashes()


def is_hashed_alone(request: Any) -> bool:
    hasher = request._block_hasher
    return isinstance(hasher, _MediaHasher) and hasher.is_alone
