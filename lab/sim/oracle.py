# SPDX-License-Identifier: Apache-2.0
"""Checks that every stored object has the content that its key stands for."""

from collections.abc import Iterator, Sequence

from lab.sim.memory import OracleError, StoredPage, page_label
from lab.sim.models import SimModel
from lab.sim.text import Text
from umbp.keys import PREFIX_BYTES, split_prefix


class ObjectOracle:
    """Checks objects when a worker stores them, long before a request loads them.

    Args:
        model: The model.
    """

    def __init__(self, model: SimModel) -> None:
        self._groups = model.groups
        self._ranks = model.ranks
        self._unit = model.hash_tokens
        self._prunes_videos = model.options.prunes_videos
        self._meanings: dict[bytes, tuple[Text, int]] = {}
        self._parents: dict[bytes, bytes | None] = {}
        self._weights: dict[int, int] = {}

    def learn_epoch(self, epoch: int, weights: int) -> None:
        """Records the version of the weights, unless the epoch has begun earlier."""
        self._weights.setdefault(epoch, weights)

    def weights_of(self, epoch: int) -> int:
        """Returns the version of the weights with which an epoch has begun."""
        return self._weights[epoch]

    def learn(self, block_hashes: Sequence[bytes], text: Text) -> None:
        """Records which tokens each of vLLM's block hashes of a text stands for."""
        for index in range(len(block_hashes) - 1, -1, -1):
            if block_hashes[index] in self._meanings:
                # A hash covers all earlier blocks, so their hashes are known, too.
                return
            self._meanings[block_hashes[index]] = (text, (index + 1) * self._unit)
            self._parents[block_hashes[index]] = block_hashes[index - 1] if index else None

    def meaning_of(self, block_hash: bytes) -> tuple[Text, int]:
        """Returns a text that has this hash, and after how many tokens."""
        return self._meanings[block_hash]

    def hashes_before(self, block_hash: bytes) -> Iterator[bytes]:
        """Yields a hash, and then all earlier ones of its text."""
        known: bytes | None = block_hash
        while known is not None:
            yield known
            known = self._parents[known]

    def check(self, key: bytes, content: StoredPage) -> None:
        """Checks an object that is about to be stored.

        Raises:
            OracleError: Its content does not match its key, is older than its epoch, or has
                KV from a pruned video on.
        """
        epoch, group_index, rank = split_prefix(key)
        meaning = self._meanings.get(key[PREFIX_BYTES:])
        if meaning is None:
            raise OracleError(f"an object of group {group_index} has an unknown hash")
        text, end = meaning
        group = self._groups[group_index]
        if group.is_state:
            wanted = [text.state(end)]
        else:
            wanted = text.values((end - 1) // group.block_tokens * group.block_tokens, end)
        what = f"object of tokens up to {end}, group {group_index}, rank {rank}"
        if self._prunes_videos and text.video_offset is not None and end > text.video_offset:
            raise OracleError(f"{what}: a pruned video begins at token {text.video_offset}")
        original = self._ranks[rank].originals.get(group_index)
        if original is None:
            raise OracleError(f"{what}: the rank has no layer of this group")
        if content.label != page_label(original, group_index, len(self._groups)):
            raise OracleError(f"{what}: the page has the wrong owner (label {content.label})")
        if list(content.values[: len(wanted)]) != wanted:
            raise OracleError(f"{what}: wrong content")
        if content.age < self.weights_of(epoch):
            raise OracleError(f"{what}: KV from before a reset is stored in epoch {epoch}")
