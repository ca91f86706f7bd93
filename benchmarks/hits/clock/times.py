# SPDX-License-Identifier: Apache-2.0
"""How long the steps and copies of a model take on an H200. benchmarks/README.md says why."""

from typing import Final

import attrs

FLOPS: Final = 660e12
READ_BYTES_PER_S: Final = 4e12
COPY_BYTES_PER_S: Final = 50e9


@attrs.frozen(kw_only=True)
class Times:
    """A model's costs.

    Attributes:
        step_s: A step that decodes one token of a short request.
        token_flops: Operations for a token of a prompt, apart from full attention.
        pair_flops: Operations of full attention for a token and one token before it.
        token_bytes: A token's KV in all layers of full attention.
        request_bytes: The states or windows that a request moves in each step of its decode.
        launch_s: The least time of a step with a prefill, if the host launches its kernels slowly.
    """

    step_s: float
    token_flops: float
    pair_flops: float
    token_bytes: int
    request_bytes: int = 0
    launch_s: float = 0.0

    def prefill_s(self, begin: float, end: float) -> float:
        """Returns what the tokens from ``begin`` to ``end`` of a prompt add to their steps."""
        return (end - begin) * (self.token_flops + self.pair_flops * (begin + end) / 2) / FLOPS

    def decode_s(self, requests: float, context_tokens: float) -> float:
        """Returns the time of a step that decodes requests with this many tokens in all."""
        read_bytes = requests * self.request_bytes + context_tokens * self.token_bytes
        return self.step_s + read_bytes / READ_BYTES_PER_S

    def mixed_s(self, decode_s: float, prefill_s: float) -> float:
        """Returns the time of a step that has a prefill."""
        return max(self.launch_s, decode_s + prefill_s)

    def copy_s(self, tokens: float) -> float:
        """Returns the time to copy blocks of this many tokens. All groups have equal pages."""
        return tokens * self.token_bytes / COPY_BYTES_PER_S


def _gemma(step_s: float, weights: float, layers: int, width: int, kv: int) -> Times:
    """A layer's queries have ``width`` items, and its KV has ``kv`` bytes for a token."""
    full = layers // 6
    windows = layers - full
    return Times(
        step_s=step_s,
        token_flops=2 * weights + 4 * windows * width * 1024,
        pair_flops=4 * full * width,
        token_bytes=full * kv,
        request_bytes=windows * kv * 1024,
    )


_STATE_BYTES: Final = 32 * 128 * 128 * 4
_RECURRENT_FLOPS: Final = 1.3 * 2 * 6.92e9
_RECURRENT_LAUNCH_S: Final = 0.05
"""This time and the factor above are fitted to Qwen3.5-9B, and assumed for Kimi Linear."""

TIMES: Final = {
    "llama": Times(
        step_s=0.0049, token_flops=2 * 6.98e9, pair_flops=4 * 32 * 4096, token_bytes=32 * 4096
    ),
    "qwen3.5": Times(
        step_s=0.005,
        token_flops=_RECURRENT_FLOPS,
        pair_flops=4 * 8 * 4096,
        token_bytes=8 * 4096,
        request_bytes=2 * 24 * _STATE_BYTES,
        launch_s=_RECURRENT_LAUNCH_S,
    ),
    "kimi-linear": Times(
        step_s=0.005,
        token_flops=_RECURRENT_FLOPS,
        pair_flops=2 * 7 * 32 * (192 + 128),
        token_bytes=7 * 1152,
        request_bytes=2 * 20 * _STATE_BYTES,
        launch_s=_RECURRENT_LAUNCH_S,
    ),
    "gemma3": _gemma(0.0145, 25.6e9, layers=62, width=4096, kv=8192),
}
"""Llama-3.1-8B, Qwen3.5-9B, Kimi-Linear-48B and Gemma 3 27B."""

GEMMA_4B: Final = _gemma(0.0034, 3.21e9, layers=34, width=2048, kv=4096)
"""An H200 has run this one, so it tests the formula of the larger one."""
