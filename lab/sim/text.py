# SPDX-License-Identifier: Apache-2.0
"""The simulated model: computes the answer to a prompt, and the KV of every token."""

import functools
from typing import Any, Final

_MULTIPLIER: Final = 6364136223846793005
_INCREMENT: Final = 1442695040888963407
_MASK: Final = (1 << 61) - 1
_VOCABULARY: Final = 500

VIDEO_TOKEN: Final = 510
"""With ``EngineOptions.prunes_videos``, a run of these is a video. No answer has one."""
IMAGE_TOKEN: Final = 509
"""The same for an image."""


class Text:
    """A prompt and its one continuation.

    The KV of a token is a number that depends on all tokens up to it, as real KV does. KV from
    another prompt or position is therefore wrong, and a check can tell.

    Args:
        prompt: Token ids.
        adapter: Number of a LoRA adapter, which changes all KV. 0: the base model.

    Attributes:
        video_offset: Where its first video begins, if it has one.
    """

    def __init__(self, prompt: tuple[int, ...], adapter: int = 0) -> None:
        self._tokens = list(prompt)
        self._values = [_INCREMENT + adapter]
        self.video_offset = prompt.index(VIDEO_TOKEN) if VIDEO_TOKEN in prompt else None

    def values(self, begin: int, end: int) -> list[int]:
        """Returns the KV of the tokens at positions ``begin`` to ``end - 1``."""
        self._extend(end)
        return self._values[begin + 1 : end + 1]

    def state(self, end: int) -> int:
        """Returns the recurrent state after the first ``end`` tokens."""
        self._extend(end)
        return self._values[end]

    def token(self, position: int) -> int:
        """Returns the token at a position, of the prompt or of the continuation."""
        self._extend(position + 1)
        return self._tokens[position]

    def _extend(self, end: int) -> None:
        values, tokens = self._values, self._tokens
        while len(values) <= end:
            last = values[-1]
            if len(values) > len(tokens):
                tokens.append((last >> 7) % _VOCABULARY)
            token = tokens[len(values) - 1]
            values.append(((last ^ (last >> 29)) * _MULTIPLIER + token * 2 + _INCREMENT) & _MASK)


@functools.lru_cache(maxsize=4096)
def text_of(prompt: tuple[int, ...], adapter: int = 0) -> Text:
    """Returns the text of a prompt; equal prompts share one."""
    return Text(prompt, adapter)


def text_of_request(request: Any) -> Text:
    """Returns the text of one of vLLM's requests."""
    adapter = request.lora_request
    return text_of(tuple(request.prompt_token_ids), adapter.lora_int_id if adapter else 0)
