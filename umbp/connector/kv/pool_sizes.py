# SPDX-License-Identifier: Apache-2.0
"""What a model's KV takes in the pool. The start line, the doctor and ``umbp size`` all use it."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

import attrs

from umbp.backends.base import ObjectLayout
from umbp.connector.kv.kinds import keeps_blocks, sparse_groups
from umbp.connector.kv.topology import Topology
from umbp.connector.vllm_compat import is_cacheable, reachable_share, state_modes, tokens_per_block
from umbp.connector.vllm_compat.engine import spoils_states_inside_blocks
from umbp.options import format_size

_PROMPT_TOKENS: Final = 8192
"""How many tokens of a hybrid fit depends on the prompts. Messages assume this length."""
_LONG_BLOCK_TOKENS: Final = 256
"""With shorter blocks, a finer unit adds too few tokens to a hit to be worth a flag."""
_UNITS: Final = (16, 32, 64, 128)


@attrs.frozen
class PoolSizes:
    """Bytes in the pools of all ranks together.

    Attributes:
        state_bytes: The recurrent state of all layers at one position. vLLM keeps few positions.
        block_tokens: Tokens in the longest block. The default is that of vLLM.
        unit_tokens: A hit ends at a multiple of this.
        keeps_answer_states: Whether umbp also stores the state after each block of an answer.
        finer_unit_tokens: A value for ``--prefix-match-unit`` that shortens the unit, or 0.
    """

    token_bytes: int
    state_bytes: int = 0
    block_tokens: int = 16
    unit_tokens: int = 16
    keeps_answer_states: bool = False
    finer_unit_tokens: int = 0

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
        finer = finer_unit(vllm_config, kv_cache_config)
        return cls(math.ceil(token_bytes), state_bytes, longest, longest, finer_unit_tokens=finer)

    def __str__(self) -> str:
        state = f" and {format_size(self.state_bytes)} for each state" if self.state_bytes else ""
        return f"{format_size(self.token_bytes)} of KV for each token{state}"

    def room(self, pool_bytes: int, noun: str = "tokens") -> str:
        """Says how many tokens a pool holds."""
        prompt_bytes = _PROMPT_TOKENS * self.token_bytes + self.state_bytes
        prompts = f" in prompts of {_PROMPT_TOKENS:,}" if self.state_bytes else ""
        return f"{pool_bytes * _PROMPT_TOKENS // prompt_bytes:,} {noun}{prompts}"


def finer_unit(vllm_config: Any, kv_cache_config: Any) -> int:
    """Returns a ``--prefix-match-unit`` with which hits end inside long blocks, or 0."""
    cache = vllm_config.cache_config
    if cache.prefix_match_unit or not cache.enable_prefix_caching:
        return 0
    if spoils_states_inside_blocks(vllm_config):
        return 0  # umbp would refuse the unit.
    groups = list(filter(is_cacheable, kv_cache_config.kv_cache_groups))
    # vLLM looks inside a block only beside recurrent state, and never inside that of a window.
    others = [group for group in groups if not state_modes(group)]
    if len(groups) == 1 or len(others) == len(groups) or not all(map(keeps_blocks, others)):
        return 0
    block = math.gcd(*(tokens_per_block(group, vllm_config.parallel_config) for group in groups))
    fitting = (one for one in _UNITS if not block % one and not sparse_groups(kv_cache_config, one))
    return next(fitting, 0) if block >= _LONG_BLOCK_TOKENS else 0


def block_bytes(layouts: Sequence[Sequence[ObjectLayout]], topology: Topology) -> dict[int, int]:
    """Takes the layouts of each rank. Returns the size of all objects of a block, by group."""
    sizes = Counter[int]()
    for rank, of_rank in enumerate(layouts):
        for layout in of_rank:
            if topology.shard(layout.group_index, rank) == rank:
                sizes[layout.group_index] += layout.object_bytes
    return sizes
