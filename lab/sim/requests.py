# SPDX-License-Identifier: Apache-2.0
"""Requests as their clients see them, their media, and ids that hash alike in every process."""

import hashlib
import itertools
from collections.abc import Sequence
from typing import Any, Final

import attrs
from vllm.multimodal.inputs import MultiModalFeatureSpec, PlaceholderRange
from vllm.v1.request import Request

from lab.sim.text import IMAGE_TOKEN, VIDEO_TOKEN, Text
from umbp.connector.vllm_compat.media_names import MARK

_MODALITIES: Final = {VIDEO_TOKEN: "video", IMAGE_TOKEN: "image"}


@attrs.define(eq=False)
class SimRequest:
    """A request as its client sees it.

    Attributes:
        request_id: Its id.
        source: vLLM's request.
        text: The prompt and the right answer.
        prompt_tokens: Length of the prompt.
        received: Tokens of the answer so far.
        finished: Whether the answer is complete or the request was aborted.
        aborted: Whether its client has disconnected.
    """

    request_id: str
    source: Any
    text: Text
    prompt_tokens: int
    received: int = 0
    finished: bool = False
    aborted: bool = False


class EncodedRequest(Request):
    """A request whose images and videos need no encoder, because the simulator has none."""

    has_encoder_inputs = False


def media_in(prompt: Sequence[int]) -> list[MultiModalFeatureSpec]:
    """Returns the ``mm_features`` of a prompt."""
    items, offset = [], 0
    for token, run in itertools.groupby(prompt):
        length = len(list(run))
        if modality := _MODALITIES.get(token):
            position = PlaceholderRange(offset, length)
            digest = hashlib.sha256(modality.encode()).hexdigest()
            items.append(MultiModalFeatureSpec(None, modality, digest + MARK, position, digest))
        offset += length
    return items


class RequestId(str):
    """A request id with the same hash in every process, so that vLLM's sets keep their order."""

    _number: int

    def __new__(cls, value: str) -> "RequestId":
        self = super().__new__(cls, value)
        number = 0
        for byte in value.encode():
            number = (number * 257 + byte) % ((1 << 61) - 1)
        self._number = number
        return self

    def __hash__(self) -> int:
        return self._number

    def __eq__(self, other: object) -> bool:
        return str.__eq__(self, other) is True

    def __reduce__(self) -> tuple[Any, ...]:
        return RequestId, (str(self),)
