# SPDX-License-Identifier: Apache-2.0
"""Says how much of a request's KV is reusable. No hit goes beyond it, and no store.

KV is reusable if its block hashes name all that it depends on, and if vLLM goes on after a hit as
it would after computing it. contributing/rare-cases.md explains when this fails.
"""

import sys
import weakref
from typing import Final

import attrs

from umbp.connector.scheduler.views import Request
from umbp.connector.vllm_compat.media_hashes import Names, hash_media, is_hashed_alone
from umbp.connector.vllm_compat.positions import Positions
from umbp.connector.vllm_compat.scheduler import give_own_salt
from umbp.connector.vllm_compat.tags import hash_tags

ALL: Final = sys.maxsize

_ARRIVED: Final[weakref.WeakSet[Request]] = weakref.WeakSet()
"""The requests that have their hashes. An engine may have several connectors of umbp."""


@attrs.define(eq=False)
class ReusableKv:
    """Finds where a request's KV stops being reusable, as it can with pruned videos.

    It reads a request when that is looked up, starts or ends, and in no other step.
    """

    _positions: Positions = attrs.Factory(Positions)
    _names: Names = attrs.field(factory=Names, init=False, repr=False)

    @property
    def limits_gpu_hits(self) -> bool:
        """Whether vLLM's own cache can hold KV of a request that is not reusable for it."""
        return self._positions.are_pruned

    def arrive(self, request: Request) -> None:
        """Gives a request other block hashes, if vLLM's do not name its tags and all its inputs.

        Otherwise, other requests would find its blocks in vLLM's own cache, and store them. Call
        this before vLLM looks for the request's blocks.
        """
        items = request.mm_features
        if not (items or request.resumable or request.kv_transfer_params) or request in _ARRIVED:
            return
        _ARRIVED.add(request)
        hash_tags(request)
        if items or request.resumable:
            # A pruned model gives the same image other positions if another item follows it.
            is_alone = self._positions.are_pruned and len(items) == 1 and not request.resumable
            is_alone = is_alone and self._positions.keeps_layout(items[0])
            hash_media(request, self._names, is_alone=is_alone)
        if self._is_shifted(request):
            give_own_salt(request)

    def end_tokens(self, request: Request) -> int:
        """Returns the token position where a request's reusable KV ends, or ``ALL`` for no limit.

        Call this before the request computes.
        """
        if self._is_shifted(request):
            return 0
        if request.mm_features and self._positions.are_pruned:
            return self._end_with_pruning(request)
        return ALL

    def _is_shifted(self, request: Request) -> bool:
        """Returns whether ``kv_transfer_params`` shift a request's positions, unseen by its hashes.

        That counts only for a request with no media other than prompt embeddings.
        """
        return self._positions.are_shifted(request.kv_transfer_params) and all(
            item.modality == "prompt_embeds" for item in request.mm_features
        )

    def fatal_tokens(self, request: Request) -> int | None:
        """Returns the token position at which no hit may end, or None if there is none.

        If media tokens are pruned, that is the first item's offset: a step that began there would
        miss the item's start token, and vLLM would raise.
        """
        items = request.mm_features
        return items[0].mm_position.offset if items and self._positions.are_pruned else None

    def _end_with_pruning(self, request: Request) -> int:
        first, *others = request.mm_features
        if others:
            # Where vLLM puts the later items depends on the token at which a step begins.
            return 0
        if is_hashed_alone(request):
            return ALL
        return max(0, first.mm_position.offset - 1)  # Its start token belongs to it.
