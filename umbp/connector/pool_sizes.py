# SPDX-License-Identifier: Apache-2.0
"""What a model's KV takes in the pool. The start line, the doctor and ``umbp size`` all use it."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

import attrs

from umbp.backends.base import ObjectLayout
from umbp.connector.topology import Topology
from umbp.connector.vllm_compat import reachable_share, state_modes, tokens_per_block
from umbp.options import format_size

_PROMPT_TOKENS: Final = 8192
"""How many tokens of a hybrid fit depends on the prompts. Messages assume this length."""


@attrs.frozen
class PoolSizes:
    """Bytes in the pools of all ranks together.

    Attributes:
        state_bytes: The recurrent state of all layers at one position. vLLM keeps few positions.
        block_tokens: Tokens in the longest block. The default is that of vLLM.
        unit_tokens: A hit ends at a multiple of this.
        keeps_answer_states: Whether umbp also stores the state after each block of an answer.
    """

    token_bytes: int
    state_bytes: int = 0
    block_tokens: int = 16
    unit_tokens: int = 16
    keeps_answer_states: bool = False

    @classmethod
    def of(
        cls,
        layouts: Iterable[ObjectLayout],
        topology: Topology,
        vllm_config: Any,
        kv_cache_config: Any,
    ) -> "PoolSizes":
        """Returns the sizes of an engine whose ranks all have these layouts."""
        ranks = [list(layouts)] * topology.rank_count
        return cls.of_ranks(ranks, topology, vllm_config, kv_cache_config)

    @classmethod
    def of_ranks(
        cls,
        layouts: Sequence[Sequence[ObjectLayout]],
        topology: Topology,
        vllm_config: Any,
        kv_cache_config: Any,
    ) -> "PoolSizes":
        token_bytes, state_bytes, longest = 0.0, 0, 1
        for index, size in block_bytes(layouts, topology).items():
            group = kv_cache_config.kv_cache_groups[index]
            tokens = tokens_per_block(group, vllm_config.parallel_config)
            longest = max(longest, tokens)
            if state_modes(group):
                state_bytes += size
            else:
                token_bytes += size * reachable_share(group, kv_cache_config) / tokens
        return cls(math.ceil(token_bytes), state_bytes, longest, longest)

    def __str__(self) -> str:
        state = f" and {format_size(self.state_bytes)} for each state" if self.state_bytes else ""
        return f"{format_size(self.token_bytes)} of KV for each token{state}"

    def room(self, pool_bytes: int, noun: str = "tokens") -> str:
        """Says how many tokens a pool holds."""
        prompt_bytes = _PROMPT_TOKENS * self.token_bytes + self.state_bytes
        prompts = f" in prompts of {_PROMPT_TOKENS:,}" if self.state_bytes else ""
        return f"{pool_bytes * _PROMPT_TOKENS // prompt_bytes:,} {noun}{prompts}"


def block_bytes(layouts: Sequence[Sequence[ObjectLayout]], topology: Topology) -> dict[int, int]:
    """Takes the layouts of each rank. Returns the size of all objects of a block, by group."""
    sizes = Counter[int]()
    for rank, of_rank in enumerate(layouts):
        for layout in of_rank:
            if topology.shard(layout.group_index, rank) == rank:
                sizes[layout.group_index] += layout.object_bytes
    return sizes
