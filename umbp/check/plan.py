# SPDX-License-Identifier: Apache-2.0
"""Chooses the lengths of the prompts for a server."""

from typing import Final

import attrs

from umbp.check.server import Server, Undecided

ANSWER_TOKENS: Final = 16

_CHUNK_TOKENS: Final = 256
"""Some connectors store nothing shorter."""
_CONVERSATION_TOKENS_MAX: Final = 1024
_FILLER_TOKENS_MAX: Final = 4096
"""Longer prompts cost more for each token."""
_NEEDLES: Final = ((1, 0.5), (4, 0.1), (8, 0.9), (16, 0.3), (32, 0.7))
"""By what the longest length is divided, and the depth."""


@attrs.frozen
class Plan:
    """What each engine is sent. Lengths are whole blocks, and leave out the question at the end.

    A cache can hold all of such a length, however long its blocks are. So an answer depends on
    little but cached KV.

    Attributes:
        system_tokens: Length of the system prompt.
        own_tokens: Length of the rest of a conversation.
        needles: Length and depth of each needle, the longest first.
        hit_tokens: The shortest length that hits.
        filler_tokens: Length of the prompts that push others out of the GPU's cache.
        tokens: About how many tokens are sent, including hits and restores.
    """

    conversations: int
    system_tokens: int
    own_tokens: int
    needles: tuple[tuple[int, float], ...]
    hit_tokens: int
    filler_tokens: int
    tokens: int


def make_plan(
    server: Server, *, conversations: int, longest: int, question_tokens: int, hit_tokens: int
) -> Plan:
    """Returns the plan for prompts and answers of at most ``longest`` tokens together."""
    block = server.block_tokens

    def blocks(tokens: int) -> int:
        return tokens // block * block

    room = blocks(min(longest, server.model_tokens) - question_tokens - ANSWER_TOKENS)
    if room < max(hit_tokens, 64):
        needed = max(hit_tokens, 64) + block + question_tokens + ANSWER_TOKENS
        flag = "--max-length" if longest < server.model_tokens else "vLLM's --max-model-len"
        raise Undecided(
            f"the longest prompt is too short for a hit with blocks of {block} tokens",
            f"raise {flag} to {needed} or more",
        )
    least = max(hit_tokens, blocks(_CHUNK_TOKENS + block - 1))
    share = min(server.cache_tokens // 2 // conversations, _CONVERSATION_TOKENS_MAX)
    own = min(room, max(least, share // least * least))
    system = min(room - own, least)
    needles = tuple(
        (blocks(room // part), depth)
        for part, depth in _NEEDLES
        if part == 1 or room // part > system + own
    )
    filler = min(room, max(least, blocks(min(_FILLER_TOKENS_MAX, server.cache_tokens // 32))))
    lengths = [system + own] * conversations + [length for length, _ in needles]
    # Each prompt is computed, hits twice, and is restored.
    tokens = 4 * sum(length + question_tokens for length in lengths) + server.cache_tokens
    return Plan(conversations, system, own, needles, hit_tokens, filler, tokens)
