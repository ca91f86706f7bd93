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
    """

    step_s: float
    token_flops: float
    pair_flops: float
    token_bytes: int
    request_bytes: int = 0

    def prefill_s(self, begin: int, end: int) -> float:
        """Returns what the tokens from ``begin`` to ``end`` of a prompt add to their steps."""
        return (end - begin) * (self.token_flops + self.pair_flops * (begin + end) / 2) / FLOPS

    def decode_s(self, requests: float, context_tokens: float) -> float:
        """Returns the time of a step that decodes requests with this many tokens in all."""
        read_bytes = requests * self.request_bytes + context_tokens * self.token_bytes
        return self.step_s + read_bytes / READ_BYTES_PER_S

    def copy_s(self, tokens: float) -> float:
        """Returns the time to copy blocks of this many tokens. All groups have equal pages."""
        return tokens * self.token_bytes / COPY_BYTES_PER_S


TIMES: Final = {
    "llama": Times(
        step_s=0.0049, token_flops=2 * 6.98e9, pair_flops=4 * 32 * 4096, token_bytes=32 * 4096
    ),
}
