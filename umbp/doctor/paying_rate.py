# SPDX-License-Identifier: Apache-2.0
"""Finds the rate from which a disk or a store pays, for ``umbp doctor`` and ``umbp size``.

A disk pays if it returns the KV of a prompt sooner than the GPUs compute it.
"""

import contextlib
from typing import Final

import attrs

from umbp.backends.cache.store.pace import TOO_SLOW
from umbp.connector.kv.pool_sizes import PoolSizes
from umbp.doctor.plan import EnginePlan
from umbp.model_config import UnknownSize, active_parameters, config_path, read_model
from umbp.options import format_size

SPEED_FLAG: Final = "--prefill-tokens-per-second"

# Source: "On a GPU" in docs/speed.md, where an H200 prefills the shape of Llama-3.1-8B.
_H200_TOKENS_PER_S: Final = 35_000
_H200_PARAMETERS: Final = 7e9
_H200_SIZES: Final = PoolSizes(128 << 10)
_SPEEDUP_MAX: Final = 6
"""A small model does not fill a GPU."""
_PROMPT_TOKENS: Final = 8192
"""A restore reads one recurrent state, or one set of windows, for this many tokens."""


@attrs.frozen
class PayingRate:
    """How fast the GPUs of one engine compute KV. ``assumed`` names what the user has not given."""

    token_bytes: int
    tokens_per_s: float
    assumed: str = ""

    @property
    def bytes_per_s(self) -> int:
        return round(self.token_bytes * self.tokens_per_s)

    def verdict_on_store(self, read_bytes_per_s: float, *, restores_always: bool) -> str:
        """Says what engines do with a store that they read at this rate."""
        if read_bytes_per_s >= self.bytes_per_s:
            return "the store pays"
        if restores_always:
            return "the store raises TTFT, because disk_restore is always"
        if read_bytes_per_s * TOO_SLOW < self.bytes_per_s:
            return (
                "the store is too slow, and umbp will not use it below "
                f"{format_size(round(self.bytes_per_s / TOO_SLOW))}/s"
            )
        return "the store helps only under load, when umbp reads it while requests wait"

    def __str__(self) -> str:
        return (
            f"{format_size(self.bytes_per_s)}/s ({format_size(self.token_bytes)} for each of "
            f"{self.tokens_per_s:,.0f} tokens a second"
            + f", assuming {self.assumed}" * bool(self.assumed)
            + ")"
        )


def paying_rate(plan: EnginePlan, sizes: PoolSizes | None) -> PayingRate:
    """Takes what is known of the model's KV and of the speed of prefill, and assumes the rest."""
    kv = sizes or _H200_SIZES
    token_bytes = kv.attention_bytes + -(-kv.state_bytes // _PROMPT_TOKENS)
    if tokens_per_s := plan.prefill_tokens_per_s:
        return PayingRate(token_bytes, tokens_per_s, "" if sizes else "the KV of an 8B model")
    if sizes and plan.model:
        with contextlib.suppress(UnknownSize):
            parameters = active_parameters(read_model(config_path(plan.model))[1])
            speed = _H200_TOKENS_PER_S * min(_H200_PARAMETERS / parameters, _SPEEDUP_MAX)
            gpus = f"{plan.rank_count} H200s" if plan.rank_count > 1 else "an H200"
            return PayingRate(token_bytes, float(f"{speed * plan.rank_count:.2g}"), gpus)
    return PayingRate(token_bytes, _H200_TOKENS_PER_S, "an 8B model on an H200")
