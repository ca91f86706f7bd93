# SPDX-License-Identifier: Apache-2.0
"""How vLLM gives the tokens of a model with images and videos their positions (M-RoPE).

Sources: ``recompute_mrope_positions`` in vLLM's multimodal/video_prune/evs.py, which is the same
in all supported releases, and its callers in both model runners.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, Protocol

import attrs

if TYPE_CHECKING:
    from vllm.config import VllmConfig

_EXACT_SIDE: Final = 256
"""The longest side of an image, in tokens, whose positions stay exact.

Positions travel as columns of an image's embeddings, and bfloat16 rounds larger numbers.
"""


class Placeholder(Protocol):
    offset: int
    length: int


class _Tensor(Protocol):
    def flatten(self) -> "_Tensor": ...
    def tolist(self) -> list[int]: ...


class _Field(Protocol):
    data: _Tensor


class MediaItem(Protocol):
    """vLLM's ``MultiModalFeatureSpec``."""

    modality: str
    identifier: str
    mm_hash: str | None
    mm_position: Placeholder
    data: Mapping[str, _Field] | None


@attrs.frozen(kw_only=True)
class Positions:
    """What decides an engine's positions, beside a prompt's tokens.

    Attributes:
        are_pruned: With ``--video-pruning-rate``, a step lays out the positions anew from each
            image and video that it computes. A hit leaves the first layout in place.
        follow_width: The new layout goes on after an image's width, and the first one after its
            longer side. So it is in Qwen2.5-VL, and in the models with its encoder.
        merge_size: How many patches of each side make a token.
    """

    has_mrope: bool = False
    are_pruned: bool = False
    follow_width: bool = False
    merge_size: int = 1

    @classmethod
    def of(cls, vllm_config: "VllmConfig") -> "Positions":
        model = vllm_config.model_config
        if not model.uses_mrope:
            return cls()
        media, encoder = model.multimodal_config, getattr(model.hf_config, "vision_config", None)
        return cls(
            has_mrope=True,
            are_pruned=media is not None and media.is_multimodal_pruning_enabled(),
            follow_width=hasattr(encoder, "fullatt_block_indexes"),
            merge_size=getattr(encoder, "spatial_merge_size", 1),
        )

    def keeps_layout(self, item: MediaItem) -> bool:
        """Returns whether video pruning surely keeps the positions, if this item is alone."""
        if item.modality != "image":
            return False
        # With ``--mm-processor-cache-type shm``, only the workers have an image's data.
        if item.data is None or (grid := item.data.get("image_grid_thw")) is None:
            return not self.follow_width and item.mm_position.length <= _EXACT_SIDE
        height, width = grid.data.flatten().tolist()[-2:]
        is_exact = max(height, width) <= _EXACT_SIDE * self.merge_size
        return is_exact and not (self.follow_width and height > width)

    def are_shifted(self, params: Mapping[str, object] | None) -> bool:
        """Returns whether a request's ``kv_transfer_params`` shift its positions, if it is text.

        Since 0.35, a prefill engine sends this field to a decode engine that gets no images.
        """
        return self.has_mrope and bool(params and params.get("mrope_position_delta"))
