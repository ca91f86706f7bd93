# SPDX-License-Identifier: Apache-2.0
"""Makes block hashes name a request's images, videos and sounds, where vLLM's hashes do not.

Only the hashes change. vLLM's encoder cache and its KV events keep the items' own identifiers.
"""

import bisect
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import attrs

from umbp.connector.vllm_compat.media_names import is_digest
from umbp.connector.vllm_compat.positions import MediaItem

_ALONE: Final = ":umbp-alone"
"""The suffix of a lone image's identifier in its block hashes. Stored KV depends on it."""


@attrs.define(eq=False)
class _MediaHasher:
    """A block hasher that gives media items other identifiers, only for the hashes."""

    _hash_blocks: Callable[[Any], list[bytes]]
    _secret: str
    is_alone: bool
    _renamed: list[Any] = attrs.field(factory=list, init=False)

    def __call__(self, request: Any) -> list[bytes]:
        items = request.mm_features
        if len(items) != len(self._renamed):  # A streaming prompt can get more.
            self._renamed = [
                dataclasses.replace(item, identifier=identifier, data=None)
                for item, identifier in zip(items, self.identifiers(items), strict=True)
            ]
        request.mm_features = self._renamed
        try:
            return self._hash_blocks(request)
        finally:
            request.mm_features = items

    def identifiers(self, items: Sequence[MediaItem]) -> Iterator[str]:
        own = [
            one.identifier + ("" if is_digest(one.mm_hash or one.identifier) else self._secret)
            for one in items
        ]
        offsets = [one.mm_position.offset for one in items]
        for index, item in enumerate(items):
            # Sound inside a video: vLLM names only the first of the two in the blocks inside them.
            end = bisect.bisect_left(offsets, offsets[index] + item.mm_position.length, index + 1)
            yield "+".join(own[index:end]) + (_ALONE if self.is_alone else "")


def hash_media(request: Any, secret: str, *, is_alone: bool) -> None:
    """Gives a request other block hashes, if those of vLLM could also stand for other KV.

    ``secret`` goes into the hashes of each item that a client has named, so that the name counts
    only in one engine. A request that ``is_alone`` with its image gets hashes that no prompt with
    several items has.
    """
    if isinstance(request._block_hasher, _MediaHasher):  # Another connector of umbp has done it.
        return
    hasher, items = _MediaHasher(request._block_hasher, secret, is_alone), request.mm_features
    differs = list(hasher.identifiers(items)) != [one.identifier for one in items]
    if differs or request.resumable:
        request._block_hasher = hasher
    if differs:
        request.block_hashes.clear()
        request.update_block_hashes()


def is_hashed_alone(request: Any) -> bool:
    hasher = request._block_hasher
    return isinstance(hasher, _MediaHasher) and hasher.is_alone
